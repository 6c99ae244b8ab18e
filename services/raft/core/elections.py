"""Adds election rules that the Raft library, pysyncobj, lacks.

- Pre-vote: when its election timer expires, a member first requests pre-votes. It starts an election only if a quorum
  would vote for it.
- Leader stickiness: a member that had contact with a leader within the shortest election timeout rejects both votes and
  pre-votes, except during a leadership transfer.
- Each voter is counted only once. ``VoteTally`` decides which votes are sufficient.

A split vote costs another election timeout. To avoid one, a member that just granted a pre-vote lets that candidate try
first. If two members request pre-votes from each other, the one with the greater ID waits.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.raft.core.messages import PreVoteRequest, VoteRequest
from swarmbus.raft.core.stale_state_detection import ReportedState, VoteTally

STICKINESS = 0.9
"""The fraction of the shortest election timeout during which a member rejects candidates after contact with a leader."""
DEFERRAL = 0.4
"""The fraction of the shortest election timeout during which a member doesn't campaign after granting a pre-vote."""


class VoterState(FrozenStruct):
    """The local Raft state against which a member evaluates a vote or pre-vote request."""

    term: int
    last_index: int
    last_term: int
    leads: bool


class ElectionTracker(Struct):
    shortest_timeout_s: float
    leader_contact_at: float = float("-inf")
    """The time of the leader's last message.

    If the leader announced an idle period, this is when its next message is due.
    """
    transfer: bool = False
    """Whether the leader is transferring leadership to this member.

    If so, an election that starts in the current iteration of the Raft loop skips the pre-vote.
    """
    _round: int = 0
    _requested_at: float = float("-inf")
    _defer_until: float = float("-inf")
    _grants: dict[NodeId, ReportedState] = field(default_factory=dict)
    _votes: dict[NodeId, ReportedState] = field(default_factory=dict)
    _counted: set[NodeId] = field(default_factory=set)
    """The members whose votes have been passed to pysyncobj."""

    def has_recent_leader(self, now: float) -> bool:
        """Return whether the last contact with a leader is recent enough to reject other candidates."""
        return now - self.leader_contact_at < self.shortest_timeout_s * STICKINESS

    def start_pre_vote(self, now: float, local: VoterState) -> PreVoteRequest | None:
        """Return the pre-vote request to broadcast, or None while responses to the previous one may still arrive."""
        if now - self._requested_at < self.shortest_timeout_s / 2:
            return None
        self._round += 1
        self._requested_at = now
        self._grants = {}
        return PreVoteRequest(
            term=local.term + 1,
            last_index=local.last_index,
            last_term=local.last_term,
            round=self._round,
            weighs=True,
        )

    def count_pre_vote(self, voter: NodeId, round_: int, memory: ReportedState) -> None:
        if round_ == self._round:
            self._grants[voter] = memory

    def won_pre_vote(self, me: NodeId, mine: ReportedState, members: Mapping[NodeId, str]) -> bool:
        """Return whether this member won the pre-vote.

        A win clears the granted pre-votes, so that the next election requires a new pre-vote.
        """
        won = me in members and VoteTally(me, {**self._grants, me: mine}).wins_election(members)
        if won:
            self._grants = {}
            self._requested_at = float("-inf")
        return won

    def grants_pre_vote(
        self, candidate: NodeId, me: NodeId, request: PreVoteRequest, local: VoterState, now: float
    ) -> bool:
        """Return whether this member would vote for the candidate.

        If so, this member usually delays its own campaign, so that the candidate can try first.
        """
        current = (request.last_term, request.last_index) >= (local.last_term, local.last_index)
        granted = current and request.term > local.term and not local.leads and not self.has_recent_leader(now)
        is_campaigning = now - self._requested_at < self.shortest_timeout_s * DEFERRAL
        if granted and (candidate < me or not is_campaigning):
            self._defer_until = now + self.shortest_timeout_s * DEFERRAL
        return granted

    def is_deferring_to_candidate(self, now: float) -> bool:
        """Return whether this member is waiting for a candidate to which it granted a pre-vote."""
        return now < self._defer_until

    def accepts_vote_request(self, request: VoteRequest, local: VoterState, now: float) -> bool:
        """Return whether to pass a vote request to pysyncobj.

        Requests are filtered here because pysyncobj would unconditionally adopt the request's term.
        """
        return request.transfer or not (local.leads or self.has_recent_leader(now))

    def start_election(self) -> None:
        self._votes, self._counted = {}, set()

    def count_vote(
        self,
        voter: NodeId,
        memory: ReportedState,
        me: NodeId,
        mine: ReportedState,
        members: Mapping[NodeId, str],
    ) -> list[NodeId]:
        """Record a vote, and return the voters whose votes should now be passed to pysyncobj.

        No voter is returned until there are enough votes to win the election, and each voter is returned only once.
        """
        self._votes[voter] = memory
        if not VoteTally(me, {**self._votes, me: mine}).wins_election(members):
            return []
        counted = sorted(self._votes.keys() - self._counted)
        self._counted.update(counted)
        return counted

    def is_unanimous(self, me: NodeId, members: frozenset[NodeId]) -> bool:
        """Return whether every member voted for this one in the last election."""
        return members <= self._votes.keys() | {me}
