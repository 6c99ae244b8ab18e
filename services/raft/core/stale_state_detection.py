"""Detects Raft members whose state is stale because their host, disk, or directory was restored to an earlier time.

Such a member has lost data that it acknowledged, but it can't detect that from its own disk. Members therefore check
each other. Each pair of members counts its handshakes (exchanges of Hello messages), and both store the count. A member
is stale in either of these cases:

- It reports a lower handshake count than its peer has already received from it.
- Its log ends before an entry that it had reported as applied.

Design note 0029 explains the consequences and why this check is sufficient.

Invariants: a handshake count is on disk before it is sent, and a stored count never decreases.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import quorum_size

PEERS_MAX = 64
"""The maximum number of peers with handshake counters. Only non-members are evicted, least recently contacted first."""
HANDSHAKE_INTERVAL_S = 60.0
"""The interval between handshakes of connected members.

If a member is restored to a state that is more recent than this interval, the restore may go undetected.
"""

LogPosition = tuple[int, int]
"""The term and index of an entry. A member's applied position never exceeds the end of its log."""


class HandshakeCounter(Struct, array_like=True, frozen=True):
    """One member's record of its handshakes with a peer."""

    written: int = 0
    """The handshake count that is stored on this member's disk."""
    seen: int = 0
    """The highest handshake count that the peer has reported as stored on its own disk."""
    reached: LogPosition = (0, 0)
    """The latest entry that the peer has reported as applied."""


class ReportedState(Struct, array_like=True, frozen=True):
    """The state that a member reports, which its peers compare with their records."""

    meetings: dict[str, HandshakeCounter] = {}
    """The member's handshake counters, keyed by each peer's incarnation (the ID of its log directory)."""
    last: LogPosition = (0, 0)
    """The last entry in the member's log."""
    applied: LogPosition = (0, 0)
    """The last entry that the member applied."""
    is_older: bool = False
    """Whether the member was found to have stale state and hasn't caught up yet."""


def peer_reports_data_loss(theirs: ReportedState, them: str, mine: ReportedState, me: str) -> bool:
    """Return whether a peer's report shows that member ``me`` has lost data that it acknowledged.

    ``them`` and ``me`` are incarnations (log directory IDs), and ``theirs`` and ``mine`` are their reported states.
    """
    known = theirs.meetings.get(me)
    return known is not None and (
        known.seen > mine.meetings.get(them, HandshakeCounter()).written or known.reached > mine.last
    )


class HandshakeCounters:
    """One member's handshake counters."""

    def __init__(
        self, me: str, counters: Mapping[str, HandshakeCounter] | None = None, *, is_older: bool = False
    ) -> None:
        """``me`` is this member's incarnation (the ID of its log directory).

        A new incarnation starts without counters.
        """
        self.me = me
        self.is_older = is_older
        self.must_be_written = False
        """Whether there are changes that must be on disk before they are sent."""
        self._counters = dict(counters or {})
        self._written = {them: counter.written for them, counter in self._counters.items()}
        """The handshake counts that are already on disk, by peer."""
        self._counted_at: dict[str, float] = {}

    def count_handshake(
        self, them: str, reported: ReportedState, last: LogPosition, now: float, members: Collection[str]
    ) -> None:
        """Count a handshake with peer ``them``, and check its report for evidence that this member is stale.

        ``last`` is the end of this member's log. The check runs before the count is incremented, because an increment
        could hide a handshake that this member lost.

        The counters for ``members`` are never evicted, because this member would then appear stale to those peers.
        """
        mine = self._counters.pop(them, HandshakeCounter())
        theirs = reported.meetings.get(self.me, HandshakeCounter())
        if not self.is_older and peer_reports_data_loss(reported, them, ReportedState({them: mine}, last), self.me):
            self.is_older = self.must_be_written = True
        written, seen = mine.written, max(mine.seen, theirs.written)
        if not self.is_older:
            written = max(written, theirs.written)
            if now - self._counted_at.get(them, float("-inf")) >= HANDSHAKE_INTERVAL_S:
                self._counted_at[them] = now
                written += 1
        self.must_be_written |= (written, seen) != (mine.written, mine.seen)
        self._counters[them] = HandshakeCounter(written, seen, max(mine.reached, reported.applied))
        non_members = [them for them in self._counters if them not in members]
        for them in non_members[: max(0, len(self._counters) - PEERS_MAX)]:
            del self._counters[them]

    def record_disconnect(self, them: str) -> None:
        """Record a disconnect, so that the peer's next message counts as a handshake."""
        self._counted_at.pop(them, None)

    def mark_caught_up(self, reports: Mapping[str, ReportedState]) -> None:
        """Clear the stale flag after this member has caught up, and adopt the handshake counts that its peers recorded
        for it.
        """
        self.is_older, self.must_be_written = False, True
        for them, reported in reports.items():
            mine, theirs = (
                self._counters.get(them, HandshakeCounter()),
                reported.meetings.get(self.me, HandshakeCounter()),
            )
            self._counters[them] = HandshakeCounter(max(mine.written, theirs.seen), mine.seen, mine.reached)

    def get_counters_to_persist(self) -> dict[str, HandshakeCounter]:
        """Return the counters to store. Call ``mark_persisted`` after they are on disk."""
        return self._counters

    def mark_persisted(self) -> None:
        self._written = {them: counter.written for them, counter in self._counters.items()}
        self.must_be_written = False

    def memory(self, last: LogPosition, applied: LogPosition) -> ReportedState:
        """Return the state to report to peers. It includes only the handshake counts that are already on disk."""
        durable = {
            them: HandshakeCounter(self._written.get(them, 0), counter.seen, counter.reached)
            for them, counter in self._counters.items()
        }
        return ReportedState(durable, last, applied, self.is_older)

    def has_update_for_peer(self, them: str, reported: ReportedState) -> bool:
        """Return whether a peer has yet to receive the latest handshake count that this member has stored."""
        return reported.meetings.get(self.me, HandshakeCounter()).seen < self._written.get(them, 0)


class VoteTally(Struct, frozen=True):
    """The votes for a candidate, each with the voter's reported state."""

    me: NodeId
    votes: Mapping[NodeId, ReportedState]

    def wins_election(self, members: Mapping[NodeId, str]) -> bool:
        """Return whether these votes elect the candidate. ``members`` maps node IDs to log directory IDs.

        The candidate needs either the votes of all members, or a quorum of votes from members without stale state. In
        the second case, the candidate itself must not be stale.
        """
        if self.is_unanimous(members):
            return True
        current = self._find_non_stale_voters(members)
        return self.me in current and len(current) >= quorum_size(len(members))

    def is_unanimous(self, members: Mapping[NodeId, str]) -> bool:
        return members.keys() <= self.votes.keys()

    def _find_non_stale_voters(self, members: Mapping[NodeId, str]) -> set[NodeId]:
        """Return the voters that aren't stale according to any other voter."""
        reported = {voter: memory for voter, memory in self.votes.items() if voter in members}
        return {
            voter
            for voter, memory in reported.items()
            if not (
                memory.is_older
                or any(
                    peer_reports_data_loss(theirs, members[them], memory, members[voter])
                    for them, theirs in reported.items()
                    if them != voter
                )
            )
        }
