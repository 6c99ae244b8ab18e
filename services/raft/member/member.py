"""One Raft member, which combines pysyncobj, the log, and the state machine. It uses no sockets and no event loop.

A turn is one iteration of the member's loop. The process calls ``turn`` on a timer, and whenever a message arrives that
needs a prompt response. A turn does the following, in order:

- It processes received messages, and syncs and acknowledges their entries.
- It appends proposed transactions and sends them to the followers.
- It applies committed entries, which are always already synced, and replies to clients.
- It syncs the remaining log records.

Tests and the simulator drive a member in the same way, with their own clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log as Report
from swarmbus.raft.core import messages
from swarmbus.raft.core.commands import decode_membership_change, decode_transactions
from swarmbus.raft.core.members import MemberRecord, MembershipChangeKind
from swarmbus.raft.core.messages import AnyMessage
from swarmbus.raft.core.schema_compatibility import SchemaCompatibility
from swarmbus.raft.core.snapshot import Head, SnapshotAssembler
from swarmbus.raft.core.stale_state_detection import HANDSHAKE_INTERVAL_S
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.member.context import MemberContext, Post
from swarmbus.raft.member.handshake_counters import CounterFile
from swarmbus.raft.member.log import Log
from swarmbus.raft.member.proposing import ProposalHandler
from swarmbus.raft.member.pysyncobj_adapter import RaftTimeouts
from swarmbus.raft.member.reading import LinearizableReadHandler, ReadMessage
from swarmbus.raft.member.receiving import IncomingMessageHandler
from swarmbus.raft.member.stale_state_recovery import StaleStateRecovery

APPLIED_ENTRIES_MAX = 200
APPLIED_BYTES_MAX = 1 << 20
"""The limits on the entries that one loop iteration applies, about ten milliseconds of work.

The last entry can exceed the byte limit.
"""
CAUGHT_UP_ENTRIES = 64

REJOIN_HINT = (
    "Install the version that they run, stop this node, move its raft directory aside, and start it again: it "
    "rejoins and downloads the state from them"
)


class Member(MemberContext):
    """A Raft member. Its components ``proposing``, ``reading``, ``stale_recovery``, and ``receiving`` refer back to it."""

    def __init__(
        self,
        *,
        record: MemberRecord,
        run: str,
        counter_file: CounterFile,
        log: Log,
        machine: ReplicatedStateMachine,
        timing: RaftTimeouts,
        clock: Clock,
        post: Post,
    ) -> None:
        self.observers: dict[NodeId, MemberRecord] = {}
        """Joining nodes that receive the log but can't vote."""
        self.installed_index = 0
        """Index of the last snapshot that came from a leader."""
        self.versions = SchemaCompatibility()
        super().__init__(
            record=record,
            run=run,
            counter_file=counter_file,
            log=log,
            machine=machine,
            timing=timing,
            clock=clock,
            post=post,
            owner=self,
        )
        self.reading = LinearizableReadHandler(self)
        self.proposing = ProposalHandler(self, self.versions)
        self.stale_recovery = StaleStateRecovery(self)
        self.receiving = IncomingMessageHandler(self, self.reading, self.stale_recovery, self.observers)
        self._report = Report("member")
        self._inbox: list[tuple[NodeId, AnyMessage]] = []
        self._paused: set[NodeId] = set()
        """The peers that need a snapshot.

        They are reported to pysyncobj as disconnected until the next turn (hazard H13).
        """
        self._lag_notified_at: dict[NodeId, float] = {}
        self._greeted_with = (0, 0)
        """The applied index and state version in the last round of hello messages."""
        self._greeted_all_at = float("-inf")
        self._known_leader: NodeId | None = None
        self._led = False

    @property
    def role(self) -> tuple[object, ...]:
        """The values that determine this member's role, in a form that is cheap to compare."""
        return self._led, self._known_leader, self.consensus.raftCurrentTerm, self.ready, self.log.membership.latest

    @property
    def is_caught_up(self) -> bool:
        """Whether this member has applied everything that a leader reported as committed."""
        return self.catch_up_state.is_complete

    @property
    def may_be_read(self) -> bool:
        """Whether the state can be served: it is current, or it is the best available because no leader is reachable."""
        if self.removal is not None:
            return False
        has_all = self.machine.state.version > 0 and self.machine.applied_index >= self.commit_index
        return self.is_caught_up or (has_all and self.catch_up_state.is_leaderless(self.clock.monotonic()))

    @property
    def has_pending_work(self) -> bool:
        """Whether there is enough pending work to run the next turn without waiting for the timer."""
        alone = self.is_leader and len(self.member_ids) == 1 and self.commit_index < self.log.entries.last_index
        behind = self.machine.applied_index < int(self.consensus.raftLastApplied)
        return alone or behind or self.proposing.can_append

    @property
    def next_deadline(self) -> float:
        """The time at which the next turn has work to do, unless a message arrives first. An earlier turn would change
        nothing.

        While any operation is in progress, this is 0, so that every timer tick runs a turn.
        """
        in_progress = (
            self.has_pending_work
            or self.observers
            or self.proposing.is_transferring_leadership
            or self.reading.has_pending_reads
            or self.counter_file.counters.must_be_written
        )
        if self.removal is not None:
            return float("inf")
        return 0.0 if in_progress else self.consensus.next_deadline

    # -- one iteration of the member's loop

    def receive(self, sender: NodeId, data: bytes) -> bool:
        """Accept a message from an authenticated peer, and return whether the caller must run ``turn``.

        A malformed message is logged and dropped. A message that changes no durable state and unblocks nothing is
        handled immediately, unless other messages are already queued.
        """
        try:
            message = messages.decode(data)
        except msgspec.MsgspecError as error:
            self._report.warning("failed to decode raft message", peer=sender, reason=str(error))
            return False
        if isinstance(message, ReadMessage) or not (self._inbox or self._needs_immediate_processing(message)):
            self.receiving.receive(sender, message, self.clock.monotonic())
            return self.consensus.must_send_commit_index
        self._inbox.append((sender, message))
        return True

    def _needs_immediate_processing(self, message: AnyMessage) -> bool:
        if isinstance(message, messages.Ack) and message.success and message.term == self.term:
            return message.next_index > self.commit_index + 1
        return not isinstance(message, messages.Hello)

    def turn(self) -> None:
        """Do all pending work. Raises OSError if a disk write fails, and the member must then exit."""
        now = self.clock.monotonic()
        for peer in sorted(self._paused):
            if self.is_connected_to(peer):
                self.consensus.on_peer_connected(peer)
        self._paused.clear()
        inbox, self._inbox = self._inbox, []
        for sender, message in inbox:
            self.receiving.receive(sender, message, now)
        self._sync_and_flush_outbox()  # Sync received entries first, because the leader is waiting for their acknowledgment.
        self.proposing.turn(now)
        self.consensus.doTick(0)
        self.elections.transfer = False
        self._apply_committed_entries()  # Apply before the next sync, so that replies to clients don't wait for other clients' writes.
        self._sync_and_flush_outbox()
        self.reading.turn(now)
        self._update_role_and_catch_up()

    def _sync_and_flush_outbox(self) -> None:
        self.log.sync()
        if self.is_stale:
            self.stale_recovery.clear_stale_flag_if_caught_up()
        if self.counter_file.counters.must_be_written:
            self._sync_handshake_counters()
        self.outbox.flush()

    def _sync_handshake_counters(self) -> None:
        """Sync the handshake counters, and send them to the peers that don't have them."""
        self.counter_file.sync()
        for peer, incarnation, reported in self.peers.list_reported_states():
            if self.is_connected_to(peer) and self.counter_file.counters.has_update_for_peer(incarnation, reported):
                self.send_hello(peer)

    def _apply_committed_entries(self) -> None:
        """Apply a limited batch of committed entries, so that a long log doesn't delay messages."""
        self.versions.update_members(self.log.membership.latest)
        first, size = self.machine.applied_index + 1, 0
        committed = int(self.consensus.raftLastApplied)
        for entry in self.log.entries.get_range(first, min(committed, first + APPLIED_ENTRIES_MAX - 1)):
            if size >= APPLIED_BYTES_MAX:
                return
            size += len(entry.command)
            if self.versions.is_local_schema_outdated:
                for transaction in decode_transactions(entry):
                    self.versions.check_changes_storable(f"entry {entry.index} of the Raft log", transaction.ops)
            outcomes = self.machine.apply(entry)
            self.agreement.record_local_version(entry.index, self.machine.state.version)
            self.proposing.deliver_outcomes(outcomes)
            change = decode_membership_change(entry)
            if change is not None:
                self.proposing.on_membership_change_applied(change)
                if change.kind is MembershipChangeKind.REMOVE and self.is_leader:
                    self.receiving.on_unknown_peer(change.member.node_id, "it was removed")

    def _update_role_and_catch_up(self) -> None:
        if not self.is_caught_up and not self.is_stale:
            if self.ready:
                self.catch_up_state.record_leader_commit_index(self.term, self.commit_index, self.clock.monotonic())
            applied = self.machine.applied_index
            self.catch_up_state.record_applied_entry(self.log.entries.term_at(applied), applied)
        if self._led and not self.is_leader:
            self._report.info("lost leadership", term=self.term)
            self.proposing.on_leadership_lost()
            for node_id in list(self.observers):
                self.drop_observer(node_id)
        if self.is_leader and not self._led:
            self.stale_recovery.led_in = self.term
            self._report.info("became leader", term=self.term)
        self._led = self.is_leader
        if self.consensus.leader != self._known_leader:
            self._known_leader = self.consensus.leader
            self.had_leader = self.had_leader or self._known_leader is not None
            self.reading.on_leader_lost()
            self._report.info("leader changed", leader=self._known_leader, term=self.term)

    # -- connections to peers

    def on_peer_connected(self, peer: NodeId) -> None:
        self._linked_at[peer] = self.clock.monotonic()
        self.outbox.reset_inflight(peer)
        self.consensus.send_heartbeat_soon()
        self.send_introduction(peer)
        if peer in self.observers or peer in self.member_ids:
            self.consensus.on_peer_connected(peer)

    def on_peer_disconnected(self, peer: NodeId) -> None:
        self._linked_at.pop(peer, None)
        self.counter_file.counters.record_disconnect(self.peers.incarnation(peer))
        self.outbox.reset_inflight(peer)
        self.consensus.on_peer_disconnected(peer)
        if peer == self._known_leader:
            self.reading.on_leader_lost()
            self._on_leader_disconnected()
        self._adjust_timeouts()

    def find_unresponsive_peers(self) -> list[NodeId]:
        """Return the peers that appear connected but haven't sent a message within the timeout."""
        if self.removal is not None:  # It ignores all messages.
            return []
        now = self.clock.monotonic()
        return [
            peer
            for peer, since in sorted(self._linked_at.items())
            if now - max(since, self.peers.last_contact_at(peer)) > self.timing.silent_after_s
        ]

    def send_introduction(self, peer: NodeId) -> None:
        self.send_hello(peer)
        self.send_now(peer, messages.Introduction(self.record))

    def keep_in_touch(self, peers: Iterable[NodeId]) -> None:
        """Send a Hello to each peer that hasn't been sent any message recently, so that a lack of messages indicates a
        failure.

        Every peer gets a Hello if this member's applied state has changed or a handshake is due. Followers always send
        each other a Hello, because the gap after a skipped one can exceed the timeout when no other messages follow.
        """
        reached, now = (self.machine.applied_index, self.machine.state.version), self.clock.monotonic()
        has_update = reached != self._greeted_with or now - self._greeted_all_at >= HANDSHAKE_INTERVAL_S
        for peer in peers:
            if has_update or peer not in self._addressed or self.leader not in {self.me, peer}:
                self.send_hello(peer)
        if has_update:
            self._greeted_with, self._greeted_all_at = reached, now
        self._addressed.clear()

    def check_state_divergence(self) -> None:
        """Raise DataLoss, which stops this member, if its state has diverged from the others."""
        objection = self.agreement.describe_divergence(self.me, self.leader, self.member_ids)
        if objection:
            raise DataLoss(f"this manager's state differs from that of the other managers: {objection}. {REJOIN_HINT}")
        if self.stale_recovery.stale_store_instructions:
            raise DataLoss(self.stale_recovery.stale_store_instructions)

    # -- joining nodes and snapshots

    def add_observer(self, record: MemberRecord) -> None:
        """Replicate the log to a joining node that can't vote yet."""
        if self.is_leader and record.node_id not in self.member_ids:
            self.observers[record.node_id] = record
            self.consensus.add_observer(record.node_id)

    def drop_observer(self, node_id: NodeId) -> None:
        if self.observers.pop(node_id, None) is not None:
            self.consensus.drop_observer(node_id)

    def get_replication_lag(self, node_id: NodeId) -> int:
        """Return the number of committed entries that a peer lacks."""
        return max(0, self.commit_index - self.consensus.match_index(node_id))

    def has_caught_up(self, node_id: NodeId, index: int) -> bool:
        """Return whether a peer's log has reached ``index`` and is close enough to the leader's to catch up quickly."""
        return self.consensus.match_index(node_id) >= index and self.get_replication_lag(node_id) <= CAUGHT_UP_ENTRIES

    def build_snapshot_header(self) -> Head:
        index = self.machine.applied_index
        term = self.log.entries.term_at(index)
        assert term is not None
        return Head(index, term, self.machine.state.version, self.log.membership.get_configuration_at(index))

    def install(self, assembly: SnapshotAssembler) -> bool:
        """Install a snapshot's state.

        Return False, and do nothing, if the log already covers the snapshot (hazard H11).
        """
        head = assembly.head
        assert head is not None
        covered = self.log.entries.term_at(head.index) == head.term
        if covered or head.index <= max(self.commit_index, self.machine.applied_index):
            return False
        self.installed_index = head.index
        self.log.reset_to_snapshot(head.index, head.term, head.configuration)
        self.machine.reset_to_snapshot(head.index, assembly.state, assembly.audit)
        self.consensus.reset_to_snapshot(head.index)
        self.consensus.refresh_members()
        return True

    # -- callbacks from pysyncobj (``pysyncobj_adapter.Owner``)

    def may_campaign(self) -> bool:
        """Return whether pysyncobj may start an election, which requires a quorum of pre-votes.

        Request them if necessary.
        """
        now = self.clock.monotonic()
        waits = self.elections.is_deferring_to_candidate(now) or self.elections.has_recent_leader(now)
        is_held = (now < self.campaign_held_until or self.removal_checks > 0) and not self.had_leader
        if not self.is_member or is_held or (waits and not self.elections.transfer):
            return False
        if self.elections.transfer or self.elections.won_pre_vote(
            self.me, self.reported_state, self.incarnation_ids_by_node
        ):
            self.elections.start_election()
            return True
        request = self.elections.start_pre_vote(now, self.voter_state)
        if request is not None:
            for peer in self.other_member_ids:
                self.outbox.hold_until_log_synced(peer, request)
        return False

    def now(self) -> float:
        return self.clock.monotonic()

    def send(self, node_id: NodeId, message: dict[str, Any]) -> bool:
        match message["type"]:
            case "append_entries" if "prevLogIdx" in message:
                return self._send_append(node_id, message)
            case "append_entries":
                return self._send_snapshot_required(node_id, message["term"])
            case "next_node_idx":
                self.outbox.hold_until_log_synced(node_id, self.receiving.build_ack(message))
            case "request_vote":
                last_index, last_term = message["last_log_index"], message["last_log_term"]
                transfer = self.elections.transfer
                request = messages.VoteRequest(message["term"], last_index, last_term, transfer, weighs=True)
                self.outbox.hold_until_log_synced(node_id, request)
            case "response_vote":
                self.stale_recovery.record_vote_while_stale(message["term"])
                self.outbox.hold_until_log_synced(node_id, messages.Vote(message["term"], self.reported_state))
            case other:
                raise AssertionError(f"pysyncobj sent an unexpected message: {other}")
        return True

    def _send_append(self, peer: NodeId, message: dict[str, Any]) -> bool:
        assert "transmission" not in message, "an entry larger than a message"
        append = messages.Append(
            message["term"],
            message["commit_index"],
            message["prevLogIdx"],
            message["prevLogTerm"],
            message["entries"],
            rest_ms=round(self.consensus.rest_s * 1000),
            is_unanimous=self.elections.is_unanimous(self.me, self.member_ids),
        )
        return self.outbox.send_append(peer, append, self.clock.monotonic())

    def _send_snapshot_required(self, peer: NodeId, term: int) -> bool:
        """Notify a peer that it must fetch the snapshot.

        The peer is reported to pysyncobj as disconnected until the next turn (hazard H13).
        """
        now = self.clock.monotonic()
        self._paused.add(peer)
        self.consensus.on_peer_disconnected(peer)
        self.outbox.reset_inflight(peer)
        if now - self._lag_notified_at.get(peer, float("-inf")) < self.timing.heartbeat_s * 0.9:
            return True
        self._lag_notified_at[peer] = now
        is_everybodys = self.elections.is_unanimous(self.me, self.member_ids)
        return self.send_now(peer, messages.SnapshotRequired(term, self.log.entries.first_index, is_everybodys))
