"""Serves linearizable reads. The leader uses ReadIndex, and a follower requests a read index from the leader.

Reads don't wait for the next iteration of the member's loop. The log is fully synced between iterations, so a member
can acknowledge the leader's ping, and the leader can complete a round of pings, immediately. Reads that arrive during a
round share the next round.
"""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core import messages
from swarmbus.raft.core.reads import LeaderState, ReadCallback, ReadIndex
from swarmbus.raft.member.context import MemberContext

READ_TIMEOUT_S = 2.0
ReadMessage = messages.ReadPing | messages.ReadPong | messages.ReadIndexRequest | messages.ReadIndexReply


class LinearizableReadHandler:
    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._index = ReadIndex(member.me, timeout_s=READ_TIMEOUT_S, retry_s=member.timing.heartbeat_s)
        self._requests: dict[int, tuple[ReadCallback, float]] = {}
        """The pending requests to the leader, with the time at which each was sent."""
        self._last_request_id = 0

    @property
    def has_pending_reads(self) -> bool:
        """True while a read is waiting for a response from the other members or the leader."""
        return self._index.has_pending_reads or bool(self._requests)

    def request_read_index(self, callback: ReadCallback) -> None:
        """Call ``callback`` with the log index to apply before a read is linearizable, or with None if no leader
        confirms one.
        """
        leader = self._member.leader
        if self._member.is_leader:
            self._confirm_leadership(callback)
        elif leader is not None:
            self._last_request_id += 1
            self._requests[self._last_request_id] = (callback, self._member.clock.monotonic())
            if not self._member.send_now(leader, messages.ReadIndexRequest(self._last_request_id)):
                self._complete_request(self._last_request_id, None)
        else:
            callback(None)

    def on_leader_lost(self) -> None:
        """Fail the pending requests, because the leader stepped down or is unreachable."""
        for request_id in list(self._requests):
            self._complete_request(request_id, None)

    def receive(self, sender: NodeId, message: ReadMessage, now: float) -> None:
        member = self._member
        match message:
            case messages.ReadPing():
                if message.term == member.term and not member.is_leader and not member.is_stale:
                    member.send_now(sender, messages.ReadPong(message.term, message.round))
            case messages.ReadPong():
                self._index.record_ping_response(sender, message.term, message.round)
                self._index.complete_finished_rounds(self._leader_state, member.member_ids, now)
                if not self._index.awaits_responses:
                    self.turn(now)
            case messages.ReadIndexRequest():
                self._handle_index_request(sender, message.request_id)
            case messages.ReadIndexReply():
                self._complete_request(message.request_id, message.index or None)

    def turn(self, now: float) -> None:
        """Start a round of pings for the waiting reads, complete the confirmed rounds, and expire requests to the
        leader.
        """
        for request_id in [
            request_id
            for request_id, (_, requested_at) in self._requests.items()
            if now - requested_at > READ_TIMEOUT_S
        ]:
            self._complete_request(request_id, None)
        if not self._index.has_pending_reads:
            return
        member = self._member
        number = self._index.start_round(self._leader_state, now)
        if number is not None:
            for peer in self._index.choose_ping_recipients(member.member_ids, now):
                member.send_now(peer, messages.ReadPing(member.term, number))
        self._index.complete_finished_rounds(self._leader_state, member.member_ids, now)

    @property
    def _leader_state(self) -> LeaderState:
        member = self._member
        return LeaderState(
            term=member.term if member.is_leader else None,
            commit_index=member.commit_index,
            commit_term=member.log.entries.term_at(member.commit_index),
        )

    def _handle_index_request(self, sender: NodeId, request_id: int) -> None:
        def send_read_index_reply(index: int | None) -> None:
            self._member.send_now(sender, messages.ReadIndexReply(request_id, index or 0))
            self._member.consensus.send_commit_soon()

        if self._member.is_leader:
            self._confirm_leadership(send_read_index_reply)
        else:
            send_read_index_reply(None)

    def _confirm_leadership(self, callback: ReadCallback) -> None:
        in_progress = self._index.has_pending_reads
        self._index.enqueue_read(callback)
        if not in_progress:
            self.turn(self._member.clock.monotonic())

    def _complete_request(self, request_id: int, index: int | None) -> None:
        known = self._requests.pop(request_id, None)
        if known is not None:
            known[0](index)
