"""Tests that a large cluster's nodes get their assignments in turns."""

from __future__ import annotations

import asyncio

import pytest

from swarmbus.dispatcher.core.base.pacing import LARGE_CLUSTER_NODES
from swarmbus.dispatcher.shell.stream_signals import TurnQueue
from swarmbus.dispatcher.shell.term import LeaderTerm
from swarmbus.kit.messages import routes
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.objects import PortStatus, TaskStatus
from swarmbus.kit.model.states import TaskState
from tests.sim.loop import run_virtual
from tests.support.components.dispatching import Agent, house, wait_for_leader
from tests.support.simulated.convergence import a_service_spec
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import eventually


@pytest.mark.parametrize("nodes", [LARGE_CLUSTER_NODES, LARGE_CLUSTER_NODES + 1])
def test_changes_share_one_message_while_a_node_of_a_large_cluster_waits(tmp_path, monkeypatch, nodes):
    turn = asyncio.Event()
    monkeypatch.setattr(TurnQueue, "wait", lambda *_: turn.wait())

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

    run_in_virtual_time(scenario())


def test_node_cannot_hold_up_others_with_many_or_canceled_waits():
    async def scenario(loop):
        turns, started = TurnQueue(), loop.time()
        await turns.wait("first", 1.0)
        for _ in range(100):
            canceled = asyncio.create_task(turns.wait("greedy", 10.0))
            await asyncio.sleep(0)
            canceled.cancel()
        waits = [asyncio.create_task(turns.wait("greedy", 10.0)) for _ in range(100)]
        await asyncio.sleep(0.1)
        await turns.wait("other", 1.0)
        assert loop.time() - started == pytest.approx(11.0, abs=0.1)
        turns.close()
        await asyncio.gather(*waits)
        assert loop.time() - started < 12

    run_virtual(scenario)


def test_new_leader_allows_for_a_large_clusters_slow_reconnections_before_its_first_write(tmp_path, monkeypatch):
    delays, load = [], LeaderTerm.load

    async def record_delay(term):
        delays.append(term.sessions.reconnection_delay_s)
        await load(term)

    monkeypatch.setattr(LeaderTerm, "load", record_delay)

    async def scenario():
        async with house(tmp_path) as swarm:
            for number in range(1000):
                swarm.add_node(f"n{number}")
            await wait_for_leader(swarm)
        async with house(tmp_path, store=swarm.store) as swarm:
            await wait_for_leader(swarm)
        assert delays[-1] == 20

    run_in_virtual_time(scenario())


@pytest.mark.parametrize("nodes", [LARGE_CLUSTER_NODES, LARGE_CLUSTER_NODES + 1])
def test_new_task_of_a_large_cluster_counts_as_running_only_after_its_gateway_has_reconnected(tmp_path, nodes):
    async def scenario():
        async with house(tmp_path) as swarm:
            agent = await swarm.start_agent("n0")
            agent.auto_report = False
            await swarm.create(a_service_spec("web", replicas=1))
            await eventually(lambda: agent.tasks)
            for number in range(len(swarm.store.state.nodes), nodes):
                swarm.add_node(f"idle{number}")
        [task_id] = agent.tasks
        async with house(tmp_path, store=swarm.store) as swarm:
            await wait_for_leader(swarm)
            agent = Agent(swarm, "n0")
            agent.auto_report = False
            swarm.tasks.spawn("agent", agent.run())
            await eventually(lambda: agent.tasks)
            status = TaskStatus(state=TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20000),))
            report = swarm.tasks.spawn("report", agent.report(StatusUpdate(task_id=task_id, status=status)))
            if nodes > LARGE_CLUSTER_NODES:
                await swarm.create(a_service_spec("other", replicas=1))
                await eventually(lambda: len(agent.tasks) == 2)
                [other] = agent.tasks.keys() - {task_id}
                failure = StatusUpdate(task_id=other, status=TaskStatus(state=TaskState.FAILED))
                swarm.tasks.spawn("retry", agent.report(StatusUpdate(task_id=task_id, status=status), failure))
                await eventually(lambda: swarm.store.state.tasks[other].status.state is TaskState.FAILED)
                assert (report.done(), swarm.running()) == (False, [])
                async with swarm.connection.open(
                    routes.WATCH, routes.WatchRoutes(has_policies=True), meta=agent.meta
                ) as tables:
                    await anext(tables)
            await report
            assert len(swarm.running()) == 1

    run_in_virtual_time(scenario())
