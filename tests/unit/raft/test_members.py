"""Tests membership as derived from the log, and the quorum check for removals."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import (
    REMOVED_MAX,
    MembershipChange,
    MembershipChangeKind,
    MembershipConfiguration,
    MembershipHistory,
    can_remove_member,
    quorum_size,
)
from tests.support.components.raft_group import record


def change(kind: MembershipChangeKind, name: str) -> MembershipChange:
    return MembershipChange(kind=kind, member=record(name))


def ids(*names: str) -> frozenset[NodeId]:
    return frozenset(NodeId(name) for name in names)


def test_membership_change_applies_on_append_and_reverts_on_truncation() -> None:
    membership = MembershipHistory(MembershipConfiguration(), 0)
    membership.append(2, change(MembershipChangeKind.ADD, "a"))
    membership.append(5, change(MembershipChangeKind.ADD, "b"))
    assert membership.latest.ids == ids("a", "b")
    membership.truncate_from(5)
    assert membership.latest.ids == ids("a")


def test_configuration_at_index_ignores_later_changes() -> None:
    membership = MembershipHistory(MembershipConfiguration(), 0)
    for index, name in enumerate("abc", start=2):
        membership.append(index, change(MembershipChangeKind.ADD, name))
    assert membership.get_configuration_at(3).ids == ids("a", "b")


def test_compaction_preserves_membership() -> None:
    membership = MembershipHistory(MembershipConfiguration(), 0)
    for index, name in enumerate("abc", start=2):
        membership.append(index, change(MembershipChangeKind.ADD, name))
    membership.compact_through(3)
    assert membership.latest.ids == ids("a", "b", "c")
    membership.truncate_from(4)
    assert membership.latest.ids == ids("a", "b")


def test_membership_ignores_entries_covered_by_snapshot() -> None:
    base = MembershipConfiguration().with_change(change(MembershipChangeKind.ADD, "a"))
    membership = MembershipHistory(base, 10)
    membership.append(4, change(MembershipChangeKind.REMOVE, "a"))
    assert membership.latest.ids == ids("a")


def test_removed_member_is_recorded_until_readded() -> None:
    configuration = (
        MembershipConfiguration()
        .with_change(change(MembershipChangeKind.ADD, "a"))
        .with_change(change(MembershipChangeKind.REMOVE, "a"))
    )
    assert list(configuration.removed) == ["a"]
    assert configuration.removed[NodeId("a")].may_return
    assert configuration.with_change(change(MembershipChangeKind.ADD, "a")).removed == {}


def test_removed_member_list_is_limited() -> None:
    configuration = MembershipConfiguration()
    for number in range(REMOVED_MAX + 10):
        configuration = configuration.with_change(change(MembershipChangeKind.ADD, f"n{number}"))
        configuration = configuration.with_change(change(MembershipChangeKind.REMOVE, f"n{number}"))
    assert len(configuration.removed) == REMOVED_MAX
    assert "n0" not in configuration.removed


def test_force_new_cluster_keeps_one_member_and_marks_others_removed() -> None:
    configuration = MembershipConfiguration()
    for name in "abc":
        configuration = configuration.with_change(change(MembershipChangeKind.ADD, name))
    alone = configuration.with_change(change(MembershipChangeKind.ONLY, "b"))
    assert alone.ids == ids("b")
    assert alone.forced_count == 0, "an earlier release wrote the entry"
    forced = alone.with_change(replace(change(MembershipChangeKind.ONLY, "b"), is_counted=True))
    assert forced.with_change(change(MembershipChangeKind.ADD, "d")).forced_count == 1
    assert set(alone.removed) == {"a", "c"}
    assert not any(gone.may_return for gone in alone.removed.values()), (
        "removed members may have newer entries than the remaining member"
    )


def test_removal_requires_reachable_quorum_of_remaining_members() -> None:
    three = ids("a", "b", "c")
    assert can_remove_member(three, ids("a", "b"), NodeId("c"))
    assert not can_remove_member(three, ids("a", "c"), NodeId("c"))
    assert can_remove_member(ids("a", "b"), ids("a"), NodeId("b"))
    assert not can_remove_member(ids("a"), ids("a"), NodeId("a"))


def test_quorum_is_more_than_half() -> None:
    assert [quorum_size(members) for members in range(1, 6)] == [1, 2, 2, 3, 3]
