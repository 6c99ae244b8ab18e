"""Tracks whether a Raft member has caught up with the log since it started.

Until then, the member is still replaying past changes, and its state is outdated. It has caught up when it has applied
both of the following:

- All entries up to the commit index in the first message from the leader.
- An entry from that leader's term. This is required because a new leader doesn't know the true commit index until it
  has committed such an entry (Raft §6.4).
"""

from __future__ import annotations

from msgspec import Struct

LEADERLESS_S = 8.0
"""After this long without a leader, the member's own state is treated as the best available.

For comparison, clients retry for 10 seconds when there is no leader.
"""


class CatchUpTracker(Struct):
    """One member's catch-up progress since it started."""

    leader_contact_at: float
    """The time of the last message from an accepted leader. Initially, the member's start time."""
    is_complete: bool = False
    _term: int = -1
    """The Raft term of the leader whose commit index is stored in ``_goal``.

    Initially -1, because 0 is a valid term.
    """
    _goal: int = 0

    def record_leader_commit_index(self, term: int, commit_index: int, now: float) -> None:
        """Record a message from the leader. The first commit index in each term becomes the index to catch up to."""
        self.leader_contact_at = now
        if term != self._term:
            self._term, self._goal = term, commit_index

    def record_applied_entry(self, term: int | None, index: int) -> None:
        """Record the term and index of the last applied entry, and check whether the member has caught up."""
        if term == self._term and index >= self._goal:
            self.is_complete = True

    def is_leaderless(self, now: float) -> bool:
        return now - self.leader_contact_at >= LEADERLESS_S
