"""Tests that a large cluster's nodes get their assignments in turns."""

from __future__ import annotations

import asyncio

import pytest

from swarmbus.dispatcher.core.sessions.pacing import LARGE_CLUSTER_NODES, SendPacer
from tests.support.convergence import a_service_spec
from tests.support.dispatching import house
from tests.support.running import run_async
from tests.support.waiting import eventually


@pytest.mark.parametrize("nodes", [LARGE_CLUSTER_NODES, LARGE_CLUSTER_NODES + 1])
def test_changes_share_one_message_while_a_node_of_a_large_cluster_waits(tmp_path, monkeypatch, nodes):
    turn, sleep = asyncio.Event(), asyncio.sleep
    monkeypatch.setattr(SendPacer, "reserve", lambda *_: turn)
    monkeypatch.setattr(asyncio, "sleep", lambda delay: turn.wait() if delay is turn else sleep(delay))

    async def scenario():
        async with house(tmp_path) as swarm:
            agent = await swarm.start_agent("n0")
            for number in range(len(swarm.store.state.nodes), nodes):
                swarm.add_node(f"idle{number}")
            for name in "abc":
                await swarm.create(a_service_spec(name, replicas=1))
            if nodes > LARGE_CLUSTER_NODES:
                await eventually(lambda: len(swarm.store.state.tasks_of_node("n0")) == 3)
                assert not agent.tasks
                turn.set()
            await eventually(lambda: all(map(swarm.running, "abc")))
            assert len(agent.assignments[1].tasks) >= (2 if turn.is_set() else 1)

    run_async(scenario())
