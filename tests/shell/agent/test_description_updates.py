"""Tests that a changed node description reaches the leader within the node's session."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.agent.shell import app as agent_app
from swarmbus.agent.shell import session as agent_session
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.sessions.node_status import NodeStatusLoop, NodeUpdate
from swarmbus.kit.errors import DeadlineExceeded, InvalidArgument
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.messages.session import UPDATE_DESCRIPTION, UpdateDescription
from swarmbus.kit.model.objects import NodeDescription
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.fakes.scripted_dispatcher import last_description, make_spec, make_task, one_agent, task_id
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.waiting import eventually


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the host facts to override."""
    changes, read = {"hostname": "first"}, agent_app.read_host_facts
    monkeypatch.setattr(agent_app, "read_host_facts", lambda settings: replace(read(settings), **changes))
    monkeypatch.setattr(agent_session, "DESCRIPTION_DELAY_S", 0.01)
    return changes


def test_exec_continues_when_description_changes(tmp_path: Path, host: dict[str, str]) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path, describe_interval_s=0.02) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            exec_id = dispatcher.open_exec(task_id(1), RunCommand(argv=("cat",), input=True))
            await eventually(lambda: dispatcher.exec_output(exec_id))
            host["hostname"] = "second"
            await eventually(lambda: last_description(dispatcher).hostname == "second")
            assert len(dispatcher.registrations) == 1
            dispatcher.send_input(exec_id, ended=True)
            assert (await dispatcher.ended(exec_id)).exit_code == 0

    run_async(scenario())


def test_reverted_description_is_sent_when_update_timed_out(tmp_path: Path, host: dict[str, str]) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path, describe_interval_s=0.02) as (_, dispatcher):
            dispatcher.description_error = DeadlineExceeded("the store is slow")
            await eventually(lambda: dispatcher.beats)
            for name in ("second", "first"):
                host["hostname"] = name
                await eventually(lambda: last_description(dispatcher).hostname == host["hostname"])
            assert len(dispatcher.registrations) == 1

    run_async(scenario())


def test_leader_stores_only_newest_description_of_own_session(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent, other = await swarm.start_agent("n1"), await swarm.start_agent("n2")
            before = swarm.store.state.nodes["n1"]
            newest = replace(before.description, hostname="newest")
            request = UpdateDescription(session_id=agent.session, description=newest, number=3)
            await agent.call(UPDATE_DESCRIPTION, request)
            await agent.call(UPDATE_DESCRIPTION, replace(request, description=before.description, number=2))
            with pytest.raises(InvalidArgument, match="session invalid"):
                await other.call(UPDATE_DESCRIPTION, request)
            after = swarm.store.state.nodes["n1"]
            assert (after.description, after.status) == (newest, before.status)

    run_async(scenario())


def test_status_update_retains_pending_description() -> None:
    swarm, loop, description = MemorySwarm(1), NodeStatusLoop(), NodeDescription(hostname="new")
    (node,) = swarm.state.nodes
    loop.queue_node_update(swarm.state, node, NodeUpdate(state=NodeState.READY, description=description))
    loop.queue_node_update(swarm.state, node, NodeUpdate(state=NodeState.READY, message="later"))
    (step,) = run_to_completion(loop.plan(swarm.planning.pending, [node], 0.0)).steps
    assert [(each.description, each.status.message) for each in step.puts] == [(description, "later")]


def test_status_update_retains_newest_pending_address() -> None:
    swarm, loop = MemorySwarm(1), NodeStatusLoop()
    (node,) = swarm.state.nodes
    for addr in ("192.0.2.7", "192.0.2.8", ""):
        loop.queue_node_update(swarm.state, node, NodeUpdate(state=NodeState.READY, addr=addr))
    (step,) = run_to_completion(loop.plan(swarm.planning.pending, [node], 0.0)).steps
    assert [each.status.addr for each in step.puts] == ["192.0.2.8"]
