"""Routes: the dispatcher sends every gateway a route table, which lists the tasks behind each published port.

Each version of the table has a sequence number, called its epoch.
"""

from __future__ import annotations

import zlib

import msgspec
from msgspec.structs import replace

from swarmbus.kit.messages.method import (
    MANAGERS,
    NODES,
    Call,
    Empty,
    Owner,
    Part,
    declare_leader_stream,
    declare_node_report,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.networking.ingress import is_routed_by_name
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import Value

PROBLEMS_MAX = 64
_CHUNK_BYTES = 16 << 10
REPORT_INTERVAL_S = 10.0
CAUSE_CHARACTERS_MAX = 300
DIRECT_ACCESS_MARK = 0x5B001000
"""The firewall mark with which a gateway exempts packets from the agent's rules for task ports."""
FAKE_CONTAINER_PREFIX = "fake-"
"""The prefix of the container ID that agents of all releases report for a simulated task, whose ports aren't real."""


class Backend(Value):
    """One task that can accept connections."""

    task_id: TaskId
    slot: int = 0
    """The task's slot in its service, or 0 for a global service."""
    node_id: NodeId
    addr: str
    """The address of the task, as seen from other nodes."""
    port: int
    draining: bool = False
    """Whether the task gets no new connections. Existing connections stay open."""
    weight: float = 1.0
    """The task's relative share of new connections."""
    is_private: bool = False
    """Whether gateways on other nodes can reach the task only through ``via``."""
    via: str = ""
    """The ``host:port`` on which the gateway of the task's node accepts connections that other gateways relay.

    Empty if it isn't known yet.
    """
    entrance: str = ""
    """The ``host:port`` that is forwarded to the task in its node's overlay network namespace.

    Another node's gateway connects to this address if both nodes have such a namespace. Empty if the task isn't on an
    overlay network.
    """
    is_isolated: bool = False
    """Whether the task has its own network namespace, in which case it never listens on the node's loopback address.

    Set only for ports in ``TASK_PORTS``, because gateways don't try loopback for any other ports.
    """
    is_canary: bool = False
    """Whether the task runs the new version of a canary release."""
    is_discoverable: bool = False
    """Whether service discovery sends external clients directly to the task's port on its node."""
    options_index: int = 0
    """The task's entry in ``Route.task_options``."""
    is_node_down: bool = False
    """Whether the task's node is marked as down. The task stays listed, because it may still be running."""
    created_at: int = 0
    """The task's creation time in seconds since the epoch. Set only in a large cluster."""
    is_standby: bool = False
    """Whether the task gets clients only when the other tasks fail, in a large cluster. ``draining`` is also set."""


class Route(Value):
    """One published port. A route without backends accepts connections and closes them immediately."""

    service_id: ServiceId
    service_name: str = ""
    published_port: int
    target_port: int = 0
    """The service's target port, or 0 if the leader doesn't send it."""
    port_name: str = ""
    """The port's name in the service."""
    protocol: Protocol = Protocol.TCP
    ingress: IngressConfig = IngressConfig()
    labels: dict[str, str] = {}
    """The service's labels for external reverse proxies (those with the prefix ``traefik.``)."""
    nodes: tuple[NodeId, ...] | None = None
    """The nodes that serve the port. None means all nodes."""
    backends: tuple[Backend, ...] = ()
    certificate: bytes = b""
    """The PEM certificate chain and key, if gateways terminate TLS. It is sent only to nodes that serve the port."""
    certificate_nodes: tuple[NodeId, ...] | None = None
    """If set, only these nodes get the certificate. The others reject the route's TLS clients."""
    redirect_port: int = 0
    """If set, the route has no backends, and clients are redirected to this HTTPS port on the same hostname."""
    is_uncertified: bool = False
    """Whether ``redirect_port`` has no certificate yet, in which case clients get a response to retry later."""
    redirect_host: str = ""
    """The host name that the names in ``redirect_from`` are redirected to."""
    password_hashes: dict[str, str] = {}
    """The bcrypt hashes for basic authentication, by user name. They are sent only to nodes that serve the port."""
    forward_auth_route: str = ""
    """The key of the login service's route, or empty if that service has no usable port."""
    error_page: bytes = b""
    is_watched: bool = False
    """Whether autoscaling or a canary release depends on the route's traffic, which is then reported more often."""
    hold_s: float = 0.0
    """How long clients wait for a task, if the service can scale to zero or is between two tasks on purpose."""
    is_asleep: bool = False
    """Whether the service is scaled to zero, so that a gateway calls ``routes.wake`` when a client arrives."""
    canary_version: int = 0
    """The spec version of the canary tasks, or 0 if no canary release is in progress."""
    canary_percent: float = 0.0
    """The share of requests, or of TCP connections, that go to canary tasks."""
    stack: str = ""
    """The service's stack, if the route has basic authentication."""
    task_options: tuple[IngressConfig, ...] = ()
    """The options that change what each version's tasks receive. Empty if ``ingress`` applies to all backends."""
    update_delay_s: float = 0.0
    """The time that a large cluster's paced updates add to a task's replacement. Clients wait that much longer."""
    holder_id: str | None = None
    """If the port leads only to the lease holder, that task, or an empty string while the lease is free.

    A gateway resets the port's connections to all other tasks.
    """
    is_logged: bool = False
    """Whether a user has requested the service's request log, so that gateways log even without ``access-log``."""
    is_listed: bool = True
    """Whether external service discovery includes the route. The leader of 0.5.0 lists and opens every route."""

    @property
    def has_single_backend(self) -> bool:
        """Whether the port leads only to one slot or to the lease holder, whose task is never draining."""
        return self.holder_id is not None or self.ingress.slot > 0

    @property
    def port_key(self) -> str:
        """The listening port, as ``port/protocol``."""
        return f"{self.published_port}/{self.protocol.value}"

    @property
    def key(self) -> str:
        """The route's key. Each service on a shared port has its own route, plus one for each redirect port."""
        if not is_routed_by_name(self.ingress):
            return self.port_key
        own = f"{self.port_key}/{self.service_id}"
        return f"{own}/{self.redirect_port}" if self.redirect_port else own


class MoreBackends(Value):
    """Additional backends for a route in the same table, if the route is too large to send in one part."""

    key: str
    backends: tuple[Backend, ...]


class WatchRoutes(Value):
    """A gateway's request for the route table."""

    mesh_port: int = 0
    """The port on the node's address for connections from other gateways, or 0 if the gateway accepts none."""
    has_policies: bool = False
    """Always set. A gateway without it would ignore access controls, so it gets no routes."""
    serves_discovery: bool = False
    """Whether the gateway lists the addresses of tasks for external clients, over HTTP or DNS."""
    in_parts: bool = False
    reports_traffic: bool = False
    accepts_packed_subsets: bool = False
    """Always set, like the two fields above, because a 0.5.0 leader checks them."""
    was_busy: bool = False
    """The previous leader's last ``TrafficReportReply.is_busy``."""


class RouteTable(Part):
    """The route table. The first message has the full table, and later ones have changes with consecutive epochs.

    A changed route is sent in full and replaces the previous one.
    """

    epoch: int
    full: bool
    routes: tuple[Route, ...] = ()
    removed: tuple[str, ...] = ()
    """The keys of removed routes."""
    revoked: tuple[bytes, ...] = ()
    """The public keys of all nodes that were removed from the cluster.

    Set in a full table, and in a change that adds a key to the list. Otherwise, it is empty.
    """
    removed_nodes: tuple[NodeId, ...] = ()
    """The IDs of the nodes in ``revoked``, for listeners that identify a node by ID instead of by key."""
    more_backends: tuple[MoreBackends, ...] = ()
    """The remaining backends of large routes. Used only for gateways that accept tables in parts."""
    packed_backends: tuple[bytes, ...] = ()
    """The chunks of a zlib stream with a list of backends for each route. The routes then have no backends."""
    answers: dict[str, str] | None = None
    """The ACME challenge responses that gateways serve directly. None leaves them unchanged.

    Entries keyed by path are served on every plain HTTP port. Entries keyed by hostname are served on every TLS port,
    to clients that request ``acme-tls/1``.
    """


def pack_backends(table: RouteTable) -> RouteTable:
    """Compress a table's backends. Its routes stay uncompressed, because their size could then reveal a TLS key."""
    data = zlib.compress(msgspec.msgpack.encode([route.backends for route in table.routes]), 1)
    chunks = tuple(data[at : at + _CHUNK_BYTES] for at in range(0, len(data), _CHUNK_BYTES))
    return replace(table, routes=tuple(replace(route, backends=()) for route in table.routes), packed_backends=chunks)


def unpack_backends(table: RouteTable) -> RouteTable:
    if not table.packed_backends:
        return table
    lists = msgspec.msgpack.decode(zlib.decompress(b"".join(table.packed_backends)), type=list[tuple[Backend, ...]])
    routes = tuple(replace(route, backends=each) for route, each in zip(table.routes, lists, strict=True))
    return replace(table, routes=routes, packed_backends=())


class PortProblem(Value):
    """A problem that a gateway has with a published port."""

    port: str = ""
    """The port, as ``port/protocol``. Empty if the problem affects all of the node's ports."""
    service_id: str = ""
    """The service that publishes the port."""
    cause: str
    """A human-readable description of at most ``CAUSE_CHARACTERS_MAX`` characters."""
    is_closed: bool = False
    """Whether the gateway accepts no clients on the port. Otherwise, it only failed to serve a recent client."""
    is_refused: bool = False
    """Whether a task refused a recent client's connection, and still refuses the gateway's probes."""


class AckRoutes(Value):
    """Confirms that this gateway has applied a route table. It is sent again whenever any field changes."""

    epoch: int
    """The sequence number of the applied route table, or -1 before the first table."""
    connections: dict[str, int] = {}
    """The number of open connections of each draining task."""
    problems: tuple[PortProblem, ...] = ()
    """All current problems, up to ``PROBLEMS_MAX``."""


class TrafficReport(Value):
    """A gateway's traffic since its previous report. The leader keeps it in memory and never stores it."""

    duration_s: float = 0.0
    """The length of the period that ``services`` covers."""
    services: bytes = b""
    """The packed ``ServiceTraffic`` rows (``service_load.py``), only for services that had traffic.

    A report that isn't full has every watched service, so a missing row means that the service had no load.
    """
    other_duration_s: float = 0.0
    """The length of the period that ``other_services`` covers."""
    other_services: bytes = b""
    """The rows of services that aren't watched (``Route.is_watched``). They are sent every ``REPORT_INTERVAL_S``."""
    lost_s: float = 0.0
    """If earlier reports with traffic failed, the time since the start of the period that they covered."""
    busy_tasks: tuple[TaskId, ...] = ()
    """The tasks to which the gateway has an open connection, up to ``ROWS_MAX``. Scaling in removes them last."""


class TrafficReportReply(Value):
    """The leader's instructions for the next traffic report."""

    interval_s: float = REPORT_INTERVAL_S
    """The minimum time until the gateway's next report."""
    is_busy: bool = False
    """Whether the gateway is one of the busiest, which receive every backend even in a large cluster."""


class WakeServices(Value):
    """Reports that clients are waiting for services that are scaled to zero. It is repeated while they wait."""

    service_ids: tuple[ServiceId, ...] = ()
    timed_out: tuple[ServiceId, ...] = ()
    """The services for which a client waited ``Route.hold_s`` without getting a task."""


REPORT = Call(
    name="routes.report",
    request=TrafficReport,
    reply=TrafficReportReply,
    owner=Owner.DISPATCHER,
    roles=NODES,
    leader=True,
)
"""This call isn't idempotent, because a repeated report would be counted twice."""
WAKE = declare_node_report("routes.wake", WakeServices, Empty)
WATCH = declare_leader_stream("routes.watch", WatchRoutes, RouteTable, NODES)
ACK = declare_node_report("routes.ack", AckRoutes, Empty)


class LatencyCounts(Value):
    """A latency histogram: the sum, a count for each bucket in ``latency_bounds_s``, and a count for longer durations."""

    sum_s: float = 0.0
    counts: tuple[int, ...] = ()


class TaskTraffic(Value):
    """One gateway's traffic to and from one task on one port."""

    task_id: str
    port: str = ""
    """The published port, ``port/protocol``."""
    open: int = 0
    connections: int = 0
    failures: int = 0
    """Connection attempts that failed or timed out. Most of them were retried successfully on another task."""
    ejections: int = 0
    bytes_in: int = 0
    """Bytes from clients to the task, counting only closed connections."""
    bytes_out: int = 0
    connects: LatencyCounts = LatencyCounts()
    """The time to establish a connection to the task."""
    answers: LatencyCounts = LatencyCounts()
    """The time from the end of a request to the start of its response, on HTTP ports."""


class IngressStatus(Value):
    """The status of one gateway's data plane."""

    epoch: int
    """The sequence number of the applied route table, or -1 before the first table."""
    workers: int
    open: int = 0
    accepted: int = 0
    refused: int = 0
    """The number of connections for which no task was available."""
    retried: int = 0
    closed_ports: dict[str, str] = {}
    """The published ports that aren't open on this node, with the reason for each."""
    kernel_ports: tuple[str, ...] = ()
    """The ports whose connections to local tasks the kernel forwards. These connections aren't counted."""
    kernel_failure: str = ""
    """The reason that kernel forwarding is requested but not active."""
    tasks: tuple[TaskTraffic, ...] = ()
    latency_bounds_s: tuple[float, ...] = ()
    problems: tuple[PortProblem, ...] = ()
    """The problems that are reported to the leader."""
    workers_lost: int = 0
    """The number of data plane worker processes that have failed since this gateway started."""
    external_ports: tuple[str, ...] = ()
    """The published ports on which the gateway itself serves other hosts, as ``port/protocol``."""
    mesh_port: int = 0
    has_one_address: bool = False
    """Whether clients can reach the published ports only at the address that the node listens on, such as in a VPN."""


STATUS = Call(
    name="routes.status", request=Empty, reply=IngressStatus, owner=Owner.GATEWAY, roles=MANAGERS, idempotent=True
)
"""Returns the status of the receiving node's own data plane. A worker node also serves it on its control socket."""
