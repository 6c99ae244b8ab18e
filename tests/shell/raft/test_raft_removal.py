"""Tests that a removed manager stays out of every cluster, and that a copy of its store can't stop the real one."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.transaction import create
from swarmbus.raft.shell.inspection import RaftFileInspector
from swarmbus.raft.shell.recovery_advice import compute_recovery_advice
from tests.support.components.raft_managers import RaftManager, RaftManagers, run_with_managers


def is_removed(status: RaftStatus) -> bool:
    return status.state == "removed"


async def force_cluster(managers: RaftManagers, names: str, port: int = 100) -> tuple[RaftManager, list[RaftManager]]:
    """Lose all managers, and force a new cluster on the first, at ``port``. Return it and the lost ones."""
    await managers.grow(*names)
    await (await managers.leader()).client().propose([create(Node(id=NodeId("x")))])
    for manager in managers.all.values():
        await manager.client().read_barrier()
    await managers.close()
    survivor, *lost = managers.all.values()
    survivor.port = port
    await survivor.start(force_new_cluster=True)
    await managers.until(survivor, lambda status: status.ready)
    return survivor, lost


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_lost_managers_that_start_together_never_elect_leader(tmp_path: Path, names: str) -> None:
    async def scenario(managers: RaftManagers) -> None:
        survivor, lost = await force_cluster(managers, names)
        for _ in range(2):
            for manager in lost:
                await manager.start()
            for manager in lost:
                status = await managers.until(manager, is_removed)
                assert (status.leader, status.is_superseded) == (None, True)
                assert not manager.app.member.had_leader
                assert not manager.app.member.may_be_read
            for manager in lost:
                await manager.kill()
            await survivor.kill()  # The second start has only the files as evidence.

    run_with_managers(tmp_path, scenario)


def test_old_cluster_stops_when_one_of_its_managers_reaches_new_cluster(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        survivor, lost = await force_cluster(managers, "abcde")
        for manager in lost:
            managers.network.partition(survivor.name, manager.name)
            await manager.start()
        leader = (await managers.until(lost[0], lambda status: status.leader is not None)).leader
        follower = next(manager for manager in lost if manager.name != leader)
        managers.network.restore(survivor.name, follower.name)
        for manager in lost:
            assert (await managers.until(manager, is_removed)).leader is None
            assert {peer.node_id for peer in manager.node.facts.managers} == {survivor.name, manager.name}
        assert (await survivor.status()).former_managers == ("b", "c", "d", "e")

    run_with_managers(tmp_path, scenario)


def test_superseded_store_can_be_forced_without_stopping_new_cluster(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        survivor, (rival, _) = await force_cluster(managers, "abc")
        await rival.start()
        await managers.until(rival, is_removed)
        for is_forced in (True, False, True):  # The rival ends with the higher forced count.
            await rival.kill()
            await rival.start(force_new_cluster=is_forced)
            await managers.until(rival, lambda status: status.ready and status.version == 1)
        await survivor.app._removal.serve(None, rival.app._removal._encode_evidence())
        await survivor.client().propose([create(Node(id=NodeId("y")))])

    run_with_managers(tmp_path, scenario)


def test_manager_that_joined_after_restored_copy_does_not_stop_forced_cluster(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        await managers.grow("a")
        survivor = managers.all["a"]
        await survivor.stop()
        shutil.copytree(survivor.directory, tmp_path / "copy")
        await survivor.start()
        await managers.grow("b", "c")
        await managers.close()
        shutil.rmtree(survivor.directory)
        (tmp_path / "copy").rename(survivor.directory)
        await survivor.start(force_new_cluster=True)
        for name in "bc":
            await managers.all[name].start()
        for name in "bc":
            await managers.until(managers.all[name], is_removed)
        await survivor.client().propose([create(Node(id=NodeId("y")))])
        assert not survivor.app.member.is_stale

    run_with_managers(tmp_path / "homes", scenario)


@pytest.mark.parametrize("advertised_port", [100, 900], ids=["remembered address", "own address"])
def test_forced_copy_does_not_stop_cluster_of_running_original(tmp_path: Path, advertised_port: int) -> None:
    async def compare(manager: RaftManager, copy: RaftManager) -> None:
        await manager.app._removal.serve(None, copy.app._removal._encode_evidence())
        await manager.app.driver.until(lambda: not manager.app.member.removal_checks)
        assert not (await manager.status()).is_superseded

    async def scenario(managers: RaftManagers) -> None:
        await managers.grow("a", "b", "c")
        original, restarted, running = managers.all.values()
        await running.client().read_barrier()
        await restarted.stop()
        await original.stop()
        copy = RaftManager("a", 900, tmp_path / "copy", managers.network, advertised_port=advertised_port)
        shutil.copytree(original.directory, copy.directory)
        await original.start()
        managers.all["copy"] = copy
        await copy.start(force_new_cluster=True)
        await compare(running, copy)
        await restarted.start()
        await compare(restarted, copy)
        await original.stop()  # The others remember that the copy isn't the original.
        for manager in (restarted, running):
            await compare(manager, copy)
        status = await managers.until(running, lambda status: status.leader in {"b", "c"})
        await managers.all[status.leader].client().propose([create(Node(id=NodeId("y")))])

    run_with_managers(tmp_path / "homes", scenario)


def test_survivor_at_new_address_stops_lost_managers(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        _, lost = await force_cluster(managers, "abc", port=900)
        for manager in lost:
            await manager.start()
        for manager in lost:
            assert (await managers.until(manager, is_removed)).is_superseded

    run_with_managers(tmp_path, scenario)


def test_recovery_advice_prefers_forced_cluster_to_longer_old_log(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        survivor, (lost, _) = await force_cluster(managers, "abc")
        await survivor.stop()
        new, old = (RaftFileInspector(each.directory).compute_log_position() for each in (survivor, lost))
        advice = compute_recovery_advice([replace(old, last_term=new.last_term + 1), new])
        assert advice.go_on_with.node_id == survivor.name

    run_with_managers(tmp_path, scenario)


def test_removed_manager_remembers_removal_after_restart(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        await managers.grow("a", "b", "c")
        leader = await managers.leader()
        removed = next(manager for manager in managers.all.values() if manager is not leader)
        await removed.kill()
        await leader.app.roster.remove_member(NodeId(removed.name))
        await removed.start()
        await managers.until(removed, is_removed)
        await managers.close()
        await removed.start()
        assert is_removed(await removed.status())

    run_with_managers(tmp_path, scenario)


def test_only_store_of_demoted_manager_may_be_deleted(tmp_path: Path) -> None:
    async def scenario(managers: RaftManagers) -> None:
        await managers.grow("a", "b", "c")
        leader = await managers.leader()
        demoted = next(NodeId(name) for name in managers.all if name != leader.name)
        await leader.app.roster.remove_member(demoted)
        status = await leader.status()
        assert status.get_lineage_for(demoted) == ""
        assert status.get_lineage_for(NodeId("unknown")) is None

    run_with_managers(tmp_path, scenario)
