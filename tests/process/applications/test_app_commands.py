"""Tests ``swarmctl env`` and ``swarmctl run`` with an application that is deployed from a Procfile."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.forked_swarmctl import run_forked
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
KEY = '{{.Task.Port}} {{{"a"}} $HOME'
STACK = """
name: shop
x-process: &process
  x-driver: process
  build: .
  secrets: [token]
  environment: {MODE: file, TOKEN: '{{secret "token"}}'}
secrets: {token: {content: sesame}}
volumes: {data: }
services:
  release:
    <<: *process
    command: [sh, -c, 'test -n "$$KEY" && test "$$MODE" != bad-release']
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    <<: *process
    command: [sh, -c, 'test "$$MODE" != bad-web && exec sleep 1000']
    ports: ["80"]
    volumes: [data:/data]
    environment: {MODE: file, TOKEN: '{{secret "token"}}', LISTEN: ":{{.Task.Port}}"}
    deploy: {update_config: {failure_action: rollback, monitor: 1s}, rollback_config: {monitor: 100ms}}
"""
DEPLOY = ("deploy", "--stable=0s", "--check-path=none")


class App(NamedTuple):
    node: SwarmNode
    directory: Path

    def build_command(self, *arguments: str) -> tuple[str, ...]:
        return str(Path(sys.executable).parent / "swarmctl"), "-s", self.node.control_socket, *arguments

    def swarmctl(self, *arguments: str, code: int = 0, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command, env = self.build_command(*arguments), clean_environment()
        if stdin or threading.current_thread() is not threading.main_thread():
            done = subprocess.run(
                command, cwd=self.directory, env=env, input=stdin, capture_output=True, text=True, check=False
            )
        else:
            done = run_forked(command[1:], env, scaled(300), self.directory)
        assert done.returncode == code, done.stderr
        return done

    def read_in_web(self, name: str) -> str:
        return self.swarmctl("exec", "shop_web", "printenv", name).stdout.removesuffix("\n")


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[App]:
    """A deployed application whose release job needs a variable."""
    directory = tmp_path_factory.mktemp("shop")
    (directory / "stack.yaml").write_text(STACK)
    (directory / "version").write_text("one")
    with BridgedHosts(1) as hosts, Swarm(directory, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        app = App(node.start(), directory)
        assert "not deployed yet" in app.swarmctl("env", "set", "shop", f"KEY={KEY}").stderr
        app.swarmctl(*DEPLOY)
        yield app


def test_variable_reaches_task_unchanged(app: App) -> None:
    assert app.read_in_web("KEY") == KEY


@pytest.mark.parametrize("mode", ["bad-release", "bad-web"])
def test_env_set_command_restores_previous_variables_when_application_fails_to_start(app: App, mode: str) -> None:
    before = app.swarmctl("env", "ls", "shop")
    failed = app.swarmctl("env", "set", "--stable=0s", "shop", f"MODE={mode}", code=1)
    assert "the variables of shop are unchanged" in failed.stderr
    after = app.swarmctl("env", "ls", "shop")
    assert (after.stdout, after.stderr) == (before.stdout, "")
    assert app.read_in_web("MODE") == "file"


def test_environment_variables_survive_deploy_and_rollback(app: App) -> None:
    (app.directory / "version").write_text("two")
    app.swarmctl("env", "set", "shop", "MODE=mine")
    app.swarmctl(*DEPLOY)
    assert app.read_in_web("KEY") == KEY
    app.swarmctl(*DEPLOY, "--rollback")
    assert app.read_in_web("MODE") == "mine"
    assert "shop_release has another version" in app.swarmctl("env", "unset", "shop", "MODE").stderr
    assert app.read_in_web("MODE") == "file"
    (app.directory / "version").write_text("one")
    app.swarmctl(*DEPLOY)


def test_run_command_uses_application_environment_and_relays_streams_and_exit_code(app: App) -> None:
    app.swarmctl("exec", "shop_web", "sh", "-c", 'echo saved > "$SWARMBUS_VOLUME_DATA/file"')
    script = 'cat version - "$SWARMBUS_VOLUME_DATA/file"; echo "$KEY $TOKEN $LISTEN $EXTRA" >&2; exit 42'
    done = app.swarmctl("run", "shop", "-e", "EXTRA=1", "--", "sh", "-c", script, stdin=" piped ", code=42)
    assert done.stdout == "one piped saved\n"
    assert done.stderr.endswith(f"{KEY} sesame :80 1\n")
    assert "shop_run" not in app.swarmctl("service", "ls").stdout


def test_run_command_allocates_terminal_and_its_task_is_removed_when_client_is_killed(app: App) -> None:
    primary, secondary = os.openpty()
    command = app.build_command("run", "shop", "test -t 0 && echo in a terminal && sleep 1000")
    with subprocess.Popen(command, stdin=secondary, stdout=secondary, env=clean_environment()) as client:
        os.close(secondary)
        try:
            with open(primary, "rb") as terminal:
                assert terminal.readline().strip() == b"in a terminal"
                assert "shop_run-" in app.swarmctl("stack", "services", "shop").stdout
                client.kill()
        finally:
            client.kill()
    wait_until(lambda: "run-" not in app.swarmctl("service", "ls").stdout, "the one-off service is removed")


def test_run_command_works_without_running_task_and_survives_deploy_with_prune(app: App) -> None:
    app.swarmctl("service", "scale", "shop_web=0")
    command = app.build_command("run", "shop", "echo started && cat")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=clean_environment()) as client:
        assert client.stdout.readline() == b"started\n"
        app.swarmctl(*DEPLOY, "--prune")
        assert client.communicate(b"still running")[0] == b"still running"
    assert client.returncode == 0
    assert "no-such-program" in app.swarmctl("run", "shop", "no-such-program", code=127).stderr


@pytest.mark.skipif(bool(docker_engine.missing()), reason=docker_engine.missing() or "an engine can be started")
def test_run_command_starts_one_off_container_from_stack_service(tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text(
        f"services: {{db: {{image: '{docker_engine.IMAGE}', command: [sleep, '1000'], environment: {{A: b}}, "
        "network_mode: none, deploy: {replicas: 0}}}"
    )
    with docker_engine.docker_engine() as engine, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        app = App(swarm.start("n1", "--engine-addr", f"unix://{engine.socket}"), tmp_path)
        app.swarmctl("stack", "deploy", "--no-resolve-image", "-c", "stack.yaml", "site")
        assert "--process: db" in app.swarmctl("run", "site", "true", code=3).stderr
        done = app.swarmctl("run", "site", "--process", "db", "cat; echo $A; exit 3", stdin="piped ", code=3)
        assert done.stdout == "piped b\n"
        wait_until(lambda: not app.swarmctl("task", "ls", "--all", "--quiet").stdout, "the container is removed")
