"""Filters incoming messages from other members before passing them to the pysyncobj library.

This module works around the following known hazards of the library, which the README lists:

- H1: acknowledged entries can be truncated (see ``core.sanitize_append``).
- H4: acknowledgments don't include a term.
- H10: a voter can be counted more than once.
- H14: there is no pre-vote or leader stickiness.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core import messages
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.messages import AnyMessage
from swarmbus.raft.core.repair import compute_resume_index, sanitize_append
from swarmbus.raft.member.context import MemberContext
from swarmbus.raft.member.reading import LinearizableReadHandler
from swarmbus.raft.member.stale_state_recovery import StaleStateRecovery


class IncomingMessageHandler:
    def __init__(
        self,
        member: MemberContext,
        reading: LinearizableReadHandler,
        stale_state: StaleStateRecovery,
        observers: dict[NodeId, MemberRecord],
    ) -> None:
        self.on_unknown_peer: Callable[[NodeId, str], None] = _noop_callback
        """Called with a sender that isn't a member and the reason, so that it can be rejected."""
        self.on_behind: Callable[[NodeId, int], None] = _noop_callback
        """Called when the leader directs this member to fetch its snapshot."""
        self.on_introduced: Callable[[MemberRecord], None] = _noop_callback
        """Called with the record of a peer that introduces itself.

        Its address is needed for replies while this member has no member list.
        """
        self._member = member
        self._reading = reading
        self._stale_state = stale_state
        self._observers = observers
        self._verified: int | None = None
        self._superseded: set[NodeId] = set()
        """The peers whose last Hello came from a member of a cluster that this one replaced."""

    def receive(self, sender: NodeId, message: AnyMessage, now: float) -> None:
        """Handle a message from an authenticated sender."""
        member = self._member
        if member.removal is not None or self._is_from_superseded_cluster(sender, message):
            return
        if isinstance(message, messages.Hello):
            if member.peers.record_hello(sender, message, now):
                member.outbox.reset_inflight(sender)
                # Request a reply to detect two hosts that run as the same node. If the peer's previous process also
                # responds, that process is still running on another host.
                member.send_hello(sender, wants_reply=True)
            member.agreement.record_peer_version(sender, message.applied_index, message.version)
            self._stale_state.receive_hello(sender, message, now)
            return
        member.peers.record_contact(sender, now)
        if isinstance(message, messages.Introduction):
            member.consensus.send_heartbeat_soon()
            if message.member.node_id == sender and not self._was_sender_removed(sender):
                self.on_introduced(message.member)
            return
        if not (
            self._stale_state.should_accept_message(sender, message)
            and self._should_accept_message(sender, message, now)
        ):
            return
        match message:
            case messages.Append():
                self._handle_append_entries(sender, message, now)
            case messages.Ack():
                self._handle_append_ack(sender, message)
            case messages.SnapshotRequired():
                self._handle_snapshot_required(sender, message, now)
            case messages.ReadPing() | messages.ReadPong() | messages.ReadIndexRequest() | messages.ReadIndexReply():
                self._reading.receive(sender, message, now)
            case _:
                self._handle_election_message(sender, message, now)

    def build_ack(self, message: dict[str, Any]) -> messages.Ack:
        """Build the acknowledgment that pysyncobj requested.

        The current term is added, and only entries that are known to match the leader's log are acknowledged.
        """
        member = self._member
        next_index = message["next_node_idx"]
        if message["success"] and self._verified is not None:
            next_index = min(next_index, self._verified + 1)
        if message["reset"]:
            next_index = compute_resume_index(member.log.entries, member.commit_index, next_index)
        return messages.Ack(member.term, next_index, message["reset"], message["success"])

    def _is_from_superseded_cluster(self, sender: NodeId, message: AnyMessage) -> bool:
        """Return whether the sender is a member of the cluster that a forced new cluster replaced.

        This member's log may not list it as removed, if it joined after that log ends. Its handshake counters would
        then make this member appear stale, and its entries would overwrite the new cluster's.
        """
        if isinstance(message, messages.Hello):
            latest = self._member.log.membership.latest
            is_behind = message.forced_count is not None and message.forced_count < latest.forced_count
            if message.is_member and is_behind and sender not in latest.members:
                self._superseded.add(sender)
            else:
                self._superseded.discard(sender)
        return sender in self._superseded

    def _should_accept_message(self, sender: NodeId, message: AnyMessage, now: float) -> bool:
        """Return whether to accept a message from a sender.

        Accepted senders are members, joining nodes that receive the log, and unknown peers that might be the leader.

        The last case is needed because members can join or rejoin while this member is down, and it learns of them only
        from the log. An unknown peer can therefore send entries and request votes, unless it's known to be removed or a
        known leader is active. It can't acknowledge entries or vote.
        """
        member = self._member
        configuration = member.log.membership.latest
        if member.peers.is_recorded_member(sender, configuration):
            return True
        if sender in self._observers and isinstance(message, messages.Ack):
            return True
        # Without this exception, a member that was down while others joined rejects the entries of a leader that it
        # doesn't know, and never catches up.
        may_lead = isinstance(message, messages.Append | messages.SnapshotRequired)
        may_run = isinstance(message, messages.VoteRequest | messages.PreVoteRequest) and member.is_member
        if (may_lead or may_run) and not self._was_sender_removed(sender):
            has_no_leader = not member.is_leader and not member.elections.has_recent_leader(now)
            if has_no_leader or not member.is_member or member.consensus.leader == sender:
                return True
        if member.is_member:
            known = sender in configuration.members
            self.on_unknown_peer(sender, "it has lost its log" if known else "it is not a member")
        return False

    def _was_sender_removed(self, sender: NodeId) -> bool:
        """Return whether the sender was removed with its current log directory ID.

        A member that rejoins has a new one.
        """
        gone = self._member.log.membership.latest.removed.get(sender)
        return gone is not None and self._member.peers.incarnation(sender) in ("", gone.incarnation)

    def _handle_append_entries(self, sender: NodeId, append: messages.Append, now: float) -> None:
        member = self._member
        if append.term < member.term:
            member.outbox.hold_until_log_synced(sender, messages.Ack(member.term, 0, False, False))
            return
        if sender == member.consensus.leader:
            member.record_scheduling_delay(now - member.elections.leader_contact_at)
        rest_s = append.rest_ms / 1000 if member.is_connected_to(sender) else 0.0
        member.elections.leader_contact_at = now + rest_s
        member.expelled = False
        if not self._stale_state.can_acknowledge_leader(append):
            self._accept_leader(sender, append.term)
            return
        member.catch_up_state.record_leader_commit_index(append.term, append.commit_index, now)
        repaired = sanitize_append(member.log.entries, member.commit_index, append)
        self._verified = repaired.verified
        member.consensus.receive(
            sender,
            {
                "type": "append_entries",
                "term": append.term,
                "commit_index": repaired.commit_index,
                "entries": repaired.entries,
                "prevLogIdx": repaired.prev_index,
                "prevLogTerm": repaired.prev_term,
            },
        )
        self._verified = None
        member.consensus.postpone_election(rest_s)

    def _handle_append_ack(self, sender: NodeId, ack: messages.Ack) -> None:
        member = self._member
        if ack.term > member.term and (sender in member.member_ids or sender in self._observers):
            # Adopt the peer's higher term, because the peer rejects entries until this member has reached that term.
            member.consensus.adopt_term(sender, ack.term)
        if ack.term != member.term or not member.consensus.is_tracking_follower(sender):
            return
        next_index = ack.next_index
        if ack.reset:
            member.outbox.reset_inflight(sender)
            # Limit the index to this log's end, because a peer that was the leader earlier can have additional
            # uncommitted entries.
            next_index = min(next_index, member.log.entries.last_index + 1)
        member.consensus.receive(
            sender,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": ack.reset,
                "success": ack.success,
            },
        )

    def _handle_snapshot_required(self, sender: NodeId, behind: messages.SnapshotRequired, now: float) -> None:
        member = self._member
        if behind.term < member.term:
            # Reply with the current term. Otherwise, the leader never learns of it, and this member stays out of the
            # cluster until the next election.
            member.outbox.hold_until_log_synced(sender, messages.Ack(member.term, 0, False, False))
            return
        member.elections.leader_contact_at = now
        self._accept_leader(sender, behind.term)
        if not self._stale_state.can_acknowledge_leader(behind):
            return
        member.outbox.hold_until_log_synced(
            sender, messages.Ack(member.term, member.log.entries.last_index + 1, True, False)
        )
        if member.commit_index < behind.snapshot_index:
            self.on_behind(sender, behind.snapshot_index)

    def _accept_leader(self, sender: NodeId, term: int) -> None:
        """Record the leader without acknowledging any entries."""
        heartbeat = {"type": "append_entries", "term": term, "commit_index": 0, "serialized": None}
        self._member.consensus.receive(sender, heartbeat)

    def _handle_election_message(self, sender: NodeId, message: AnyMessage, now: float) -> None:
        member = self._member
        match message:
            case messages.PreVoteRequest():
                self._handle_pre_vote_request(sender, message, now)
            case messages.PreVote():
                member.elections.count_pre_vote(sender, message.round, message.memory)
            case messages.VoteRequest():
                if member.elections.accepts_vote_request(message, member.voter_state, now):
                    self._handle_vote_request(sender, message)
            case messages.Vote():
                self._count_vote(sender, message)
            case messages.TimeoutNow():
                may_lead = member.is_member and not member.is_stale
                if may_lead and message.term == member.term and sender == member.consensus.leader:
                    member.elections.transfer = True
                    member.consensus.receive(sender, {"type": "timeout_now", "term": message.term})
            case _:
                raise AssertionError(f"no handler for the Raft message {message}")

    def _handle_pre_vote_request(self, sender: NodeId, request: messages.PreVoteRequest, now: float) -> None:
        member = self._member
        if request.term <= member.term:
            # Reply with the current term. Otherwise, the sender would keep requesting pre-votes for a past term,
            # although it might be the only member that can win.
            member.outbox.hold_until_log_synced(sender, messages.Ack(member.term, 0, False, False))
        elif member.elections.grants_pre_vote(sender, member.me, request, member.voter_state, now):
            member.outbox.hold_until_log_synced(sender, messages.PreVote(request.round, member.reported_state))

    def _count_vote(self, sender: NodeId, vote: messages.Vote) -> None:
        member = self._member
        if vote.term != member.term:
            return
        votes = member.elections.count_vote(
            sender, vote.memory, member.me, member.reported_state, member.incarnation_ids_by_node
        )
        for voter in votes:
            member.consensus.receive(voter, {"type": "response_vote", "term": vote.term})

    def _handle_vote_request(self, sender: NodeId, request: messages.VoteRequest) -> None:
        self._member.consensus.receive(
            sender,
            {
                "type": "request_vote",
                "term": request.term,
                "last_log_index": request.last_index,
                "last_log_term": request.last_term,
            },
        )


def _noop_callback(*_args: object) -> None:
    """Do nothing. This is the default callback."""
