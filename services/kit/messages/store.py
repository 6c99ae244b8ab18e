"""The protocol between a node's raft process, which holds the cluster store, and the node's other processes.

The dispatcher and the ca process use it for the store, and the gateway uses it for membership and status. Objects are
sent as encoded bytes. The raft process decodes them only once, when it applies them.
"""

from __future__ import annotations

from msgspec import field

from swarmbus.kit.errors import NO_DETAILS, Details
from swarmbus.kit.messages.method import MANAGERS, Call, Cast, Empty, Feed, Owner, Part, declare_leader_call
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.node_ports import RAFT_OFFSET
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Reachability
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.audit import AuditBlock
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import NO_ORIGIN, Origin, StoredObjectChange, Transaction, TxResult


class Propose(Value):
    """Apply transactions to the store, each independently of the others.

    A transaction that is resent with the same client ID and sequence number is applied only once.
    """

    transactions: tuple[Transaction, ...]


class Outcome(Value):
    """The result of one transaction, or the error that it would have raised if sent alone."""

    result: TxResult | None = None
    code: int = 0
    message: str = ""
    details: Details = NO_DETAILS


class ProposeReply(Value):
    """The outcomes, in the order of the transactions."""

    outcomes: tuple[Outcome, ...]


class WatchRequest(Value):
    """Watch the changes after ``version``. Version 0 requests the full state first."""

    version: int = 0
    tables: tuple[Table, ...] = ()
    """The tables to watch. If empty, all tables are watched."""


class WatchItem(Part):
    """One item of a watch. Items arrive in order and without gaps.

    ``reset`` starts a full copy of the state. The receiver must discard its current state, and then apply the
    ``changes`` of this and the following items until ``synced`` is set. Otherwise, ``changes`` are those of the
    transaction that created ``version``.

    A watch on specific tables skips versions that didn't change them, and periodically sends an empty item with the
    current version.
    """

    version: int
    changes: tuple[StoredObjectChange, ...] = ()
    reset: bool = False
    synced: bool = True
    """False if the full copy of the state continues in the next item."""
    origin: Origin = NO_ORIGIN
    """The author of the transaction. Empty for items that are part of a full copy of the state."""


class AuditRequest(Value):
    """Request the audit log's transactions after version ``after`` and up to ``until``, if they are still retained."""

    after: int = 0
    until: int
    words: tuple[str, ...] = ()
    """IDs or names to search for. Only blocks of transactions that may mention one of them are returned.

    If this is empty, all blocks are returned.
    """
    newest_first: bool = False


class AuditItem(Value):
    """One item of the audit log stream.

    The first item gives the store version after which the log is complete. Each later item contains a block of
    transactions.
    """

    since: int = 0
    block: AuditBlock | None = None


class Member(Value):
    """A manager in the Raft configuration."""

    node_id: NodeId
    raft_addr: str
    remote_addr: str = ""
    certificate: bytes = b""
    """The manager's certificate chain in PEM format, with the leaf first."""
    leader: bool = False
    reachability: Reachability = Reachability.UNKNOWN
    is_older: bool = False
    """Whether the manager has stale Raft state, because its host, disk, or state directory was restored.

    Such a manager can't vote until it catches up.
    """
    is_outdated: bool = False
    """Whether the manager can't store everything that this member can, as with 0.5.0 and ``Cluster.migrated``."""

    @property
    def peer(self) -> ManagerPeer:
        """The address and certificate of the manager's remote API."""
        return ManagerPeer(node_id=self.node_id, addr=self.remote_addr, certificate=self.certificate)

    @property
    def ports(self) -> range:
        """The TCP ports that the manager uses for cluster traffic."""
        raft = int(self.raft_addr.rpartition(":")[2] or 0)
        return range(max(1, raft - RAFT_OFFSET), raft + 1)


class RaftStatus(Value):
    """The state of the Raft cluster, as seen by one member."""

    node_id: NodeId
    state: str
    """One of follower, candidate, leader, joining, older (has stale state), or removed."""
    term: int
    commit_index: int
    applied_index: int
    version: int
    """The store version that this member has applied."""
    leader: NodeId | None
    leader_peer: ManagerPeer | None = None
    ready: bool = False
    """Whether this member is a leader that can serve requests.

    This requires that it has committed an entry in its own Raft term and applied all earlier entries.
    """
    members: tuple[Member, ...] = ()
    managers: tuple[NodeId, ...] = ()
    """The nodes that are managers according to the store, including those that are about to join Raft.

    Empty while this member has committed entries that it hasn't applied.
    """
    forced_count: int = 0
    """The number of times that a new cluster was forced, each of which may have lost committed writes."""
    forced_at: float = 0.0
    """When this member last forced a new cluster, in seconds since the epoch, or 0."""
    is_superseded: bool = False
    """Whether a new cluster was forced without this member, which therefore never votes or serves its store again."""
    former_managers: tuple[NodeId, ...] = ()
    """The nodes that a forced new cluster dropped, and that haven't connected with a new store since."""
    demoted_managers: tuple[NodeId, ...] = ()
    """The nodes whose ordinary removal from Raft is on record."""
    lineage: str = ""
    """The ID of the last forced new cluster, if any. A cluster has every committed write of its own lineage."""

    def get_lineage_for(self, node_id: NodeId) -> str | None:
        """Return the lineage of a store that a node can safely delete, or None if it must keep any store."""
        return self.lineage if node_id in self.demoted_managers else None


class Barrier(Value):
    """Confirm leadership, and wait until all entries that are already committed have been applied (Raft's ReadIndex)."""


class BarrierReply(Value):
    """A store version. A read at or after this version is linearizable."""

    version: int


class Remembers(Value):
    """Check whether the store still has a record of every client that wrote in the last ``within_s`` seconds.

    If so, a client that has no record didn't write during that time.
    """

    within_s: float


class RemembersReply(Value):
    """``everybody`` is False if the record of a client that wrote in the requested period may have been evicted."""

    everybody: bool = False


PROPOSE = Call(
    name="store.propose", request=Propose, reply=ProposeReply, owner=Owner.RAFT, idempotent=True, leader=True
)
WATCH = Feed(name="store.watch", request=WatchRequest, item=WatchItem, owner=Owner.RAFT)
AUDIT = Feed(name="store.past", request=AuditRequest, item=AuditItem, owner=Owner.RAFT)
BARRIER = Call(name="store.barrier", request=Barrier, reply=BarrierReply, owner=Owner.RAFT, idempotent=True)
REMEMBERS = Call(name="store.remembers", request=Remembers, reply=RemembersReply, owner=Owner.RAFT, idempotent=True)
STATUS = Call(name="raft.status", request=Empty, reply=RaftStatus, owner=Owner.RAFT, roles=MANAGERS, idempotent=True)
STATUS_FEED = Feed(name="raft.follow", request=Empty, item=RaftStatus, owner=Owner.RAFT)
"""Streams the current Raft status, followed by updates.

An update is sent whenever the leader, the Raft term, readiness, membership, the managers, or a member's reachability
changes.
"""


class JoinRequest(Value):
    """Request to join Raft as a new manager. The node ID is that of the authenticated caller."""

    raft_addr: str
    remote_addr: str
    certificate: bytes
    incarnation: str = ""
    """The ID of the member's Raft log directory.

    If it differs from the member's previous ID, the member has lost its log and starts with an empty one.
    """
    vocabulary: bytes = b""
    """The store schema that the joining manager's release supports."""
    is_older: bool = False
    """Whether the member has stale Raft state, and must therefore start with an empty log."""


class JoinReply(Value):
    """The members to connect to."""

    members: tuple[Member, ...]
    must_rejoin: bool = field(default=False, name="begin_anew")
    """Whether the member must join again with a new log directory ID (``incarnation``).

    If set, this join wasn't accepted, and the member with the previous ID has been removed.
    """


class LeaveRequest(Value):
    """Remove a member. The request is rejected if the cluster would lose its quorum."""

    node_id: NodeId


class TransferRequest(Value):
    """Transfer leadership to another member. If ``to`` is empty, the most up-to-date member is chosen."""

    to: NodeId | None = None


ALIVE = Cast(name="store.alive", message=Empty, owner=Owner.RAFT)
"""Sent every ALIVE_INTERVAL_S by a process that watches the status, to show that its event loop is responsive."""
ALIVE_INTERVAL_S = 1.0

JOIN = declare_leader_call("membership.join", JoinRequest, JoinReply, Owner.RAFT, MANAGERS, timeout_s=25.0)
LEAVE = declare_leader_call("membership.leave", LeaveRequest, Empty, Owner.RAFT, MANAGERS, timeout_s=25.0)
TRANSFER = declare_leader_call("membership.transfer", TransferRequest, Empty, Owner.RAFT, MANAGERS)
