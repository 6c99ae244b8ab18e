"""Decides whether another manager's membership proves that this member was removed from the cluster.

A forced new cluster drops members that may still form a quorum of the old one, so Raft alone doesn't stop them.
Managers therefore compare their memberships (``shell/removal.py``). The evidence is a membership, never a verdict, so a
removed member can pass it on, and each receiver checks it against its own log.

Invariants:

- Evidence has only changes that can't be undone: committed removals, and forced new clusters.
- A stale or restored manager proves nothing about a later membership, which has another incarnation or forced count.
- A cluster that was forced from a copy of a manager's disk stops no member that reaches the original.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import MemberRecord, MembershipConfiguration


class Removal(StrEnum):
    REMOVED = "removed"
    """The cluster removed the member, and has all of its committed entries. It can rejoin with a new incarnation."""
    SUPERSEDED = "superseded"
    """A new cluster was forced without the member. Its store may have writes that the cluster lacks."""


def build_evidence(latest: MembershipConfiguration, committed: MembershipConfiguration) -> MembershipConfiguration:
    """Return the membership to show to other managers, without the removals that a new leader could still undo."""
    return MembershipConfiguration(
        members={node_id: replace(record, vocabulary=b"") for node_id, record in latest.members.items()},
        removed={
            node_id: replace(record, certificate=b"")
            for node_id, record in latest.removed.items()
            if not record.may_return or committed.removed.get(node_id) == record
        },
        forced_count=latest.forced_count,
    )


def find_removal(
    me: MemberRecord, mine: MembershipConfiguration, theirs: MembershipConfiguration, *, had_leader: bool
) -> Removal | None:
    """Return the removal of this member that ``theirs`` proves, if any.

    ``had_leader`` is whether this process has been part of a working cluster since it started.
    """
    if theirs.forced_count < mine.forced_count or _find_record(theirs.members, me):
        return None
    # The other cluster must continue from a current member of this one. Otherwise, forcing a cluster from the old
    # store of a removed manager would stop the cluster that removed it.
    continued, shared = _collect_continued(theirs), list_survivors(me, mine, theirs)
    if not shared:
        return None
    if _find_record(continued, me):
        return Removal.REMOVED
    if theirs.forced_count == mine.forced_count or not _find_record(mine.members, me):
        return None
    # At another address, the survivor may be a copy of a manager's disk, which must not stop a working cluster.
    if had_leader and all(continued[member.node_id].raft_addr != member.raft_addr for member in shared):
        return None
    return Removal.SUPERSEDED


def list_survivors(
    me: MemberRecord, mine: MembershipConfiguration, theirs: MembershipConfiguration
) -> list[MemberRecord]:
    """Return this member's records of the other members that ``theirs`` continues from."""
    continued = _collect_continued(theirs)
    return [each for each in mine.members.values() if each.node_id != me.node_id and _find_record(continued, each)]


def is_forced_from_copy(survivor: MemberRecord, response: MembershipConfiguration, forced_count: int) -> bool:
    """Return whether a survivor's own ``response`` shows that it wasn't forced, so a copy of its disk was."""
    return response.forced_count < forced_count and _find_record(response.members, survivor) is not None


def list_dropped_members(configuration: MembershipConfiguration) -> list[MemberRecord]:
    """Return the members that a forced new cluster dropped, and that haven't joined it since."""
    return [record for _, record in sorted(configuration.removed.items()) if not record.may_return]


def _collect_continued(configuration: MembershipConfiguration) -> dict[NodeId, MemberRecord]:
    return configuration.members | {node_id: gone for node_id, gone in configuration.removed.items() if gone.may_return}


def _find_record(records: dict[NodeId, MemberRecord], member: MemberRecord) -> MemberRecord | None:
    """Return the record of the same node with the same incarnation."""
    record = records.get(member.node_id)
    return record if record is not None and record.incarnation == member.incarnation else None
