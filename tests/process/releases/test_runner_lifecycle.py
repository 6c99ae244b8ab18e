"""Tests that the runner process runs only on a leader with work, and that killing it only delays a release."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmbus.kit.model.releases.records import ReleaseState
from tests.process.releases.test_releases import list_versions, wait_for_outcome, write_stack
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.timeout(300)]


def has_runner(node: SwarmNode) -> bool:
    return any(each.process == "runner" for each in node.status().processes)


def test_release_is_rolled_back_by_next_runner(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.start("m1")
        swarm.join("w1")
        assert not has_runner(node)
        node.swarmctl("stack", "deploy", "--stable=0s", "-c", write_stack(tmp_path, "v1"), "shop")
        dispatcher, crash = node.status().pid_of("dispatcher"), tmp_path / "crash"
        file = write_stack(tmp_path, "v2", f"until test -e {crash}; do sleep 0.1; done; sleep 1; exit 3")
        arguments = ("stack", "deploy", "--stable=1h", "--failure-action=rollback", "-c", file, "shop")
        with subprocess.Popen(
            (*SWARMCTL, "-s", node.control_socket, *arguments),
            env=clean_environment(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            try:
                assert any("watching for early crashes" in line for line in command.stderr)
                node.kill_process("runner")
                crash.touch()
                output = command.stderr.read()
                assert command.wait(scaled(30)) == 1
            finally:
                command.kill()
        assert "the runner process stopped" in output
        assert wait_for_outcome(node) is ReleaseState.ROLLED_BACK
        assert list_versions(node) == ["V=v1"] * 2
        assert node.status().pid_of("dispatcher") == dispatcher
        node.kill_process("dispatcher")
        wait_until(lambda: not has_runner(node), "the new dispatcher has no work for the runner")
