"""Tests the hand-over of pins in a simulated cluster that was restored from a backup, and the checks of it."""

from __future__ import annotations

import asyncio

import pytest

from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.orchestrator import rejoined_nodes
from tests.sim import volume_workload
from tests.sim.checkers.volume_data import HAS_ALL_ROWS
from tests.sim.run import Result, assert_passed, play
from tests.sim.seed_kinds import VOLUME_SEEDS_START
from tests.sim.volume_recovery import HANDED_OVER, ClusterRecovery, VolumeRepair
from tests.sim.volume_workload import Database, VolumeWorkload
from tests.sim.world import World

SEED = VOLUME_SEEDS_START + 28
SETTLES_WITHIN_S = 20.0


@pytest.fixture(autouse=True)
def _one_database(monkeypatch) -> None:
    monkeypatch.setattr(volume_workload, "LAYOUTS", [(Database("single", ("data",)),), (), ()])


async def _prepare(world: World) -> VolumeWorkload:
    workload = VolumeWorkload(world)
    await world.boot()
    await workload.prepare()
    return workload


async def _restore_cluster(workload: VolumeWorkload, *, lost=None, without_id=None) -> None:
    recovery = ClusterRecovery(workload)
    survivors = [node for node in workload.world.nodes.values() if node is not lost]
    parts = await recovery.lose_managers(workload.cluster_backups[0], survivors)
    assert await workload.run("cluster restore", lambda context: context.client.backups.restore(parts))
    for node in survivors:
        await recovery.rejoin(node, has_former_id=node is not without_id)


def _play_recovery(other_host: str) -> Result:
    async def story(world: World) -> None:
        workload = await _prepare(world)
        data = workload.data
        host = data.find_host(data.pins["data"].node_id)
        other = next(node for node in world.nodes.values() if node is not host.node)
        await _restore_cluster(
            workload,
            lost=other if other_host == "stays lost" else None,
            without_id=other if other_host == "has no former ID" else None,
        )
        if other_host != "rejoins":
            await asyncio.sleep(SETTLES_WITHIN_S)
            assert not data.list_writers()
            [problem] = (each for each in find_volume_problems(world.reference.state) if each.service == "single")
            assert f"`swarmctl volume pin data {host.node.hostname}`" in problem.remedy
        await VolumeRepair(workload).run()
        assert workload.done["volume pin"] == (other_host != "rejoins")
        assert [writer.host for writer in data.list_writers()] == [host]

    return play(SEED, story=story)


@pytest.mark.parametrize("other_host", ["rejoins", "stays lost", "has no former ID"])
def test_only_copy_needs_pin_from_admin_unless_every_host_rejoins(other_host) -> None:
    assert_passed(_play_recovery(other_host))


def test_checker_detects_pin_that_is_not_handed_over_after_every_host_rejoined(monkeypatch) -> None:
    monkeypatch.setattr(rejoined_nodes, "have_other_hosts_rejoined", lambda *_: False)
    assert HANDED_OVER in _play_recovery("rejoins").why


def test_checker_detects_start_on_copy_that_was_replaced_while_its_host_was_down(monkeypatch) -> None:
    monkeypatch.setattr(rejoined_nodes, "have_other_hosts_rejoined", lambda *_: True)

    async def story(world: World) -> None:
        workload = await _prepare(world)
        data = workload.data
        stale = world.by_id(data.pins["data"].node_id)
        assert stale not in world.managers
        stale.power_off()
        await asyncio.sleep(SETTLES_WITHIN_S)
        assert await workload.restore("data")
        await asyncio.sleep(SETTLES_WITHIN_S)
        [writer] = data.list_writers()
        await _restore_cluster(workload, lost=writer.host.node)
        await asyncio.sleep(SETTLES_WITHIN_S)

    assert HAS_ALL_ROWS in play(SEED, story=story).why
