"""Deploys several commits of an application, and inspects it from its directory."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.applications.test_app_commands import App
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
PROCFILE = "release: true\nweb: cat version && exec python3 -m http.server $PORT\n"


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    directory = tmp_path / "shop"
    directory.mkdir()
    (directory / "Procfile").write_text(PROCFILE)
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        yield App(node.start(), directory)


def deploy_commit(app: App, message: str) -> str:
    (app.directory / "version").write_text(f"{message}\n")
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org")
    for arguments in ("init", "-q"), ("add", "."), ("commit", "-qm", message):
        subprocess.run((*git, *arguments), cwd=app.directory, check=True)
    done = app.swarmctl("deploy")
    return done.stderr + done.stdout


def test_daily_commands_follow_application_across_releases(app: App, tmp_path: Path) -> None:
    first, log = deploy_commit(app, "first\x1bcommit"), tmp_path / "log"
    assert f"available at {app.swarmctl('app', 'open').stdout.strip()}\n" in first
    with (
        log.open("w") as file,
        subprocess.Popen(
            app.build_command("logs", "-f"), cwd=app.directory, env=clean_environment(), stdout=file
        ) as logs,
    ):
        try:
            routine = deploy_commit(app, "second")
            app.swarmctl("deploy", "--rollback")
            variables = app.swarmctl("env", "set", "MODE=new").stderr
            info = json.loads(app.swarmctl("app", "info", "--json").stdout)
            (app.directory / "Procfile").write_text(f"{PROCFILE}worker: echo added && exec sleep 1000\n")
            assert "3 native services" in deploy_commit(app, "third")
            wait_until(
                lambda: all(f"| {each}" in log.read_text() for each in ("second", "third", "added")),
                "logs of each release",
            )
        finally:
            logs.terminate()
    assert (info["status"], info["commit_message"], len(info["commit"])) == ("running", "first commit", 40)
    messages = [each["commit_message"] for each in json.loads(app.swarmctl("history", "--json").stdout)]
    assert messages == ["first commit", "second", "first commit", "first commit", "third"]
    assert ": third" in app.swarmctl("history", "shop").stdout
    assert app.swarmctl("run", "printenv", "MODE").stdout == "new\n"
    assert "shop_worker.1" in app.swarmctl("stats", "--no-stream").stdout
    for output in routine, variables:
        assert len(output.splitlines()) <= 5, output
