"""Tracks the other Raft members: when each last made contact, and the IDs of its current process and log directory."""

from __future__ import annotations

from msgspec import Struct

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import Reachability
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.messages import Hello
from swarmbus.raft.core.stale_state_detection import ReportedState

RUNS_MAX = 8
"""The maximum number of recent processes that are recorded for each member. Each restart adds one."""
DUPLICATE_TIMEOUT_S = 60.0
"""After two hosts are detected running as the same member, this is how long the older process must be inactive before
the condition clears.
"""
DELAY_MAX_S = 30.0
"""The longest time by which a network partition can delay the messages of a process that has since exited.

A longer delay isn't possible, because an inactive link is closed before then. A message that appears to be older
therefore comes from a live process on a host that was paused.
"""


class _PeerProcess(Struct):
    """One process of a member."""

    first_at: float
    """The time of the first message from this process."""
    lag: float
    """The smallest observed offset between the process's reported clock and the local clock."""

    def estimate_hello_send_time(self, hello: Hello, now: float) -> float:
        """Return the time at which a Hello was sent, on the local clock.

        If the Hello has no timestamp, return ``now``.
        """
        if not hello.sent_at:
            return now
        lag = now - hello.sent_at
        self.lag = min(lag, self.lag)
        return now if lag - self.lag > DELAY_MAX_S else hello.sent_at + self.lag


class _PeerState(Struct):
    last_contact_at: float
    incarnation: str = ""
    run: str = ""
    runs: dict[str, _PeerProcess] = {}
    duplicate_at: float = float("-inf")
    """The time of the last message from a process that kept running after a newer process started as the same member."""
    memory: ReportedState | None = None
    is_doubted: bool = False
    """Whether this member's record of the peer is newer than the peer's own report, which suggests that the peer has
    stale state.
    """


class PeerTracker:
    def __init__(self, *, silent_after_s: float) -> None:
        self._silent_after_s = silent_after_s
        self._peers: dict[NodeId, _PeerState] = {}

    def record_contact(self, node_id: NodeId, now: float) -> None:
        peer = self._peers.get(node_id)
        if peer is None:
            self._peers[node_id] = _PeerState(last_contact_at=now)
        else:
            peer.last_contact_at = now

    def last_contact_at(self, node_id: NodeId) -> float:
        peer = self._peers.get(node_id)
        return float("-inf") if peer is None else peer.last_contact_at

    def incarnation(self, node_id: NodeId) -> str:
        """Return the ID of a peer's log directory, or an empty string if the peer hasn't reported it yet."""
        peer = self._peers.get(node_id)
        return "" if peer is None else peer.incarnation

    def record_hello(self, node_id: NodeId, hello: Hello, now: float) -> bool:
        """Record a Hello, and return whether it comes from a different process or log directory than the previous one."""
        self.record_contact(node_id, now)
        peer = self._peers[node_id]
        fresh = (peer.incarnation, peer.run) != (hello.incarnation, hello.run)
        run = peer.runs.setdefault(hello.run, _PeerProcess(now, now - hello.sent_at))
        # Use the send time, because a partition can deliver an exited process's messages after those of its
        # replacement. By arrival time, one manager looks like two hosts and can't rejoin for a minute.
        sent_at = run.estimate_hello_send_time(hello, now)
        if any(run.first_at < other.first_at < sent_at for other in peer.runs.values()):
            peer.duplicate_at = now
        if len(peer.runs) > RUNS_MAX:
            del peer.runs[min(peer.runs, key=lambda each: peer.runs[each].first_at)]
        peer.incarnation, peer.run = hello.incarnation, hello.run
        peer.memory = hello.memory
        return fresh

    def has_duplicate_member(self, node_id: NodeId, now: float) -> bool:
        """Return whether two hosts are running as the same member.

        Two live processes imply two hosts, because on one host the old process exits before a new one replaces it.
        """
        peer = self._peers.get(node_id)
        return peer is not None and now - peer.duplicate_at < DUPLICATE_TIMEOUT_S

    def list_reported_states(self) -> list[tuple[NodeId, str, ReportedState]]:
        """Return the node ID, log directory ID, and latest ``ReportedState`` of each peer that has sent one."""
        known = sorted(self._peers.items())
        return [(node_id, peer.incarnation, peer.memory) for node_id, peer in known if peer.memory is not None]

    def set_suspected_stale(self, node_id: NodeId, *, is_doubted: bool) -> None:
        self._peers[node_id].is_doubted = is_doubted

    def is_suspected_stale(self, node_id: NodeId) -> bool:
        peer = self._peers.get(node_id)
        return peer is not None and peer.is_doubted

    def has_stale_state(self, node_id: NodeId) -> bool:
        """Return whether a peer reports that it has stale state."""
        peer = self._peers.get(node_id)
        return peer is not None and peer.memory is not None and peer.memory.is_older

    def reachability(self, node_id: NodeId, now: float) -> Reachability:
        peer = self._peers.get(node_id)
        if peer is None:
            return Reachability.UNKNOWN
        return Reachability.REACHABLE if now - peer.last_contact_at < self._silent_after_s else Reachability.UNREACHABLE

    def is_recorded_member(self, node_id: NodeId, configuration: MembershipConfiguration) -> bool:
        """Return whether a sender matches its membership record, in both its node ID and its log directory ID."""
        record = configuration.members.get(node_id)
        if record is None:
            return False
        peer = self._peers.get(node_id)
        return peer is None or not peer.incarnation or peer.incarnation == record.incarnation
