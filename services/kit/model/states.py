"""States and other enums. The numeric values match SwarmKit's, so they aren't consecutive."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from functools import cached_property


class TaskState(IntEnum):
    """A task's lifecycle state. The observed state only increases, and REMOVE is only used as a desired state."""

    NEW = 0
    PENDING = 64
    ASSIGNED = 192
    ACCEPTED = 256
    PREPARING = 320
    READY = 384
    STARTING = 448
    RUNNING = 512
    COMPLETE = 576
    SHUTDOWN = 640
    FAILED = 704
    REJECTED = 768
    REMOVE = 800
    ORPHANED = 832

    @cached_property
    def terminal(self) -> bool:
        """True when a task in this observed state never runs again."""
        return self > TaskState.RUNNING


class NodeState(IntEnum):
    """A node's state, as observed by the dispatcher."""

    UNKNOWN = 0
    DOWN = 1
    READY = 2
    DISCONNECTED = 3


class Availability(StrEnum):
    """Whether the scheduler may use a node."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class Role(StrEnum):
    WORKER = "worker"
    MANAGER = "manager"


class Membership(StrEnum):
    """Whether a node has been admitted."""

    PENDING = "pending"
    ACCEPTED = "accepted"


class Reachability(StrEnum):
    """Whether a manager responds to its peers."""

    UNKNOWN = "unknown"
    UNREACHABLE = "unreachable"
    REACHABLE = "reachable"


class IssuanceState(StrEnum):
    """The status of a node's certificate request."""

    UNKNOWN = "unknown"
    RENEW = "renew"
    PENDING = "pending"
    ISSUED = "issued"
    FAILED = "failed"
    ROTATE = "rotate"


class RestartCondition(StrEnum):
    """When a task is replaced after it exits."""

    NONE = "none"
    ON_FAILURE = "on-failure"
    ANY = "any"


class FailureAction(StrEnum):
    """The action to take when too many of an update's tasks fail."""

    PAUSE = "pause"
    CONTINUE = "continue"
    ROLLBACK = "rollback"


class UpdateOrder(StrEnum):
    """Whether a slot's old task stops before or after its new one runs."""

    STOP_FIRST = "stop-first"
    START_FIRST = "start-first"


class UpdateState(StrEnum):
    """The status of a service's update."""

    UPDATING = "updating"
    PAUSED = "paused"
    COMPLETED = "completed"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLBACK_COMPLETED = "rollback_completed"


class DependencyCondition(StrEnum):
    """The condition that a dependency must meet before a dependent service's task is placed."""

    STARTED = "started"
    """Every task that should run has started."""
    HEALTHY = "healthy"
    """Every task that should run is RUNNING, which implies that it passed its health check."""
    COMPLETED = "completed_successfully"
    """The job's current run has reached its required number of completions."""


class Overlap(StrEnum):
    """The policy for a run that is due while an earlier run of the same job is still in progress."""

    ALLOW = "allow"
    FORBID = "forbid"
    """Wait for the earlier run to finish. If that takes longer than the window for missed runs, skip the new run."""
    REPLACE = "replace"
    """Stop the earlier run."""


class Protocol(StrEnum):
    TCP = "tcp"
    UDP = "udp"
    SCTP = "sctp"


class PublishMode(StrEnum):
    """Whether every node serves the port (ingress), or only the task's node (host)."""

    INGRESS = "ingress"
    HOST = "host"


class BalanceAlgorithm(StrEnum):
    """How a gateway chooses the task for a new connection."""

    P2C = "p2c"
    """Power of two choices: pick two tasks at random, and use the less busy one."""
    LEAST_CONN = "least_conn"
    ROUND_ROBIN = "round_robin"
    MAGLEV = "maglev"
    """Hash the client's address, so that a client reaches the same task for as long as that task exists."""


class DataPlane(StrEnum):
    """The component that forwards a published port's connections to tasks."""

    USERLAND = "userland"
    """The gateways' own processes forward all connections."""
    NFT = "nft"
    """The kernel forwards connections to local tasks, and the gateway forwards all others."""


class ProxyVersion(StrEnum):
    """Version of the PROXY header that gives a task the client's address."""

    NONE = "none"
    V1 = "v1"
    V2 = "v2"


class NameProof(StrEnum):
    """An ACME challenge type, by which a CA validates control of a name."""

    HTTP = "http-01"
    """The CA requests a token on port 80."""
    TLS = "tls-alpn-01"
    """The CA expects a token in a certificate on port 443 (RFC 8737)."""
    DNS = "dns-01"
    """The CA looks up a TXT record."""


class EndpointMode(StrEnum):
    """How a service's name resolves."""

    VIP = "vip"
    DNSRR = "dnsrr"


class PlacementStrategy(StrEnum):
    """How the scheduler chooses among eligible nodes.

    The scheduler first spreads the service's own tasks as evenly as possible, and then applies the strategy to break
    ties. The exception is ``pack``, which takes precedence over spreading.
    """

    SPREAD = "spread"
    """The node with the fewest tasks."""
    LOAD = "load"
    """The node with the most unreserved resources."""
    PACK = "pack"
    """The node with the least unreserved resources."""


class MountType(StrEnum):
    BIND = "bind"
    VOLUME = "volume"
    TMPFS = "tmpfs"
    NPIPE = "npipe"
    CLUSTER = "cluster"


class LogStream(StrEnum):
    """The stream that a task wrote a log line to."""

    STDOUT = "stdout"
    STDERR = "stderr"


UPDATES_IN_PROGRESS = frozenset({UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED})
ROLLBACK_STATES = frozenset({UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED})
FINISHED_UPDATES = frozenset({UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED})
UNREACHABLE_STATES = frozenset({NodeState.DOWN, NodeState.DISCONNECTED})
