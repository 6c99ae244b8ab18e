"""The state that the components of one Raft member share, and common queries on that state."""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.kit.errors import Details, Unavailable
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Reachability
from swarmbus.kit.runtime.clock import Clock
from swarmbus.raft.core import messages
from swarmbus.raft.core.adaptive_timeout import AdaptiveTimeout
from swarmbus.raft.core.catch_up import CatchUpTracker
from swarmbus.raft.core.divergence_check import DivergenceCheck
from swarmbus.raft.core.elections import ElectionTracker, VoterState
from swarmbus.raft.core.members import MemberRecord
from swarmbus.raft.core.messages import AnyMessage
from swarmbus.raft.core.outbox import Outbox
from swarmbus.raft.core.peers import PeerTracker
from swarmbus.raft.core.removal import Removal
from swarmbus.raft.core.stale_state_detection import LogPosition, ReportedState
from swarmbus.raft.core.state_machine import ReplicatedStateMachine
from swarmbus.raft.member.handshake_counters import CounterFile
from swarmbus.raft.member.log import Log
from swarmbus.raft.member.pysyncobj_adapter import Consensus, ConsensusCallbacks, RaftTimeouts

DISCONNECT_ELAPSED_FRACTION = 0.5
"""When the connection to the leader closes, this fraction of the minimum election timeout is treated as already
elapsed.

This starts the election sooner. A live leader isn't replaced, because reconnecting takes less than the rest of the
timeout, and the leader sends a message as soon as it reconnects.
"""

Post = Callable[[NodeId, bytes], bool]
"""Sends bytes to a peer. Returns False if the connection didn't accept them."""


class MemberContext:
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
        owner: ConsensusCallbacks,
    ) -> None:
        self.record = record
        self.me = record.node_id
        self.counter_file = counter_file
        self._run = run
        self.log = log
        self.machine = machine
        self.timing = timing
        self.clock = clock
        self.peers = PeerTracker(silent_after_s=timing.silent_after_s)
        self.elections = ElectionTracker(shortest_timeout_s=timing.election_timeout_min_s)
        self._adaptive_timeout = AdaptiveTimeout(timing.election_timeout_min_s)
        self._base_timing = timing
        self._factor = 1.0
        """The current multiplier for timeouts."""
        self._linked_at: dict[NodeId, float] = {}
        """Connected peers, with the time at which each connected."""
        self._addressed: set[NodeId] = set()
        """Peers that were sent a message since the last round of hello messages."""
        self.agreement = DivergenceCheck()
        self.catch_up_state = CatchUpTracker(clock.monotonic())
        self.outbox = Outbox(log.entries, self.send_now, heartbeat_s=timing.heartbeat_s)
        self.expelled = False
        """Whether a peer reported this member's removal without evidence. The next message from a leader clears it."""
        self.removal: Removal | None = None
        """This member's proven removal, whose entry may never reach its own log.

        A removed member sends and receives no Raft messages, and doesn't serve its store.
        """
        self.campaign_held_until = 0.0
        """The earliest time for this member's first election, so that it can first detect its removal."""
        self.removal_checks = 0
        """The number of proofs of this member's removal that are being checked. They also delay its first election."""
        self.had_leader = False
        """Whether this process has led or followed a leader."""
        self._post = post
        self.consensus = Consensus(me=self.me, members=log.membership.ids, log=log, timing=timing, owner=owner)
        if machine.applied_index:
            self.consensus.reset_to_snapshot(machine.applied_index)
        else:
            machine.applied_index = log.entries.first_index
        log.sync()

    def change_incarnation(self, record: MemberRecord) -> None:
        """Switch to a membership record with a new incarnation ID, so that peers treat this as a new member.

        The log is kept.
        """
        assert self.removal is not Removal.SUPERSEDED, "a superseded log never rejoins"
        self.record = record
        self.removal = None
        self.counter_file.reset_for_new_incarnation(record.incarnation)

    def stop_participating(self, removal: Removal) -> None:
        """Stop voting, campaigning, and leading."""
        self.removal = removal
        if self.is_leader:
            self.consensus.adopt_term(self.me, self.term + 1)

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader."""
        return self.consensus.is_leader

    @property
    def leader(self) -> NodeId | None:
        """The known leader, or None if it hasn't sent a message for twice the maximum election timeout."""
        if self.is_leader:
            return self.me
        if self.removal is not None:
            return None
        silent_s = self.clock.monotonic() - self.elections.leader_contact_at
        return self.consensus.leader if silent_s < 2 * self.timing.election_timeout_max_s else None

    @property
    def member_ids(self) -> frozenset[NodeId]:
        """The members' IDs, including this node's if it is a member."""
        return self.log.membership.ids

    @property
    def other_member_ids(self) -> list[NodeId]:
        return sorted(self.member_ids - {self.me})

    @property
    def other_members(self) -> list[MemberRecord]:
        return [self.log.membership.latest.members[node_id] for node_id in self.other_member_ids]

    @property
    def is_member(self) -> bool:
        """Whether this node is a voting member under its current incarnation (log directory ID)."""
        mine = self.log.membership.latest.members.get(self.me)
        return self.removal is None and mine is not None and mine.incarnation == self.record.incarnation

    @property
    def incarnation_ids_by_node(self) -> dict[NodeId, str]:
        """The incarnation (log directory ID) of each member, by node ID."""
        return {node_id: record.incarnation for node_id, record in self.log.membership.latest.members.items()}

    @property
    def is_stale(self) -> bool:
        """Whether this member is stale: it has lost data that it acknowledged."""
        return self.counter_file.counters.is_older

    @property
    def reported_state(self) -> ReportedState:
        """The handshake counters and log positions that this member reports to its peers, for stale state detection."""
        entries, applied = self.log.entries, self.machine.applied_index
        return self.counter_file.counters.memory(self.last_log_position, (entries.term_at(applied) or 0, applied))

    @property
    def last_log_position(self) -> LogPosition:
        return self.log.entries.last_term, self.log.entries.last_index

    @property
    def term(self) -> int:
        return int(self.consensus.raftCurrentTerm)

    @property
    def commit_index(self) -> int:
        return int(self.consensus.raftCommitIndex)

    @property
    def ready(self) -> bool:
        """Whether this member is the leader, has committed an entry in its term, and has applied all committed entries."""
        if not self.is_leader:
            return False
        committed = self.commit_index
        return self.machine.applied_index == committed and self.log.entries.term_at(committed) == self.term

    @property
    def state_name(self) -> str:
        """The member's status: ``follower``, ``candidate``, ``leader``, ``joining``, ``older`` (stale), or ``removed``."""
        if self.is_leader:
            return "leader"
        gone = self.log.membership.latest.removed.get(self.me)
        if self.removal or self.expelled or (gone is not None and gone.incarnation == self.record.incarnation):
            return "removed"
        if not self.is_member:
            return "joining"
        if self.is_stale:
            return "older"
        return "follower" if self.consensus.leader is not None else "candidate"

    @property
    def voter_state(self) -> VoterState:
        entries = self.log.entries
        return VoterState(
            term=self.term, last_index=entries.last_index, last_term=entries.last_term, leads=self.is_leader
        )

    def record_scheduling_delay(self, delay_s: float) -> None:
        """Record a scheduling delay of this process, or a gap between messages from a live leader."""
        self._adaptive_timeout.record_scheduling_delay(delay_s, self.clock.monotonic())
        self._adjust_timeouts()

    def _on_leader_disconnected(self) -> None:
        """Shorten the election timer. The connection to the leader closed, so its process has probably exited."""
        silent_s = self._base_timing.election_timeout_min_s * DISCONNECT_ELAPSED_FRACTION
        too_late_s = self.elections.leader_contact_at - (self.clock.monotonic() - silent_s)
        if too_late_s > 0:
            self.elections.leader_contact_at -= too_late_s
            self.consensus.postpone_election(-too_late_s)

    def _adjust_timeouts(self) -> None:
        """Apply the load-based timeout multiplier, but only while this member is the leader or is connected to the
        leader.

        Longer timeouts don't delay the detection of a crashed leader, because its connection closes immediately.
        """
        leader = self.consensus.leader
        factor = (
            self._adaptive_timeout.factor if leader == self.me or (leader and self.is_connected_to(leader)) else 1.0
        )
        if factor != self._factor:
            self.timing = self._base_timing.with_scaled_timeouts(factor)
            self.elections.shortest_timeout_s = self.timing.election_timeout_min_s
            self.consensus.update_timing(
                self.timing, since=self.elections.leader_contact_at, change=factor / self._factor
            )
            self._factor = factor

    def is_connected_to(self, node_id: NodeId) -> bool:
        return node_id in self._linked_at

    def is_reachable(self, node_id: NodeId) -> bool:
        """Return whether a member is responding. Always true for this member."""
        now = self.clock.monotonic()
        return node_id == self.me or self.peers.reachability(node_id, now) is Reachability.REACHABLE

    def get_reachability(self, node_id: NodeId) -> Reachability:
        """Return the status to report for a member. One with a wrong address can send messages, but receives none."""
        found = self.peers.reachability(node_id, self.clock.monotonic())
        if found is Reachability.REACHABLE and not self.is_connected_to(node_id):
            return Reachability.UNREACHABLE
        return Reachability.REACHABLE if node_id == self.me else found

    def counts_toward_quorum(self, node_id: NodeId) -> bool:
        """Return whether a member is responding and can acknowledge entries, which requires a current and intact log."""
        # A member that lost its log still responds, but acknowledges nothing. If it counted, removing another manager
        # could leave the cluster without a quorum.
        is_same = self.peers.is_recorded_member(node_id, self.log.membership.latest)
        is_whole = not (self.peers.has_stale_state(node_id) or self.peers.is_suspected_stale(node_id))
        return is_same and is_whole and self.is_reachable(node_id)

    def send_now(self, peer: NodeId, message: AnyMessage) -> bool:
        """Send a message immediately. The message must not depend on state that isn't synced to disk yet."""
        is_taken = self.removal is None and self._post(peer, messages.encode(message))
        if is_taken:
            self._addressed.add(peer)
        return is_taken

    def send_hello(self, peer: NodeId, *, wants_reply: bool = False) -> None:
        """Send a hello message with this member's identity, progress, and handshake counters."""
        applied, version = self.machine.applied_index, self.machine.state.version
        hello = messages.Hello(
            self.record.incarnation,
            self._run,
            applied,
            version,
            supports_idle=True,
            memory=self.reported_state,
            wants_reply=wants_reply,
            is_member=self.is_member,
            sent_at=self.clock.monotonic(),
            forced_count=self.log.membership.latest.forced_count,
        )
        self.send_now(peer, hello)

    def make_not_leader_error(self, *, maybe_executed: bool = False) -> Unavailable:
        """Return an error that redirects the caller to the leader."""
        leader = self.leader if not self.is_leader else None
        record = self.log.membership.latest.members.get(leader) if leader else None
        message = (
            f"this manager is not the leader; the leader is {leader}" if leader else "there is no leader at the moment"
        )
        addr = record.remote_addr if record is not None else ""
        return Unavailable(message, Details(leader=leader or "", leader_addr=addr, maybe_executed=maybe_executed))
