"""Tests ``volume pin`` in a simulated cluster."""

from __future__ import annotations

import asyncio
import re

import pytest

from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.kit.model.states import TaskState
from tests.sim import volume_workload
from tests.sim.run import assert_passed, play
from tests.sim.seed_kinds import VOLUME_SEEDS_START
from tests.sim.volume_recovery import VolumeRepair
from tests.sim.volume_workload import Database, VolumeWorkload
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


@pytest.mark.parametrize(
    ("volume", "has_copy", "choice"),
    [
        ("wal", True, "pin"),
        ("wal", True, "mv"),
        ("tables", False, "pin"),
        ("wal", False, "pin"),
    ],
)
def test_printed_remedy_starts_task_whose_volume_is_pinned_elsewhere_but_was_never_created(
    volume, has_copy, choice, monkeypatch
) -> None:
    monkeypatch.setattr(volume_workload, "LAYOUTS", [(Database("pair", ("tables", "wal")),), (), ()])

    async def story(world: World) -> None:
        workload = VolumeWorkload(world)
        await world.boot()
        await workload.prepare()
        data, state = workload.data, world.reference.state
        nodes, first = {node.name: node.id for node in state.nodes.values()}, data.pins[volume].node_id
        assert await workload.pin(volume, min(set(state.nodes) - {first}), force=True)
        data.find_host(first).kill_all()
        await asyncio.sleep(STARTS_WITHIN_S)
        assert has_copy or await workload.abandon(volume, first)
        assert not await workload.move(volume, first)
        assert any("the copy failed" in line and "`swarmctl volume pin`" in line for line in world.trace.lines)
        assert not data.list_writers(volume)

        [problem] = (each for each in find_volume_problems(state) if each.service == "pair")
        assert f"volume mv {volume}" not in problem.remedy
        assert "volume restore" not in problem.remedy
        assert ("--force" in problem.remedy) != has_copy
        args = re.search(f"`swarmctl volume {choice} (.*?)`", problem.remedy)[1].split()
        if choice == "pin":
            assert await workload.pin(args[-2], nodes[args[-1]], force="--force" in args)
        else:
            assert await workload.move(args[0], nodes[args[1]])
        await asyncio.sleep(STARTS_WITHIN_S)
        assert len(data.list_writers(volume)) == 1

    assert_passed(play(VOLUME_SEEDS_START + 28, story=story))


def test_printed_remedy_joins_pinned_volumes_of_task_that_runs_on_another_copy(monkeypatch) -> None:
    monkeypatch.setattr(volume_workload, "LAYOUTS", [(Database("pair", ("tables", "wal")),), (), ()])

    async def story(world: World) -> None:
        workload = VolumeWorkload(world)
        await world.boot()
        await workload.prepare()
        data, state = workload.data, world.reference.state
        first = data.pins["wal"].node_id
        second = min(set(state.nodes) - {first})
        assert await workload.move("wal", second)
        assert await workload.pin("wal", first, force=True)

        [problem] = (each for each in find_volume_problems(state) if each.service == "pair")
        assert "service update" not in problem.remedy
        assert not await workload.move("wal", second)
        assert any("`swarmctl service scale pair=0`" in line for line in world.trace.lines)

        await VolumeRepair(workload).run()
        assert workload.done["scale"] == 2
        assert {each.host.node.node_id for each in data.list_writers()} == {second}

    assert_passed(play(VOLUME_SEEDS_START + 28, story=story))
