"""Computes the Raft membership from the log: a base configuration from the snapshot, if any, plus later membership
entries.

A change takes effect as soon as its entry is in the log, committed or not (Raft §4.1), and is undone if the entry is
truncated.

Invariants: the configuration at an index depends only on the entries up to that index. In particular, it doesn't depend
on command-line options or on what was applied before a restart.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.value import Value

REMOVED_MAX = 256
"""The maximum number of removed members that are recorded, so that they can be notified of their removal.

The oldest are evicted first.
"""


class MemberRecord(Value):
    """The information that other members need to connect to a member."""

    node_id: NodeId
    incarnation: str = ""
    """The unique ID of the member's Raft log directory.

    A member that lost its log gets a new ID and rejoins as a new member.
    """
    raft_addr: str
    remote_addr: str = ""
    certificate: bytes = b""
    vocabulary: bytes = b""
    """The store schema that the member's version supports (``core.vocabulary``)."""
    may_return: bool = False
    """For a removed member, whether it was removed normally, in which case the cluster has all of its committed
    entries.

    False for a member that was dropped when a new cluster was forced, because it may have entries that the cluster
    lacks.
    """

    @property
    def peer(self) -> ManagerPeer:
        """The connection details of the member's remote API."""
        return ManagerPeer(node_id=self.node_id, addr=self.remote_addr, certificate=self.certificate)


class MembershipChangeKind(StrEnum):
    ADD = "add"
    UPDATE = "update"
    REMOVE = "remove"
    ONLY = "only"
    """Removes all other members. This is the first entry of a forced new cluster."""


class MembershipChange(Value):
    kind: MembershipChangeKind
    member: MemberRecord
    is_counted: bool = False
    """Whether this adds to ``forced_count``. An earlier release's entry must not, as some managers have compacted it."""


class MembershipConfiguration(Value):
    members: dict[NodeId, MemberRecord] = {}
    removed: dict[NodeId, MemberRecord] = {}
    forced_count: int = 0
    """The number of times that a new cluster was forced, each of which may have lost committed entries."""
    lineage: str = ""
    """The ID of the last forced new cluster, if any. A cluster has every committed entry of its own lineage."""

    @property
    def ids(self) -> frozenset[NodeId]:
        return frozenset(self.members)

    def with_change(self, change: MembershipChange) -> MembershipConfiguration:
        """Return the configuration after a change. A redundant change produces the same members."""
        members, removed = dict(self.members), dict(self.removed)
        node_id = change.member.node_id
        match change.kind:
            case MembershipChangeKind.ADD:
                members[node_id] = change.member
                removed.pop(node_id, None)
            case MembershipChangeKind.UPDATE:
                if node_id in members:
                    members[node_id] = change.member
            case MembershipChangeKind.REMOVE:
                gone = members.pop(node_id, None)
                if gone is not None:
                    removed[node_id] = _make_removed_member_record(gone, may_return=True)
            case MembershipChangeKind.ONLY:
                removed.update(
                    {
                        other: _make_removed_member_record(each, may_return=False)
                        for other, each in members.items()
                        if other != node_id
                    }
                )
                members = {node_id: change.member}
                removed.pop(node_id, None)
        while len(removed) > REMOVED_MAX:
            del removed[next(iter(removed))]
        forced_count = self.forced_count + change.is_counted
        lineage = f"{forced_count}/{change.member.incarnation}" if change.is_counted else self.lineage
        return MembershipConfiguration(members=members, removed=removed, forced_count=forced_count, lineage=lineage)


class MembershipHistory:
    """Tracks the Raft membership configuration as the log grows, is truncated, and is compacted."""

    def __init__(self, base: MembershipConfiguration, base_index: int) -> None:
        self._base = base
        self._base_index = base_index
        self._changes: list[tuple[int, MembershipConfiguration]] = []
        """The index of each membership entry after the base, and the configuration that results from it."""
        self._set_latest_configuration(base)

    @property
    def last_index(self) -> int:
        """The log index of the newest membership entry, or that of the base configuration if there is none."""
        return self._changes[-1][0] if self._changes else self._base_index

    def append(self, index: int, change: MembershipChange) -> None:
        """Apply a membership entry. An entry that the base configuration already includes is ignored."""
        if index > self._base_index:
            assert index > self.last_index, f"membership entry {index} after {self.last_index}"
            self._set_latest_configuration(self.latest.with_change(change))
            self._changes.append((index, self.latest))

    def truncate_from(self, index: int) -> None:
        while self._changes and self._changes[-1][0] >= index:
            self._changes.pop()
        self._set_latest_configuration(self.get_configuration_at(self.last_index))

    def get_configuration_at(self, index: int) -> MembershipConfiguration:
        """Return the membership configuration at a log index, which must not precede that of the base configuration."""
        for at, configuration in reversed(self._changes):
            if at <= index:
                return configuration
        return self._base

    def _set_latest_configuration(self, configuration: MembershipConfiguration) -> None:
        self.latest = configuration
        self.ids = configuration.ids
        """The IDs of the current members, cached because each iteration of the Raft loop reads them several times."""

    def compact_through(self, index: int) -> None:
        """Make the configuration at ``index`` the new base, and discard the changes up to it."""
        if index > self._base_index:
            self._base = self.get_configuration_at(index)
            self._base_index = index
            self._changes = [(at, configuration) for at, configuration in self._changes if at > index]


def _make_removed_member_record(record: MemberRecord, *, may_return: bool) -> MemberRecord:
    return replace(record, vocabulary=b"", may_return=may_return)


def quorum_size(members: int) -> int:
    return members // 2 + 1


def can_remove_member(members: frozenset[NodeId], reachable: frozenset[NodeId], leaving: NodeId) -> bool:
    """Return whether the remaining members still have a reachable quorum, as SwarmKit's CanRemoveMember does.

    The last member can't be removed.
    """
    rest = members - {leaving}
    return bool(rest) and len(rest & reachable) >= quorum_size(len(rest))
