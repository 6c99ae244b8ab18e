"""Adapts the pysyncobj Raft library to swarmbus. No other module uses the library.

swarmbus uses only the library's elections, log replication, and commit logic. It provides its own storage (``_Journal``
wraps the log), networking (``_Transport`` passes messages to the member), apply loop, snapshots, command queue,
membership, and decision to start an election.

pysyncobj has no hooks for some of these, so this module depends on the private names of one exact version.
``check_pysyncobj_version`` rejects any other version, and detects missing names.

The library never gets to use pickle: no command type that it unpickles enters the log, and its own snapshots and
membership changes are disabled.
"""

from __future__ import annotations

import _socket
import socket
from collections.abc import Callable, Iterable
from functools import lru_cache
from math import inf
from typing import Any, Protocol
from zlib import crc32

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.journal import Journal
from pysyncobj.node import Node as LibraryNode
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.core.members import quorum_size
from swarmbus.raft.member.log import Log

# Restore inet_ntop, because importing pysyncobj replaces it with a version that works only on Windows.
socket.inet_ntop = _socket.inet_ntop
# Make pysyncobj use the swarmbus clock, because its own clock can differ from it by seconds.
pysyncobj.syncobj.monotonicTime = SystemClock().monotonic

PINNED = "0.3.17"
MESSAGE_BYTES = 2 << 20
"""The size limit of one append message. The message's last entry can exceed it.

The limit is larger than any command, so the library never splits a command across messages.
"""
COMMIT_SEND_DELAY_S = 0.005
"""How long the leader waits for new entries to send along with a new commit index.

If there are none, the first tick after this delay sends the commit index alone.
"""
ROUNDING_MARGIN_S = 1e-6
"""Margin that is subtracted from a deadline so that rounding can't make it late."""
NODES_MAX = 1024
METHODS = (
    "_SyncObj__connectedToAnyone",
    "_SyncObj__doApplyCommand",
    "_SyncObj__doChangeCluster",
    "_SyncObj__sendAppendEntries",
    "_checkCommandsToApply",
    "_getLeader",
    "_isLeader",
    "_onTick",
)
CALLBACKS = (
    "_onMessageReceived",
    "_onNodeConnected",
    "_onNodeDisconnected",
    "_onReadonlyNodeConnected",
    "_onReadonlyNodeDisconnected",
)
ATTRIBUTES = (
    "_SyncObj__raftLog",
    "_SyncObj__serializer",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__lastResponseTime",
    "_SyncObj__otherNodes",
    "_SyncObj__connectedNodes",
    "_SyncObj__readonlyNodes",
    "_poller",
)
GREETING_S = 1.0
SILENT_GREETINGS = 2.5
IDLE_HEARTBEAT_FACTOR = 8
"""An idle leader's heartbeat interval is this many times the normal interval."""


class RaftTimeouts(FrozenStruct):
    """The library's timeouts and the intervals that are derived from them, in seconds."""

    election_timeout_min_s: float
    election_timeout_max_s: float
    heartbeat_s: float
    quorum_timeout_s: float

    def with_scaled_timeouts(self, factor: float) -> RaftTimeouts:
        """Return a copy whose election and quorum timeouts are extended by a factor."""
        longest_s = self.election_timeout_max_s * factor
        return RaftTimeouts(
            election_timeout_min_s=self.election_timeout_min_s * factor,
            election_timeout_max_s=longest_s,
            heartbeat_s=self.heartbeat_s,
            quorum_timeout_s=max(self.quorum_timeout_s, longest_s),
        )

    @property
    def idle_heartbeat_interval_s(self) -> float:
        return self.heartbeat_s * IDLE_HEARTBEAT_FACTOR

    @property
    def hello_interval_s(self) -> float:
        """The interval at which idle members exchange hello messages to verify their links."""
        return max(GREETING_S, self.heartbeat_s)

    @property
    def silent_after_s(self) -> float:
        """After this long without a message, a member counts as unreachable and its link is reconnected."""
        return self.hello_interval_s * SILENT_GREETINGS


class ConsensusCallbacks(Protocol):
    """The callbacks that the library needs from the member that owns it."""

    def may_campaign(self) -> bool:
        """Return whether an election can start. Called whenever the election timer expires."""

    def send(self, node_id: NodeId, message: dict[str, Any]) -> bool:
        """Send a message to a peer."""

    def is_connected_to(self, node_id: NodeId) -> bool:
        """Return whether the link to a peer is up."""

    def now(self) -> float:
        """Return monotonic seconds."""


class Node(LibraryNode):  # type: ignore[misc]
    """pysyncobj's representation of a member.

    The hash is deterministic, so that sets of members have the same order in every run.
    """

    def __init__(self, node_id: NodeId) -> None:
        super().__init__(node_id)
        self._hash = crc32(node_id.encode())

    def __hash__(self) -> int:
        return self._hash


@lru_cache(maxsize=NODES_MAX)
def get_library_node(node_id: NodeId) -> Node:
    """Return the cached ``Node`` for a member, because the library looks members up many times in each loop iteration."""
    return Node(node_id)


class PysyncobjVersionError(AssertionError):
    """The installed pysyncobj isn't the version that this adapter was written for."""


def check_pysyncobj_version(version: str = VERSION) -> None:
    """Reject any pysyncobj version except the pinned one, or a pinned one that lacks a required private name."""
    if version != PINNED:
        raise PysyncobjVersionError(f"pysyncobj {version} is installed, but the store requires exactly {PINNED}")
    wanted = ((SyncObj, METHODS), (Transport, CALLBACKS))
    missing = [name for owner, names in wanted for name in names if not callable(getattr(owner, name, None))]
    if missing:
        raise PysyncobjVersionError(
            f"the installed pysyncobj library is missing the required attributes {', '.join(missing)}"
        )


class Consensus(SyncObj):  # type: ignore[misc]  # pysyncobj has no type annotations
    """One member's pysyncobj instance, which runs Raft. Only the loop of the ``Member`` that owns it calls it."""

    _SyncObj__raftElectionDeadline: float

    def __init__(
        self, *, me: NodeId, members: Iterable[NodeId], log: Log, timing: RaftTimeouts, owner: ConsensusCallbacks
    ) -> None:
        check_pysyncobj_version()
        self._log = log
        self._owner = owner
        self._journal = _Journal(log)
        self._no_snapshots = _NullSnapshotSerializer()
        self._commands: list[bytes] = []
        self._counted: frozenset[NodeId] | None = None
        """The members that the library currently counts toward a quorum, as last copied from the log's membership."""
        self._commit_sent = 0
        self._commit_due: float | None = None
        self._base_timing = timing
        self.is_leader = False
        """Whether this member is the leader. The library reports each change, because a turn reads this many times."""
        self.rest_s = 0.0
        """How long the leader stays idle after the message that it is sending. 0 while any work is in progress."""

        def create_transport(_library: SyncObj, self_node: Node, others: Iterable[Node]) -> Transport:
            self.transport = _Transport(self, self_node, others, owner)
            return self.transport

        others = [get_library_node(other) for other in sorted(members) if other != me]
        super().__init__(
            get_library_node(me),
            others,
            _build_pysyncobj_config(timing, self._on_state_changed),
            nodeClass=get_library_node,
            transportClass=create_transport,
        )
        self._check_overrides()
        self._poller = _NullPoller()

    def _on_state_changed(self, _old: int, _new: int) -> None:
        self.is_leader = bool(self._isLeader())

    # -- replacements for the library's components

    @property
    def _SyncObj__raftLog(self) -> _Journal:  # noqa: N802 - pysyncobj requires this attribute name
        return self._journal

    @_SyncObj__raftLog.setter
    def _SyncObj__raftLog(self, _value: object) -> None:  # noqa: N802
        """Ignore the library's own journal."""

    @property
    def _SyncObj__serializer(self) -> _NullSnapshotSerializer:  # noqa: N802
        return self._no_snapshots

    @_SyncObj__serializer.setter
    def _SyncObj__serializer(self, _value: object) -> None:  # noqa: N802
        """Ignore the library's own snapshots."""

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self._owner.may_campaign()

    def _SyncObj__doApplyCommand(self, _command: bytes) -> None:  # noqa: N802
        """Do nothing, because the member applies committed entries itself."""

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Append the queued commands and send them once, with the commit index.

        Without commands, the commit index is sent after a short delay.
        """
        if not self.is_leader:
            return
        commands, self._commands = self._commands, []
        for command in commands:
            self._log.append(Entry(command, self._log.entries.last_index + 1, self.raftCurrentTerm))
        if commands:
            self.refresh_members()
        if commands or self._must_send_commit():
            self._commit_sent = self.raftCommitIndex
            self._commit_due = None
            self._SyncObj__sendAppendEntries()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Send entries, and switch to the idle heartbeat interval if every peer is up to date."""
        self.rest_s = self._base_timing.idle_heartbeat_interval_s if self._is_cluster_idle() else 0.0
        self.conf.appendEntriesPeriod = self.rest_s or self._base_timing.heartbeat_s
        super()._SyncObj__sendAppendEntries()

    def _is_cluster_idle(self) -> bool:
        """Return whether the entire log is committed, and all reachable peers have it."""
        last = self._log.entries.last_index
        return (
            self.raftCommitIndex == last
            and not self.readonlyNodes
            and all(
                self._SyncObj__raftMatchIndex[node] == last
                for node in self._SyncObj__otherNodes & self._SyncObj__connectedNodes
            )
        )

    def _must_send_commit(self) -> bool:
        """Return whether it's time to send the commit index in a message of its own.

        Under load, it's sent with new entries.
        """
        if self.raftCommitIndex == self._commit_sent:
            return False
        now = self._owner.now()
        if self._commit_due is None:
            self._commit_due = now + COMMIT_SEND_DELAY_S
        return now >= self._commit_due

    # -- methods that the member calls

    @property
    def leader(self) -> NodeId | None:
        """The last known leader."""
        node = self._getLeader()
        return None if node is None else NodeId(node.id)

    def enqueue_command(self, command: bytes) -> None:
        """Queue a command for the next tick. It's discarded if this member isn't the leader by then."""
        assert len(command) < MESSAGE_BYTES, f"a command of {len(command)} bytes"
        self._commands.append(command)

    def clear_commands(self) -> None:
        self._commands.clear()

    def receive(self, node_id: NodeId, message: dict[str, Any]) -> None:
        self.transport._onMessageReceived(get_library_node(node_id), message)
        if self.rest_s and message["type"] == "next_node_idx" and self.is_leader:
            # Add the idle heartbeat interval to the follower's last response time. A follower responds only to
            # heartbeats, so pysyncobj would otherwise treat it as unresponsive while the cluster is idle.
            self._SyncObj__lastResponseTime[get_library_node(node_id)] += self.rest_s
        self.refresh_members()

    def adopt_term(self, node_id: NodeId, term: int) -> None:
        """Adopt another member's higher Raft term.

        The library does this only for a vote request, so this simulates one.
        """
        self.receive(node_id, {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1})

    def refresh_members(self) -> None:
        """Synchronize the library's members with the log's current membership."""
        wanted = self._log.membership.ids
        if wanted is self._counted:
            return
        self._counted = wanted
        counted = {NodeId(node.id) for node in self.otherNodes}
        for node_id in sorted(counted - wanted):
            self._SyncObj__doChangeCluster(["rem", node_id])
        for node_id in sorted(wanted - counted - {NodeId(self.selfNode.id)}):
            self.drop_observer(node_id)
            self._SyncObj__doChangeCluster(["add", node_id])
            if self._owner.is_connected_to(node_id):
                self.on_peer_connected(node_id)

    def on_peer_connected(self, node_id: NodeId) -> None:
        self.transport._onNodeConnected(get_library_node(node_id))

    def on_peer_disconnected(self, node_id: NodeId) -> None:
        self.transport._onNodeDisconnected(get_library_node(node_id))

    def add_observer(self, node_id: NodeId) -> None:
        """Replicate the log to a non-voting node."""
        self.transport._onReadonlyNodeConnected(get_library_node(node_id))
        if not self._owner.is_connected_to(node_id):
            self.on_peer_disconnected(node_id)

    def drop_observer(self, node_id: NodeId) -> None:
        if get_library_node(node_id) in self.readonlyNodes:
            self.transport._onReadonlyNodeDisconnected(get_library_node(node_id))

    def is_tracking_follower(self, node_id: NodeId) -> bool:
        """Return whether the leader tracks this peer's log."""
        return get_library_node(node_id) in self._SyncObj__raftMatchIndex

    def match_index(self, node_id: NodeId) -> int:
        """Return the highest index that is known to match on a peer, or 0 for an unknown peer."""
        return int(self._SyncObj__raftMatchIndex.get(get_library_node(node_id), 0))

    def reset_to_snapshot(self, index: int) -> None:
        """Continue from the index of an installed snapshot."""
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(index, self.raftCommitIndex)

    @property
    def next_deadline(self) -> float:
        """The time at which the next tick has work to do, unless a message arrives first.

        For a follower, this is the election deadline. For a leader, it's the next heartbeat or the quorum timeout. A
        single member sends no heartbeats.
        """
        if not self.is_leader:
            return float(self._SyncObj__raftElectionDeadline)
        others = self._SyncObj__otherNodes
        if not others:
            return inf
        if self.raftCommitIndex != self._commit_sent:
            return 0.0
        response_times = sorted((self._SyncObj__lastResponseTime[node] for node in others), reverse=True)
        silent_at = (
            response_times[quorum_size(len(others) + 1) - 2] + self.conf.leaderFallbackTimeout - ROUNDING_MARGIN_S
        )
        return float(min(self._SyncObj__newAppendEntriesTime, silent_at))

    @property
    def must_send_commit_index(self) -> bool:
        """Whether the leader must send its new commit index now, because a client of a follower is waiting for it."""
        return self._commit_due == 0 and self.is_leader and self.raftCommitIndex != self._commit_sent

    def send_commit_soon(self) -> None:
        """Send the commit index on the next tick, because a client of a follower is waiting for it."""
        self._commit_due = 0.0

    def update_timing(self, timing: RaftTimeouts, *, since: float, change: float) -> None:
        """Apply new timeouts. Longer ones take effect with the leader's next message, and shorter ones immediately.

        ``since`` is the time of the leader's last message, and ``change`` is the ratio of the new timeouts to the old
        ones.
        """
        self.conf.raftMinTimeout = timing.election_timeout_min_s
        self.conf.raftMaxTimeout = timing.election_timeout_max_s
        self.conf.leaderFallbackTimeout = timing.quorum_timeout_s
        left_s = self._SyncObj__raftElectionDeadline - since
        if change < 1 and 0 < left_s < inf:
            self._SyncObj__raftElectionDeadline = since + left_s * change

    def send_heartbeat_soon(self) -> None:
        """Send a heartbeat on the next tick, because a follower might have missed the last one."""
        self._SyncObj__newAppendEntriesTime = 0.0

    def postpone_election(self, rest_s: float) -> None:
        """Postpone the election deadline, unless an immediate election was requested."""
        if self._SyncObj__raftElectionDeadline:
            self._SyncObj__raftElectionDeadline += rest_s

    def expire_election_timer(self) -> None:
        self._SyncObj__raftElectionDeadline = 0

    def _check_overrides(self) -> None:
        missing = [name for name in ATTRIBUTES if not hasattr(self, name)]
        if missing:
            raise PysyncobjVersionError(
                f"the installed pysyncobj library is missing the required attributes {', '.join(missing)}"
            )
        shadowed = [name for name in ("_SyncObj__raftLog", "_SyncObj__serializer") if name in vars(self)]
        if shadowed or len(self._log.entries) == 0:
            raise PysyncobjVersionError("pysyncobj does not use the Raft log implementation that swarmbus provided")


class _Transport(Transport):  # type: ignore[misc]
    """Passes outgoing messages to the owner. The owner calls the ``_on…`` methods for incoming messages."""

    def __init__(self, library: SyncObj, self_node: Node, others: Iterable[Node], owner: ConsensusCallbacks) -> None:
        super().__init__(library, self_node, others)
        self._owner = owner

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        return self._owner.send(NodeId(node.id), message)

    def addNode(self, node: Node) -> None:  # noqa: N802
        """Do nothing, because connections are opened based on the membership in the log."""

    def dropNode(self, node: Node) -> None:  # noqa: N802
        """Mark a member as disconnected. Its link is closed when its membership is removed."""
        self._onNodeDisconnected(node)

    def destroy(self) -> None:
        """Do nothing, because this class doesn't own the links."""


class _Journal(Journal):  # type: ignore[misc]
    """Adapts the log to the library's journal interface."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._items = log.entries

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._log.append(Entry(command, idx, term))

    def clear(self) -> None:
        raise AssertionError("the pysyncobj library is not allowed to clear the Raft log")

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        self._log.truncate_from(self._items.first_index + entryFrom)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        raise AssertionError("the pysyncobj library is not allowed to compact the Raft log")

    def __getitem__(self, item: Any) -> Any:
        return self._items.items[item]

    def __len__(self) -> int:
        return len(self._items.items)

    def _destroy(self) -> None:
        """Do nothing: the log is closed by its owner."""

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        self._log.set_commit_index(raftCommitIndex)

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return max(1, self._log.commit_index)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        self._log.set_term(term, votedForNodeId)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._log.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._log.vote


class _NullPoller:
    """A disabled poller, because the library has no sockets."""

    def poll(self, _timeout: float) -> None:
        """Do nothing."""


class _NullSnapshotSerializer:
    """A disabled snapshot serializer, which is always busy and never has data to send."""

    def checkSerializing(self) -> tuple[int, None]:  # noqa: N802
        return SERIALIZER_STATE.SERIALIZING, None

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802
        return None

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802
        return None


def _build_pysyncobj_config(timing: RaftTimeouts, on_state_changed: Callable[[int, int], None]) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        onStateChanged=on_state_changed,
        appendEntriesUseBatch=True,
        appendEntriesPeriod=timing.heartbeat_s,
        appendEntriesBatchSizeBytes=MESSAGE_BYTES,
        raftMinTimeout=timing.election_timeout_min_s,
        raftMaxTimeout=timing.election_timeout_max_s,
        connectionTimeout=max(3.5, timing.election_timeout_max_s),
        leaderFallbackTimeout=timing.quorum_timeout_s,
        dynamicMembershipChange=False,
        fullDumpFile=None,
        journalFile=None,
        commandsWaitLeader=False,
        pollerType="select",
    )
