"""Implements read index (Raft §6.4): a leader confirms that it is still the leader before it serves a read.

This addresses hazard H5.

The leader confirms all waiting reads together, in one round of pings. A round is confirmed when both of the following
are true:

- A quorum has responded, in the same term, to a ping that was sent after the reads arrived.
- An entry from that term is committed.

A ping can be lost, because a member drops it if the member was just added or hasn't reached this term. Pings are
therefore repeated until the round succeeds or fails. A response to a later ping also counts for all earlier rounds.

A quorum is enough, so a busy leader pings only the members that confirmed the last round. It pings all members once per
retry interval. That replaces a member that has failed or become slow.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct, field

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.raft.core.members import quorum_size

ReadCallback = Callable[[int | None], None]
"""Receives the read index, or None if leadership wasn't confirmed."""


class _ReadIndexRound(Struct):
    number: int
    term: int
    started_at: float
    callbacks: list[ReadCallback]
    confirmed_by: set[NodeId] = field(default_factory=set)


class LeaderState(FrozenStruct):
    """A member's leadership state. ``term`` is None if the member isn't the leader."""

    term: int | None
    commit_index: int
    commit_term: int | None


class ReadIndex:
    def __init__(self, me: NodeId, *, timeout_s: float, retry_s: float) -> None:
        self._me = me
        self._timeout_s = timeout_s
        self._retry_s = retry_s
        self._pinged_at = 0.0
        self._all_pinged_at = 0.0
        self._fastest: set[NodeId] = set()
        self._waiting: list[ReadCallback] = []
        self._rounds: dict[int, _ReadIndexRound] = {}
        self._number = 0

    @property
    def has_pending_reads(self) -> bool:
        return bool(self._waiting or self._rounds)

    @property
    def awaits_responses(self) -> bool:
        """Whether any round is waiting for responses."""
        return bool(self._rounds)

    def enqueue_read(self, callback: ReadCallback) -> None:
        self._waiting.append(callback)

    def start_round(self, leading: LeaderState, now: float) -> int | None:
        """Start a round for the waiting reads. Return the round number to ping with, or None if no ping is needed."""
        callbacks, self._waiting = self._waiting, []
        if leading.term is None:
            _run_read_callbacks(callbacks, None)
            return None
        if callbacks:
            self._number += 1
            self._rounds[self._number] = _ReadIndexRound(self._number, leading.term, now, callbacks)
        elif not self._rounds or now - self._pinged_at < self._retry_s:
            return None
        self._pinged_at = now
        return self._number

    def choose_ping_recipients(self, members: frozenset[NodeId], now: float) -> list[NodeId]:
        if now - self._all_pinged_at < self._retry_s and self._is_quorum(self._fastest, members):
            return sorted(self._fastest & members)
        self._all_pinged_at = now
        return sorted(members - {self._me})

    def record_ping_response(self, member: NodeId, term: int, number: int) -> None:
        """Record a member's response to a ping, for all rounds that had started when the ping was sent."""
        for round_ in self._rounds.values():
            if round_.number <= number and round_.term == term:
                round_.confirmed_by.add(member)

    def complete_finished_rounds(self, leading: LeaderState, members: frozenset[NodeId], now: float) -> None:
        """Complete every round that is confirmed, has lost its leadership, or has timed out."""
        for round_ in list(self._rounds.values()):
            if leading.term != round_.term or now - round_.started_at > self._timeout_s:
                del self._rounds[round_.number]
                _run_read_callbacks(round_.callbacks, None)
            elif self._is_quorum(round_.confirmed_by, members) and leading.commit_term == leading.term:
                del self._rounds[round_.number]
                self._fastest = round_.confirmed_by
                _run_read_callbacks(round_.callbacks, leading.commit_index)

    def _is_quorum(self, peers: set[NodeId], members: frozenset[NodeId]) -> bool:
        return len((peers | {self._me}) & members) >= quorum_size(len(members))


def _run_read_callbacks(callbacks: list[ReadCallback], index: int | None) -> None:
    for callback in callbacks:
        callback(index)
