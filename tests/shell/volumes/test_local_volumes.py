"""Tests how the dispatcher tracks, lists, and removes the nodes' local volumes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages import control, session, volumes
from swarmbus.kit.model.specs import ContainerSpec, Mount, NodeSpec, TaskSpec
from swarmbus.kit.model.states import Availability, MountType
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from tests.support.components.dispatching import Agent, DispatcherHarness, house, wait_for_leader
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually

DATA = HeldVolume(name="data", made_at=5.0, size_bytes=7)


async def report_volumes(agent: Agent, *held: HeldVolume, removed: tuple[HeldVolume, ...] = ()) -> None:
    report = session.ReportVolumes(session_id=agent.session, engines=("",), volumes=held, removed=removed)
    await agent.call(session.REPORT_VOLUMES, report)


async def names(swarm: DispatcherHarness) -> list[tuple[str, str]]:
    found = (await swarm.call(volumes.LIST_LOCAL_VOLUMES, control.ListRequest())).volumes
    return [(each.volume.name, each.volume.node_id) for each in found]


def volumes_to_delete(agent: Agent) -> list[HeldVolume]:
    return [volume for message in agent.messages for volume in message.doomed_volumes]


def test_volume_removal_waits_for_node_confirmation(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            await report_volumes(agent, DATA)
            await eventually(lambda: swarm.store.state.local_volumes)
            assert await names(swarm) == [("data", "n1")]
            request = volumes.RemoveLocalVolumeRequest(name="data", node="n1")
            removing = asyncio.create_task(swarm.call(volumes.REMOVE_LOCAL_VOLUME, request))
            await eventually(lambda: volumes_to_delete(agent) == [DATA])
            assert not removing.done()
            await report_volumes(agent, removed=(DATA,))
            await removing
            assert await names(swarm) == []
            with pytest.raises(NotFound, match="n1 has no volume 'data'"):
                await swarm.call(volumes.REMOVE_LOCAL_VOLUME, request)

    run_async(scenario())


def test_volume_removal_timeout_names_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            await report_volumes(await swarm.start_agent("n1"), DATA)
            await eventually(lambda: swarm.store.state.local_volumes)
            request = volumes.RemoveLocalVolumeRequest(name="data", node="n1")
            with pytest.raises(FailedPrecondition, match="n1 has not yet confirmed the removal of volume data"):
                await swarm.connection.call(volumes.REMOVE_LOCAL_VOLUME, request, timeout_s=0.5, meta=swarm.user)
            assert await names(swarm) == [("data", "n1")]

    run_async(scenario())


def test_pinning_volume_to_one_node_unpins_copies_on_other_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            for name in ("n1", "n2"):
                await report_volumes(await swarm.start_agent(name), DATA)
            await eventually(lambda: len(swarm.store.state.local_volumes) == 2)
            for name in ("n1", "n2", "n2"):
                reply = await swarm.call(volumes.KEEP_VOLUME, volumes.KeepVolumeRequest(name="data", node=name))
                assert (reply.volume.node_id, reply.volume.kept) == (name, True)
            pinned = [volume.node_id for volume in swarm.store.state.local_volumes.values() if volume.kept]
            assert pinned == ["n2"]

    run_async(scenario())


def test_concurrent_drains_cannot_break_stateful_service_quorum(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            for name in ("n1", "n2", "n3"):
                await report_volumes(await swarm.start_agent(name))
            mount = Mount(type=MountType.VOLUME, source="data-{{.Task.Slot}}", target="/data")
            template = TaskSpec(driver="fake", container=ContainerSpec(image="v1", mounts=(mount,)))
            await swarm.create(a_service_spec("db", task=template, replicas=3))
            await eventually(lambda: len(swarm.running("db")) == 3)
            spec = NodeSpec(availability=Availability.DRAIN)
            requests = [
                control.UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=spec)
                for node in swarm.store.state.nodes.values()
                if node.id in {"n1", "n2"}
            ]
            calls = (swarm.call(control.UPDATE_NODE, request) for request in requests)
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(each) for each in results] == [control.NodeReply, FailedPrecondition]

    run_async(scenario())


def test_pending_removal_stops_when_its_copy_is_pinned(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agents = [await swarm.start_agent(name) for name in ("n1", "n2")]
            for agent in agents:
                await report_volumes(agent, DATA)
            await eventually(lambda: len(swarm.store.state.local_volumes) == 2)
            request = volumes.RemoveLocalVolumeRequest(name="data", node="n2", unless_pinned=True)
            removing = asyncio.create_task(swarm.call(volumes.REMOVE_LOCAL_VOLUME, request))
            await eventually(lambda: volumes_to_delete(agents[1]))
            await swarm.call(volumes.KEEP_VOLUME, volumes.KeepVolumeRequest(name="data", node="n2"))
            with pytest.raises(FailedPrecondition, match="is now pinned"):
                await removing
            assert volumes_to_delete(agents[0]) == []

    run_async(scenario())
