"""Tests that the leader finishes a release whatever happens to its command, and that releases restore containers."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from swarmbus.kit.model.releases.records import ReleaseState
from tests.support.nodes.faulty_cluster import run_receiver
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.third_party.docker_engine import SwarmEngine, docker_engine
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(600)

FAST = "update_config: {monitor: 0s}, rollback_config: {monitor: 0s}"


def write_stack(directory: Path, version: str, web: str = "exec sleep 9999") -> str:
    """Write a file with two native processes that run on the worker."""
    shared = (
        f"x-driver: process, isolation: none, environment: {{V: {version}}}, "
        f"deploy: {{{FAST}, placement: {{constraints: [node.role==worker]}}}}"
    )
    (path := directory / f"{version}.yaml").write_text(
        f"services:\n  api: {{{shared}, command: sleep 9999}}\n  web: {{{shared}, command: [sh, -c, '{web}']}}\n"
    )
    return str(path)


def list_versions(node: SwarmNode) -> list[str]:
    with node.client() as client:
        return [",".join(each.spec.task.container.env) for each in client.services.list()]


def wait_for_outcome(node: SwarmNode) -> ReleaseState:
    with node.client() as client:
        wait_until(lambda: not client.releases.list("shop", stale=True)[-1].state.is_active, "the release ends", 120)
        return client.releases.list("shop")[-1].state


def test_new_leader_rolls_back_release_after_command_is_interrupted(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        swarm.start("m1")
        for name in "m2", "m3":
            swarm.join(name, role="manager")
        swarm.join("w1")
        leader = swarm.leader()
        follower = next(node for name, node in swarm.nodes.items() if node is not leader and name != "w1")
        follower.swarmctl("stack", "deploy", "--stable=0s", "-c", write_stack(tmp_path, "v1"), "shop")
        crash = tmp_path / "crash"  # Replacement tasks see it too. A release tolerates a crash that doesn't recur.
        file = write_stack(tmp_path, "v2", f"until test -e {crash}; do sleep 0.1; done; sleep 1; exit 3")
        arguments = ("stack", "deploy", "--stable=1h", "--failure-action=rollback", "-c", file, "shop")
        with subprocess.Popen(
            (*SWARMCTL, "-s", follower.control_socket, *arguments),
            env=clean_environment(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            assert any("watching for early crashes" in line for line in command.stderr)
            command.send_signal(signal.SIGINT)
            assert "the cluster continues release 2" in command.stderr.read()
            assert command.wait(scaled(30)) == 130
        leader.kill()
        crash.touch()
        assert wait_for_outcome(follower) is ReleaseState.ROLLED_BACK
        assert list_versions(follower) == ["V=v1"] * 2
        assert "exited with code 3" in follower.swarmctl("stack", "history", "shop", "2")


@pytest.mark.docker
def test_stack_of_containers_is_checked_and_rolled_back(tmp_path: Path) -> None:
    with run_receiver([]) as registry, docker_engine(SwarmEngine) as engine, Swarm(tmp_path) as swarm:
        node = swarm.start("m1", "--engine-addr", f"unix://{engine.socket}")

        def deploy(tag: str, code: int = 0) -> str:
            keys = f"image: '{registry}/shop:{tag}', stop_grace_period: 0s, network_mode: none, deploy: {{{FAST}}}"
            (file := tmp_path / "stack.yaml").write_text(f"services: {{web: {{{keys}}}, api: {{{keys}}}}}")
            return node.swarmctl("stack", "deploy", "--stable=0s", "-c", str(file), "shop", code=code)

        def list_tags() -> list[str]:
            with node.client() as client:
                return [each.spec.task.container.image.rpartition(":")[2] for each in client.services.list()]

        for tag in "v1", "v2":
            engine.derive_image(f"{registry}/shop:{tag}", f"CMD sleep 100{tag[1]}")
            deploy(tag)
        assert "the registry does not have the image" in deploy("typo", code=1)
        assert list_tags() == ["v2"] * 2
        node.swarmctl("stack", "rollback", "--stable=0s", "shop")  # As in `deploy || rollback`.
        assert list_tags() == ["v2"] * 2
        node.swarmctl("stack", "rollback", "--stable=0s", "shop")
        assert list_tags() == ["v1"] * 2
        assert "rollback to 1" in node.swarmctl("stack", "history", "shop")
