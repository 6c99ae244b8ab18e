"""The protocol between the gateway and its data plane workers, over the Unix socket plane.sock.

Each message is one JSON line of the form ``[kind, field, …]``. ``ListenCommand`` and ``ListenerHandoff`` are sent together with a
listening socket. Workers keep running when the gateway restarts, so the two sides can have different versions. Any
change here requires a new ``VERSION``, and the gateway replaces a worker that has a different version.
"""

from __future__ import annotations

import json
import os.path
from binascii import crc32
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficSample

VERSION = 26
BUILD = crc32(f"{VERSION} {os.path.basename(os.path.abspath(f'{__file__}/../../../..'))}".encode())
"""Identifies the release, based on the directory that the node stores it in (``supervisor/release_snapshot.py``).

The gateway replaces a worker from another release, even if the protocol version is the same.
"""
LINE_BYTES_MAX = 32 << 20
MESH = "mesh"
"""The port key of the listeners that accept connections from other gateways."""
WAKE_INTERVAL_S = 0.25
"""The interval at which a worker repeats its ``HeldClientsReport``."""


class BackendEndpoint(NamedTuple):
    """A task that the data plane can forward connections to."""

    task_id: str
    addr: str
    port: int
    draining: bool
    weight: float = 1.0
    local: bool = False
    node_id: str = ""
    via: str = ""
    """The ``host:port`` of the gateway on the task's node, if connections are relayed through it."""
    loopback: str = ""
    """A fallback address on this node on which the task may be listening."""
    entrance: str = ""
    """The forwarded ``host:port`` that reaches the task from this node's overlay network namespace."""
    is_canary: bool = False
    options_index: int = 0
    is_node_down: bool = False
    is_standby: bool = False
    socket_name: str = ""
    """The Unix socket next to plane.sock that replaces a local task's address and port, if any."""


class PortSettings(NamedTuple):
    """The connection settings of a port. See ``IngressConfig``."""

    algorithm: str = "p2c"
    slow_start_s: float = 0.0
    local_first: bool = False
    idle_timeout_s: float = 0.0
    connections_max: int = 0
    """The connection limit for this worker."""
    proxy_from: list[str] = []
    proxy_to: str = "none"
    http_head_bytes_max: int = 0
    """The maximum size of an HTTP request's headers, or 0 if the port doesn't use HTTP."""
    http_head_timeout_s: float = 0.0
    """The time that a client has to send an HTTP request's headers, or 0 for no timeout."""
    hosts: list[str] = []
    """The HTTP or TLS hostnames to match if the port can be shared with other services. Empty matches any name."""
    paths: list[str] = []
    is_tls: bool = False
    """Whether clients connect with TLS."""
    tls_pem: str = ""
    """The certificate chain and key, if the gateway terminates TLS."""
    tls_ends: bool = False
    """Whether the gateway terminates TLS, even if there is no certificate yet."""
    transparent: bool = False
    """Whether tasks see the client's address as the source address."""
    https_port: int = 0
    """The HTTPS port that plain HTTP requests are redirected to, or 0 for no redirect."""
    http_body_bytes_max: int = 0
    """The maximum size of an HTTP request body, or 0 for no limit."""
    hsts_s: int = 0
    """The max-age of the Strict-Transport-Security header, or 0 to omit the header."""
    rate_per_s: float = 0.0
    """The maximum requests per second for each client, or 0 for no limit."""
    rate_burst: int = 1
    """The number of requests that a client may send in a burst."""
    answer_timeout_s: float = 0.0
    """The time that a task has to start its response, or 0 to use the idle timeout."""
    logged_as: str = ""
    """The service name for the access log. Empty if the port has no access log."""
    upgrades: list[str] = []
    """The protocols that clients may upgrade to, in lowercase."""
    is_uncertified: bool = False
    """Whether ``https_port`` has no certificate yet."""
    trusted_proxies: list[str] = []
    """The networks whose forwarding headers, such as X-Forwarded-For, are accepted."""
    http2: bool = True
    """Whether clients may use HTTP/2."""
    h2c: bool = False
    """Whether tasks use HTTP/2 without TLS."""
    compress: bool = False
    """Whether text responses are compressed."""
    allow: list[str] = []
    """The networks that clients must connect from. Empty allows all."""
    policy: HttpPolicySettings | None = None
    task_options: list[PortSettings] = []
    """See ``Route.task_options``."""
    local_addresses: list[str] | None = None
    """The addresses of this node that clients may connect to. None allows all."""


class RouteScaling(NamedTuple):
    """A route's part in autoscaling, canary releases, and leases. See ``Route`` and ``HttpConfig``.

    These fields aren't in ``PortSettings``, because a change of those settings closes the pooled connections.
    """

    service_id: str = ""
    hold_s: float = 0.0
    is_asleep: bool = False
    canary_version: int = 0
    canary_percent: float = 0.0
    no_wake: list[str] = []
    canary_header: str = ""
    is_watched: bool = False
    update_delay_s: float = 0.0
    holder_id: str | None = None


class PortRoute(NamedTuple):
    """A published port and its tasks. The key is ``port/protocol``, plus ``/service`` if the port can be shared."""

    key: str
    endpoints: list[BackendEndpoint]
    settings: PortSettings
    scaling: RouteScaling = RouteScaling()


class RouteTableUpdate(NamedTuple):
    """A route table update, with routes to replace and routes to remove.

    If ``full`` is set, all routes that aren't listed are removed. ``serial`` is the gateway's sequence number for the
    update.
    """

    serial: int
    full: bool
    routes: list[PortRoute]
    removed: list[str]
    removed_nodes: list[str] = []
    """All nodes that were removed from the cluster, whose gateways are blocked.

    An empty list means no change, unless ``full`` is set.
    """


class ListenCommand(NamedTuple):
    """Accept connections on the attached socket.

    The name has the form ``port/protocol@host``, because a port can listen on several addresses.
    """

    name: str


class StopListeningCommand(NamedTuple):
    name: str


class MeshIdentity(NamedTuple):
    """The paths of the PEM files that workers use to authenticate this node to other gateways."""

    roots: str
    certificate: str
    key: str
    cluster_id: str


class TransparentProxyConfig(NamedTuple):
    """Enable transparent proxying to local tasks on the ports that request it.

    ``mark`` is the firewall mark for the outgoing packets. A mark of 0 disables transparent proxying.
    """

    mark: int


class SharedFilePaths(NamedTuple):
    """The paths of the files that all of the node's workers write: the rate limit table and the access log."""

    client_rates: str
    access_log: str


class OverlayNamespacePath(NamedTuple):
    """The path of this node's overlay network namespace, if any. Tasks on other nodes can be reached from there."""

    path: str


class AcmeChallengeResponses(NamedTuple):
    """The complete set of ACME challenge responses that the gateway serves itself, regardless of a port's services.

    ``texts`` has response bodies by path for plain HTTP requests, and PEM certificates by hostname for ``acme-tls/1``
    handshakes.
    """

    texts: dict[str, str]


class DrainCommand(NamedTuple):
    """The node is stopping. Stop listening, finish open connections within this time, and exit."""

    within_s: float


class RetireWorkerCommand(NamedTuple):
    """Another worker has taken over the listeners. Finish open connections within this time, and exit."""

    within_s: float


class KeepRunningCommand(NamedTuple):
    """The node is stopping temporarily. Keep running without a gateway for this long."""

    within_s: float


class WorkerCountersRequest(NamedTuple):
    """Request a ``WorkerCounters`` reply."""


class HealthRequest(NamedTuple):
    """Request a ``WorkerHealthReport`` reply. Sent every few seconds to detect a hung worker."""


class TrafficRequest(NamedTuple):
    """Request a ``WorkerTraffic`` reply."""


class WorkerHello(NamedTuple):
    """A worker's first message.

    It is followed by a ``ListenerHandoff`` message for each listening socket, and then ``ListenerHandoffComplete``.
    """

    version: int
    pid: int
    worker: int


class ListenerHandoff(NamedTuple):
    """Passes one of the worker's listening sockets to the gateway, so that the socket outlives the worker."""

    name: str


class ListenerHandoffComplete(NamedTuple):
    """Marks the end of the ``ListenerHandoff`` messages."""


class RouteTableApplied(NamedTuple):
    """Confirms that the worker applied a table, and reports the open connections of each draining task."""

    serial: int
    draining: dict[str, int]


class WorkerCounters(NamedTuple):
    """A worker's counters: ``worker`` is keyed by counter name, and ``tasks`` by ``task@port/protocol``.

    ``connects`` and ``answers`` are the connect and response latencies, in the format of ``core/load_balancing/latency``.
    """

    worker: dict[str, int]
    tasks: dict[str, dict[str, int]]
    connects: dict[str, list[float]] = {}
    answers: dict[str, list[float]] = {}


class WorkerHealthReport(NamedTuple):
    faults: int
    """The number of exceptions raised by handlers so far. The worker's log has the details."""
    unserved: dict[str, str]
    """The reason that clients of a route weren't served, by route key."""
    refusing: list[str] = []
    """The keys in ``unserved`` whose reason is a task that still refuses connections."""


class WorkerTraffic(NamedTuple):
    """The traffic since the previous ``TrafficRequest``, by service ID. Services without traffic are omitted."""

    services: dict[str, TrafficSample]
    busy_tasks: Sequence[str] = ()
    """The tasks that have an open connection now."""


class HeldClientsReport(NamedTuple):
    """The IDs of the services that clients are waiting for, and of those for which a client waited too long."""

    waiting: list[str]
    timed_out: list[str]


Message = (
    RouteTableUpdate
    | ListenCommand
    | StopListeningCommand
    | MeshIdentity
    | TransparentProxyConfig
    | SharedFilePaths
    | OverlayNamespacePath
    | AcmeChallengeResponses
    | DrainCommand
    | RetireWorkerCommand
    | KeepRunningCommand
    | WorkerCountersRequest
    | HealthRequest
    | WorkerHello
    | ListenerHandoff
    | ListenerHandoffComplete
    | RouteTableApplied
    | WorkerCounters
    | WorkerHealthReport
    | TrafficRequest
    | WorkerTraffic
    | HeldClientsReport
)
KINDS: dict[str, type[Message]] = {
    "Table": RouteTableUpdate,
    "Listen": ListenCommand,
    "Unlisten": StopListeningCommand,
    "MeshIdentity": MeshIdentity,
    "ClientNames": TransparentProxyConfig,
    "SharedFiles": SharedFilePaths,
    "OwnRoom": OverlayNamespacePath,
    "LocalAnswers": AcmeChallengeResponses,
    "Drain": DrainCommand,
    "Retire": RetireWorkerCommand,
    "CarryOn": KeepRunningCommand,
    "AskCounts": WorkerCountersRequest,
    "AskHealth": HealthRequest,
    "Hello": WorkerHello,
    "Holding": ListenerHandoff,
    "Held": ListenerHandoffComplete,
    "Applied": RouteTableApplied,
    "Counts": WorkerCounters,
    "Health": WorkerHealthReport,
    "TrafficRequest": TrafficRequest,
    "Traffic": WorkerTraffic,
    "HeldClients": HeldClientsReport,
}
"""The message classes, by the name that is sent on the wire.

A wire name must stay the same when its class is renamed, because the peer may be an older version.
"""
_NAMES = {kind: name for name, kind in KINDS.items()}
WITH_SOCKET = (ListenCommand, ListenerHandoff)


def parse_listener_port_key(listener: str) -> str:
    """Return the ``port/protocol`` part of a listener name."""
    return listener.partition("@")[0]


def route_key_to_port_key(key: str) -> str:
    """Return the ``port/protocol`` key for a route key. They are equal if the port isn't shared."""
    return "/".join(key.split("/")[:2])


class MalformedLine(Exception):
    """The peer sent a line that isn't a valid message."""


def encode(message: Message) -> bytes:
    return json.dumps([_NAMES[type(message)], *message], separators=(",", ":")).encode() + b"\n"


def _decode_settings(fields: Iterable[Any]) -> PortSettings:
    settings = PortSettings(*fields)
    settings = settings._replace(task_options=list(map(_decode_settings, settings.task_options)))
    return settings if settings.policy is None else settings._replace(policy=HttpPolicySettings(*settings.policy))


def decode(line: bytes) -> Message:
    """Parse one line into a message. Raises MalformedLine if the line is invalid."""
    try:
        kind, *fields = json.loads(line)
        message = KINDS[kind](*fields)
    except (ValueError, LookupError, TypeError) as error:
        raise MalformedLine(f"{type(error).__name__}: {line[:80]!r}") from error
    if isinstance(message, RouteTableUpdate):
        routes = [
            PortRoute(key, [BackendEndpoint(*end) for end in ends], _decode_settings(settings), RouteScaling(*scaling))
            for key, ends, settings, scaling in message.routes
        ]
        return message._replace(routes=routes)
    if isinstance(message, WorkerTraffic):
        return message._replace(services={key: TrafficSample(*sample) for key, sample in message.services.items()})
    return message
