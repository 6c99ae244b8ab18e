"""Tests the fork server of a real node: its processes have their own names, and none of the supervisor's secrets."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from swarmbus.operations.upgrade.discovery import discover_local_nodes
from tests.shell.supervisor.test_fork_server_children import memory_contains
from tests.support.nodes.swarm import Swarm, command_of, processes_of

pytestmark = pytest.mark.ci


def test_fork_server_and_children_have_own_names_and_no_supervisor_secrets(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        swarm.start("m1")
        token, password = swarm.token("worker"), "a password in the user's shell"
        worker = swarm.joining("w1")
        worker.environment |= {"SWARMBUS_JOIN_TOKEN": token, "DOCKER_PASSWORD": password, "LD_API_KEY": password}
        worker.start()
        status = worker.status()
        pids = {command_of(pid).split()[-1]: pid for pid in processes_of(worker.state_dir)}
        assert (pids["swarmbus.agent"], pids["swarmbus.gateway"]) == (status.pid_of("agent"), status.pid_of("gateway"))
        found = [node for node in discover_local_nodes() if node.state_dir == worker.state_dir]
        assert [node.python for node in found] == [sys.executable], "node upgrade must find a forked agent"
        for secret in (token.encode(), password.encode()):
            assert memory_contains(status.pid, secret), "the memory search must find the secret in the supervisor"
            # The agent is excluded, because it reads the environments in /proc when it searches for taskd.
            for name in ("swarmbus.supervisor.fork_server", "swarmbus.gateway"):
                assert not memory_contains(pids[name], secret), name
