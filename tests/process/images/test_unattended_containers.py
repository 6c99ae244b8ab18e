"""Tests that a real node frees the images of old deployments, and reports children that are killed for memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts import engine_hosts, overlay_hosts
from tests.support.nodes.remedies import list_suggested_commands
from tests.support.nodes.swarm import clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

MISSING = docker_engine.missing_current() or overlay_hosts.missing()
pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(MISSING), reason=MISSING),
]


@pytest.mark.parametrize("kind", [docker_engine.DockerEngine, docker_engine.CurrentEngine])
def test_images_of_old_deployments_are_freed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type) -> None:
    monkeypatch.setattr(engine_hosts, "DockerEngine", kind)
    (source := tmp_path / "shop").mkdir()
    (source / "stack.yaml").write_text("services: {web: {build: ., command: sleep 1000, stop_signal: SIGKILL}}")
    with engine_hosts.EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH) as hosts:
        (node,), (engine,) = hosts.nodes, hosts.engines
        env = {**clean_environment(), "DOCKER_HOST": f"unix://{engine.socket}", "DOCKER_BUILDKIT": "0"}
        swarmctl = (*node.wrapper, sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", node.control_socket)
        for step in ("ENV A=1", "COPY Dockerfile /2", "COPY Dockerfile /3"):
            (source / "Dockerfile").write_text(f"FROM {docker_engine.IMAGE}\n{step}\n")
            command = (*swarmctl, "stack", "deploy", "-c", "stack.yaml", "shop")
            subprocess.run(command, cwd=source, env=env, timeout=scaled(90), check=True)
        node.swarmctl("stack", "rm", "shop")
        latest = set(engine.cli("history", "-q", "shop-web").split())
        wait_until(
            lambda: set(engine.cli("images", "-aq").split()) == latest,
            lambda: engine.cli("images", "-a", "--digests"),
            15,
        )


def test_killed_child_is_issue_until_remedy_is_run(tmp_path: Path) -> None:
    script = "busybox dd if=/dev/zero of=/dev/null bs=50M count=1; exec sleep 1000"
    with engine_hosts.EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH) as hosts:
        (node,) = hosts.nodes
        flags = ("--name", "web", "--limit-memory", "40M", "--stop-signal", "SIGKILL", "--image", docker_engine.IMAGE)
        node.swarmctl("service", "create", *flags, "--", "sh", "-c", script)
        wait_until(lambda: "killed 1 of its processes" in node.swarmctl("why"), "the kill is an issue", 20)
        node.swarmctl("service", "scale", "web=1")
        (remedy,) = list_suggested_commands(node.swarmctl("why", "--json"))
        node.swarmctl(*remedy)
        assert "no issues" in node.swarmctl("why")
