"""The protocol between the supervisor and its child processes.

The supervisor sends information about the node (``Facts``), and the children send reports. A child connects to
supervisor.sock, opens the ``ORDERS`` command stream, and applies the first ``Facts`` before it does anything else. Each
later item is either updated ``Facts`` (after an identity renewal or a change of managers or role), or ``drain``, which
requests a graceful stop. The child calls ``READY`` once, when it starts serving.
"""

from __future__ import annotations

from msgspec import field

from swarmbus.kit.messages.method import Call, Empty, Feed, Owner
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.value import Value


class Attach(Value):
    """Identifies the child process that connects."""

    process: str
    pid: int


class BootstrapOptions(Value):
    """The user's settings for the cluster that a first node bootstraps."""

    spec: ClusterSpec = ClusterSpec()
    unlock_key: bytes = b""
    """The initial unlock key, or empty if autolock is disabled."""


class Facts(Value):
    """The supervisor's information about the node.

    The private key and ``identity_serial`` aren't sent to a feature's process, or to a ca process before the cluster
    is bootstrapped.
    """

    node_id: NodeId
    cluster_id: ClusterId
    role: Role
    certificates_dir: str
    identity_serial: int = 0
    """A counter that increases with each new certificate. When it changes, reload the certificate files."""
    not_after: float = 0.0
    """The certificate's expiry time, in wall-clock seconds."""
    remote_addr: str = ""
    """The address that this node advertises for its remote API, as ``host:port``."""
    managers: tuple[ManagerPeer, ...] = ()
    """The known managers, including this node if it is a manager."""
    node_secret: bytes = b""
    """The node's private key.

    The processes can't read it from the key file, which is encrypted if autolock is enabled.
    """
    unlock_keys: tuple[bytes, ...] = ()
    """This manager's unlock keys, newest first. Only the raft process receives them."""
    founding: BootstrapOptions = BootstrapOptions()
    """The settings for a cluster that hasn't been created yet. Only its first ca process receives them."""
    failed_processes: tuple[str, ...] = ()
    """The node's processes that have failed permanently or keep crashing. Only the agent receives them."""


class Order(Value):
    """One command from the supervisor to a child: updated information about the node, or a request to stop."""

    facts: Facts | None = None
    drain: bool = False


class ReadyReport(Value):
    """Reports that a child is serving. For the agent, this means that its first session is registered."""

    process: str


class ManagersReport(Value):
    """Reports a new list of managers, which the supervisor saves in state.json.

    The agent sends it when its session provides a new list. The raft process sends it when the other managers stop
    counting this node as a member.
    """

    managers: tuple[ManagerPeer, ...]


class NodeReport(Value):
    """Information about this node that the agent or the dispatcher received from the cluster."""

    role: Role | None = None
    """The node's observed role in the cluster, which a new certificate would contain. None if unknown."""
    rotate_certificate: bool = False
    """Whether to renew the node's certificate regardless of its age."""
    root_bundle: bytes = b""
    """The root certificates to trust from now on. If empty, they are unchanged."""
    distrusts: bool = False
    """Whether a manager presented a certificate that doesn't chain to this node's root certificates.

    The root CA may have been rotated while this node was down.
    """
    problem: str | None = field(default=None, name="trouble")
    """The problem that the leader reports for this node. Empty means no problem, and None means no change."""
    has_alerts: bool | None = None
    """Whether any alert exists, so that a manager needs the alerts process; None means no change."""
    lineage: str | None = None
    """Reported with ``role``. See ``RaftStatus.get_lineage_for``."""
    needs_runner: bool | None = None
    """Whether this manager leads and has work for the runner process; None means no change."""


class StartProcessRequest(Value):
    """Request that the supervisor start an optional process."""

    process: str


class UnlockRequest(Value):
    """Unlock a locked manager with the user's key."""

    unlock_key: str


class LockReport(Value):
    """Reports that the Raft store is about to be encrypted with this unlock key.

    An empty key means that autolock is being disabled.
    """

    unlock_key: bytes
    is_done: bool = False
    """Whether the store is now encrypted with this key, so that the previous key is obsolete."""


class ProcessStatus(Value):
    """The status of one child process."""

    process: str
    pid: int
    state: str
    """One of starting, ready, silent (not responding), backing-off, stopping, stopped, or failed."""
    restarts: int
    since: float


class MetricSample(Value):
    """One sample of a metric."""

    value: float
    labels: tuple[str, ...] = ()
    """The label values, in the order of the family's label names."""
    suffix: str = ""
    """The name suffix for a histogram: ``_bucket``, ``_sum``, or ``_count``."""
    bound: str = ""
    """The upper bound of a histogram bucket."""


class MetricFamily(Value):
    """All samples of one metric."""

    name: str
    text: str
    kind: str
    """The metric type: counter, gauge, or histogram."""
    labels: tuple[str, ...] = ()
    samples: tuple[MetricSample, ...] = ()


class MetricsReport(Value):
    """A child's current metrics."""

    process: str
    families: tuple[MetricFamily, ...]


class ShutdownNotice(Value):
    """Describes how a node is stopping."""

    back_within_s: float = 0.0
    """The time within which the node is expected to restart. Its tasks and published ports keep running until then.

    0 means that they stop with the node.
    """


class StopRequest(Value):
    """Stop the node."""

    ends_tasks: bool = False
    """Whether the caller also stops the node's tasks after the node has stopped."""
    back_within_s: float = 0.0
    """The time within which the node will restart, or 0 to use its configured value."""


class StatusReply(Value):
    """The node's status, as reported by its supervisor."""

    node_id: NodeId
    cluster_id: ClusterId
    role: Role
    state: str
    pid: int
    remote_addr: str
    control_socket: str
    processes: tuple[ProcessStatus, ...]
    certificate_not_after: float = 0.0
    waits_for: str = ""
    """The reason that the node isn't ready, or empty if there is none."""
    parting: ShutdownNotice | None = None
    """Set when the node is stopping."""
    problem: str = field(default="", name="trouble")
    """The problem that the leader reports for this node."""


ORDERS = Feed(name="supervise.orders", request=Attach, item=Order, owner=Owner.SUPERVISOR)
READY = Call(name="supervise.ready", request=ReadyReport, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True)
MANAGERS_SEEN = Call(
    name="supervise.managers", request=ManagersReport, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True
)
NODE_SEEN = Call(name="supervise.node", request=NodeReport, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True)
STATUS = Call(name="supervise.status", request=Empty, reply=StatusReply, owner=Owner.SUPERVISOR, idempotent=True)
STOP = Call(name="supervise.stop", request=StopRequest, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True)

METRICS = Call(name="supervise.metrics", request=MetricsReport, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True)

UNLOCK = Call(name="supervise.unlock", request=UnlockRequest, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True)

LOCKED_UNDER = Call(
    name="supervise.locked_under", request=LockReport, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True
)

START_PROCESS = Call(
    name="supervise.begin", request=StartProcessRequest, reply=Empty, owner=Owner.SUPERVISOR, idempotent=True
)
