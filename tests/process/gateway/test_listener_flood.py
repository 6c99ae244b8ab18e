"""Tests that hostile connections to a node's ports break nothing, and that a legitimate node can join meanwhile."""

from __future__ import annotations

import asyncio
import resource
from pathlib import Path

import pytest

from swarmbus.kit.bus.ports import derive_node_ports
from tests.support.clients.hostile_peers import UnknownPeers
from tests.support.fakes.fake_agents import FakeAgent
from tests.support.nodes.swarm import Swarm
from tests.support.running import run_async
from tests.support.waiting import scaled

FEW_FILES = ("prlimit", "--nofile=1024:8192")
"""The file descriptor limits that a login shell or a default systemd unit sets."""
JOINS_WITHIN_S = 10.0
"""``tests/bench/nodes.py`` measures the actual time. The target is two seconds on an idle host."""


def test_node_joins_during_flood_of_junk_and_idle_connections(tmp_path: Path) -> None:
    async def join(address: str, token: str) -> None:
        agent = FakeAgent(1, tmp_path)
        async with asyncio.timeout(scaled(JOINS_WITHIN_S)):
            await agent.join(address, token)
        await agent.close()

    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.wrapper = FEW_FILES
        node.start()
        token = swarm.token("worker")
        with UnknownPeers(*derive_node_ports(node.remote_api)) as hostile_peers:
            run_async(join(node.remote_api, token))
            assert hostile_peers.payloads_sent, "the hostile peers must have sent data"
        assert {each.restarts for each in node.status().processes} == {0}
        assert node.swarmctl("node", "ls").count("\n") == 3


@pytest.mark.parametrize("flags", [(), ("--no-fork",)], ids=["fork", "no-fork"])
def test_only_listening_processes_raise_open_file_limit(tmp_path: Path, flags: tuple[str, ...]) -> None:
    """Tasks inherit the agent's limit, and some applications fail with a descriptor above 1,023."""
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1", *flags)
        node.wrapper = FEW_FILES
        node.start()
        status = node.status()
        pids = {"supervisor": status.pid} | {each.process: each.pid for each in status.processes}
        limits = {name: resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] for name, pid in pids.items()}
        assert limits == dict.fromkeys(("supervisor", "raft", "ca", "dispatcher", "gateway"), 8192) | {"agent": 1024}
