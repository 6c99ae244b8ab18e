"""Tests a manager whose directory was restored to an earlier state while the others continued.

It rejoins and catches up.
"""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.transaction import create
from tests.support.components.raft_managers import RaftManager, RaftManagers, simulate_managers


def follows(version: int, status: RaftStatus) -> bool:
    return status.state == "follower" and status.version >= version


async def grow_and_copy_follower(raft_cluster: RaftManagers, copy: Path) -> tuple[RaftManager, RaftManager]:
    """Start three managers. Return the leader and a follower that was copied and has reconnected since."""
    await raft_cluster.grow("a", "b", "c")
    leader = await raft_cluster.leader()
    restored = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
    await restored.stop()
    shutil.copytree(restored.directory, copy)
    await restored.start()
    await raft_cluster.until(restored, lambda status: status.leader is not None)
    assert restored.app is not None
    member = restored.app.member
    await restored.app.driver.until(lambda: all(m.written > 1 for m in member.reported_state.meetings.values()))
    return leader, restored


def test_manager_restored_from_old_disk_gets_new_incarnation_id_before_it_votes(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, restored = await grow_and_copy_follower(raft_cluster, tmp_path / "copy")
        written = await leader.client().propose([create(Node(id=NodeId("x")))])
        await restored.stop()
        shutil.rmtree(restored.directory)
        (tmp_path / "copy").rename(restored.directory)
        await restored.start()
        before = restored.app.member.record.incarnation
        await raft_cluster.until(
            leader, lambda status: all(member.node_id != restored.name for member in status.members)
        )
        status = await raft_cluster.until(
            restored, lambda status: status.state == "follower" and status.version >= written.version
        )
        assert len(status.members) == 3
        assert restored.app.member.record.incarnation != before
        assert not any(each.is_older for each in (await leader.status()).members)

    simulate_managers(tmp_path / "homes", scenario)


@pytest.mark.parametrize("knows_it", [False, True])
def test_manager_recovers_even_when_same_disk_snapshot_is_restored_repeatedly(tmp_path: Path, knows_it: bool) -> None:
    """By then, the others know an incarnation that isn't in the disk snapshot.

    The snapshot may also have been taken while the manager already had stale state.
    """

    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, restored = await grow_and_copy_follower(raft_cluster, tmp_path / "copy")
        if knows_it:
            book = tmp_path / "copy" / "raft" / "meetings"
            page = json.loads(book.read_bytes())
            assert page["is_older"] is False
            book.write_text(json.dumps(page | {"is_older": True}))
        for turn in range(3):
            written = await leader.client().propose([create(Node(id=NodeId(f"x{turn}")))])
            await restored.stop()
            shutil.rmtree(restored.directory)
            shutil.copytree(tmp_path / "copy", restored.directory)
            await restored.start()
            await raft_cluster.until(restored, partial(follows, written.version))
        assert not any(each.is_older for each in (await leader.status()).members)

    simulate_managers(tmp_path / "homes", scenario)


@pytest.mark.parametrize("has_store", [True, False])
def test_restored_manager_finds_cluster_when_all_known_peers_were_replaced(tmp_path: Path, has_store: bool) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        restored, gone = raft_cluster.all.values()
        restored.known = (gone.peer,)
        await restored.stop()
        shutil.copytree(restored.directory, tmp_path / "copy")
        await restored.start()
        await raft_cluster.grow("c", "d")
        leader = await raft_cluster.leader()
        if leader is gone:
            assert gone.app is not None
            await gone.app.roster.transfer_leadership_and_wait(NodeId("c"))
            leader = await raft_cluster.leader()
        assert leader.app is not None
        await leader.app.roster.remove_member(NodeId(gone.name))
        await gone.stop()
        await restored.stop()
        shutil.rmtree(restored.directory)
        if has_store:
            (tmp_path / "copy").rename(restored.directory)
        await restored.start()
        status = await raft_cluster.until(restored, lambda status: status.state == "follower")
        assert {member.node_id for member in status.members} == {"a", "c", "d"}

    simulate_managers(tmp_path / "homes", scenario)


def test_manager_exits_with_recovery_steps_when_restored_to_state_from_before_others_joined(tmp_path: Path) -> None:
    """The manager elects itself, because its member list has no other managers."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        first = raft_cluster.all["a"]
        await first.stop()
        shutil.copytree(first.directory, tmp_path / "copy")
        await first.start()
        await raft_cluster.grow("b")
        assert first.app is not None
        await first.app.driver.until(lambda: len(first.app.member.reported_state.meetings) == 1)
        await first.stop()
        shutil.rmtree(first.directory)
        (tmp_path / "copy").rename(first.directory)
        for _ in range(3):  # it may be restarted
            await first.start()
            assert first.serving is not None
            with pytest.raises(
                DataLoss, match=r"the only manager, and .* knows a newer one\. Stop this node, move its entire"
            ):
                await first.serving
            await first.stop_failed()

    simulate_managers(tmp_path / "homes", scenario)


def test_restored_single_manager_keeps_running_and_rejects_joining_member_with_newer_log(tmp_path: Path) -> None:
    """A host had started to join the manager, and would keep entries that now conflict with the manager's log."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        first = raft_cluster.all["a"]
        await first.stop()
        shutil.copytree(first.directory, tmp_path / "copy")
        await first.start()
        assert first.app is not None
        first.app.roster._is_ready_to_vote = lambda joiner: not joiner  # type: ignore[method-assign]
        joiner = raft_cluster.add("b")
        await joiner.start()
        assert joiner.app is not None
        await joiner.app.driver.until(lambda: any(m.seen for m in joiner.app.member.reported_state.meetings.values()))
        await first.stop()
        shutil.rmtree(first.directory)
        (tmp_path / "copy").rename(first.directory)
        await first.start()
        await first.app.driver.until(lambda: first.app.member.stale_recovery.ahead == {"b"})
        with pytest.raises(FailedPrecondition, match="stop this node, move its raft directory aside"):
            await first.app.roster.add_or_update_member(joiner.app.member.record)
        await joiner.stop()
        shutil.rmtree(joiner.directory / "raft")
        await joiner.start()
        await raft_cluster.until(joiner, lambda status: status.state == "follower")
        assert first.serving is not None
        assert not first.serving.done()

    simulate_managers(tmp_path / "homes", scenario)


def test_force_new_cluster_clears_stale_state_flag_of_restored_manager(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        _, restored = await grow_and_copy_follower(raft_cluster, tmp_path / "copy")
        for raft_node in raft_cluster.all.values():
            await raft_node.stop()
        book = restored.directory / "raft" / "meetings"
        book.write_text(json.dumps(json.loads(book.read_bytes()) | {"is_older": True}))
        await restored.start(force_new_cluster=True)
        await raft_cluster.until(restored, lambda status: status.ready)
        assert not restored.app.member.is_stale

    simulate_managers(tmp_path / "homes", scenario)
