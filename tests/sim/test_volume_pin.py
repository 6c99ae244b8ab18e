"""Tests ``volume pin`` in a simulated cluster."""

from __future__ import annotations

import asyncio

from swarmbus.kit.model.states import TaskState
from tests.sim.run import play
from tests.sim.seed_kinds import VOLUME_SEEDS_START
from tests.sim.volume_workload import VolumeWorkload
from tests.sim.world import World

STARTS_WITHIN_S = 20.0


def test_task_waiting_for_restart_starts_on_newly_pinned_copy() -> None:
    async def story(world: World) -> None:
        workload = VolumeWorkload(world)
        await world.boot()
        await workload.prepare()
        volume, data = workload.volumes[0], workload.data
        first = data.pins[volume].node_id
        second = next(node for node in world.nodes.values() if node.node_id != first)
        assert await workload.move(volume, second.node_id)
        assert second.native is not None
        second.native.kill_all()
        async with asyncio.timeout(STARTS_WITHIN_S):
            while all(task.status.state is not TaskState.READY for task in world.reference.state.tasks.values()):  # noqa: ASYNC110 - polling is free in virtual time
                await asyncio.sleep(0.01)
            for name in (each for each in workload.volumes if data.pins[each].node_id == second.node_id):
                assert await workload.pin(name, first, force=True)
            while not data.list_writers(volume):  # noqa: ASYNC110 - as above
                await asyncio.sleep(0.01)
        assert {writer.host.node.node_id for writer in data.list_writers(volume)} == {first}

    assert play(VOLUME_SEEDS_START + 28, story=story).why == ""
