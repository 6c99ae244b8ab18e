"""Restricts a member that has stale state, and lifts the restriction once the member has caught up.

A member has stale state if its host, disk, or directory was restored to an earlier time. Its vote then counts only in a
unanimous election.

``core/stale_state_detection.py`` describes the detection, and
docs/internals/design/0029-detect-managers-with-stale-state.md explains why it's sufficient.
"""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT
from swarmbus.kit.runtime.log import Log as Report
from swarmbus.raft.core import messages
from swarmbus.raft.core.stale_state_detection import peer_reports_data_loss
from swarmbus.raft.member.context import MemberContext

REMEDY = (
    "its host, disk, or directory was restored to an earlier state. It cannot vote or lead until it has caught "
    "up, which happens automatically once the other managers have a leader"
)

SINGLE_MANAGER_MESSAGE = "this manager's store dates from when it was the only manager, and"
REJOIN_HINT = (
    "{} knows a newer one. Stop this node, move its entire state directory elsewhere, and join the host as a new "
    "node with a token"
)


class StaleStateRecovery:
    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._report = Report("member")
        self._voted_in = 0
        """The last term in which this member voted while it knew that its state was stale."""
        self.led_in = 0
        """The last term in which this process was the leader."""
        self._reported_stale: set[NodeId] = set()
        """Peers that were already logged as stale."""
        self._superseded_by: NodeId | None = None
        """The peer that proved this member stale, if this member's files list no other managers.

        Such a member would be leading a separate cluster.
        """
        self.ahead: set[NodeId] = set()
        """Hosts that started to join before this member, the only manager, was restored to an earlier state."""
        self._reported_duplicates: set[NodeId] = set()
        """Peers that were already logged as running on two hosts."""

    def receive_hello(self, sender: NodeId, hello: messages.Hello, now: float) -> None:
        """Process a peer's Hello, and check whether it shows that this member or the peer has stale state.

        A peer that this member's log lists as removed is ignored, because forcing a new cluster deliberately discards
        that peer's state.
        """
        self._report_duplicate_member(sender, now)
        member, peer_memory = self._member, hello.memory
        gone = member.log.membership.latest.removed.get(sender)
        if peer_memory is None or not hello.incarnation or (gone is not None and gone.incarnation == hello.incarnation):
            return
        was_older, mine = member.is_stale, member.record.incarnation
        is_doubted = peer_reports_data_loss(member.reported_state, mine, peer_memory, hello.incarnation)
        member.peers.set_suspected_stale(sender, is_doubted=is_doubted)
        joins_single_manager = not hello.is_member and member.member_ids == {member.me}
        # A joining host isn't another manager. If its report marked the only manager as stale, that manager would exit
        # and advise moving aside the cluster's only store.
        if joins_single_manager and peer_reports_data_loss(peer_memory, hello.incarnation, member.reported_state, mine):
            self.ahead.add(sender)
            return
        self.ahead.discard(sender)
        members = member.incarnation_ids_by_node.values()
        member.counter_file.counters.count_handshake(
            hello.incarnation, peer_memory, member.last_log_position, now, members
        )
        if hello.wants_reply or (is_doubted and not peer_memory.is_older):
            member.send_hello(sender, wants_reply=is_doubted and not hello.wants_reply)
        if member.is_stale and not was_older:
            self._report.error("this manager has stale Raft state", known_by=sender, remedy=REMEDY)
            if member.member_ids == {member.me}:
                self._superseded_by = sender
            if member.is_leader:
                member.consensus.adopt_term(sender, member.term + 1)
            self._cut_own_entries()
        if peer_memory.is_older and sender not in self._reported_stale:
            self._report.warning("peer manager has stale Raft state", peer=sender, remedy=REMEDY)
        self._reported_stale = (
            self._reported_stale | {sender} if peer_memory.is_older else self._reported_stale - {sender}
        )

    def _cut_own_entries(self) -> None:
        """Discard the uncommitted entries that this process wrote as the leader.

        A leader that resumes from a memory snapshot of its host writes new entries in its old term. The other members
        may already have different entries with the same term and index, and Raft would wrongly treat them as identical.
        """
        member = self._member
        first, last = member.commit_index + 1, member.log.entries.last_index
        own = (index for index in range(first, last + 1) if member.log.entries.term_at(index) == self.led_in)
        member.log.truncate_from(next(own, last + 1))
        member.consensus.refresh_members()

    def _report_duplicate_member(self, sender: NodeId, now: float) -> None:
        if not self._member.peers.has_duplicate_member(sender, now):
            self._reported_duplicates.discard(sender)
        elif sender not in self._reported_duplicates:
            self._reported_duplicates.add(sender)
            self._report.error("two hosts are running as the same manager", peer=sender, remedy=DUPLICATE_NODE_HINT)

    def should_accept_message(self, sender: NodeId, message: messages.AnyMessage) -> bool:
        """Return whether to accept a message, given that its sender might have stale state.

        From such a sender, election messages are accepted, because ``VoteTally`` checks them separately. Acknowledgments
        are accepted only by a unanimously elected leader, which needs them.
        """
        member = self._member
        if not member.peers.is_suspected_stale(sender) or isinstance(
            message, messages.PreVote | messages.PreVoteRequest | messages.Vote | messages.VoteRequest
        ):
            return True
        return isinstance(message, messages.Ack) and member.elections.is_unanimous(member.me, member.member_ids)

    def record_vote_while_stale(self, term: int) -> None:
        """Record the term of a vote that this member cast while its state was stale."""
        if self._member.is_stale:
            self._voted_in = term

    def can_acknowledge_leader(self, message: messages.Append | messages.SnapshotRequired) -> bool:
        """Return whether this member can acknowledge a leader's message.

        A stale member can do so only if the leader was elected unanimously. In addition, this member must have cast its
        vote after it detected its stale state.
        """
        return not self._member.is_stale or (message.is_unanimous and message.term == self._voted_in)

    @property
    def stale_store_instructions(self) -> str:
        """Recovery instructions for a stale store that dates from when this member was the only manager.

        Empty unless that is the case and another manager has a newer store.
        """
        if self._member.is_stale and self._member.member_ids == {self._member.me}:
            return f"{SINGLE_MANAGER_MESSAGE} {REJOIN_HINT.format(self._superseded_by or 'another manager')}"
        return ""

    def clear_stale_flag_if_caught_up(self) -> None:
        """Clear the stale flag once this member's log has an entry from a unanimously elected leader.

        Such a leader's log contains everything that any member had. The flag is never cleared, even after a restart, if
        this member lists only itself: its election would be unanimous only because its member list is outdated.
        """
        member = self._member
        # Without this check, the member's own vote clears the flag. After a restart, it leads a separate cluster, and
        # the other managers exit when it contacts them.
        if member.member_ids == {member.me}:
            return
        leads_all = member.is_leader and member.elections.is_unanimous(member.me, member.member_ids)
        if member.log.entries.last_term == member.term and (leads_all or self._voted_in == member.term):
            member.counter_file.counters.mark_caught_up(
                {incarnation: peer_memory for _, incarnation, peer_memory in member.peers.list_reported_states()}
            )
            self._report.info("this manager has caught up", term=member.term)
