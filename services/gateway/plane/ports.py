"""Manages the published ports of one proxy worker process: their routes, listeners, and new connections.

Invariants:
- No single port can use all of the worker's connection capacity.
- Existing connections to a task stay open when the task is removed from a route, unless the route leads only to the
  lease holder.
- A connection that new access controls wouldn't admit is closed before the route table is acknowledged. Only
  maintenance mode has a grace period.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import TYPE_CHECKING

from swarmbus.gateway.core.load_balancing.load_balancer import BackendPool, BackendTarget, RandomSource
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficCounters, TrafficSample
from swarmbus.gateway.plane.http.route_policy import RoutePolicy
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker, Listener
from swarmbus.gateway.plane.load_balancing.dialer import TaskProbe
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import DATAGRAMS, RelayHeader
from swarmbus.gateway.plane.mesh_listener import MeshListener
from swarmbus.gateway.plane.messages import (
    MESH,
    PortSettings,
    RouteScaling,
    parse_listener_port_key,
    route_key_to_port_key,
)
from swarmbus.gateway.plane.sni_routing import TlsHandshake
from swarmbus.gateway.plane.tcp_flow import TcpProxyFlow, send_rejection
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import EpollEventLoop, Timer
from swarmbus.gateway.plane.transport.tls_stream import create_server_tls_context
from swarmbus.gateway.plane.udp import DatagramPath, UdpListener, UdpSession
from swarmbus.gateway.plane.udp_multiplexer import IncomingUdpTunnel, OutgoingUdpTunnel

if TYPE_CHECKING:
    from swarmbus.gateway.core.http.hooks import RequestPolicy
    from swarmbus.gateway.plane.http.route_policy import PolicyResources

PORT_SHARE = 3 / 4
"""The fraction of a worker's connection limit that one port may use, unless its settings specify a limit."""
ROUTE_WITHIN_S = 0.5
"""How long a relayed connection waits for its task to appear in the route table.

This is half of the time that the relaying gateway waits for a response.
"""
RELAY_GRACE_S = 3.0
"""How long a removed route's tasks stay reachable for gateways that still have it. It is longer in a large cluster.

The leader waits equally long for those gateways before it stops a task, so no other task has the port by then.
"""
MAINTENANCE_SWEEP_S = 0.25
MAINTENANCE_GRACE_S = 5.0
"""How long a busy connection stays open after its port has entered maintenance mode."""
CHECK_LOST_S = 2.0
AWAITING_MAX = 1024
GONE_MAX = 4096
_NO_SCALING = RouteScaling()


class PublishedPortTable:
    def __init__(self, loop: EpollEventLoop, dice: RandomSource, connections_max: int) -> None:
        self._ports: dict[str, PublishedPort] = {}
        self.connections = ConnectionTracker(loop, self._ports, connections_max)
        self.listeners: dict[str, Listener | UdpListener] = {}
        self._loop = loop
        self._dice = dice
        self._removed_targets: list[BackendTarget] = []
        """Tasks that were removed from their routes but still have connections."""
        self._unrouted: dict[tuple[str, str], tuple[PublishedPort, BackendTarget]] = {}
        """The local tasks of routes that were removed within ``RELAY_GRACE_S``, by route key and task ID."""
        self._traffic: dict[str, TrafficCounters] = {}
        """The counters of each service that has a route or unreported traffic, by its ID."""
        self._closes_lost = False
        self._may_deny_clients = False
        """Whether the access controls may have changed since the open connections were last checked."""
        self._suspect_nodes: set[str] = set()
        self._policies: PolicyResources | None = None
        self._awaiting_route = RouteWaitQueue(loop, self._reject_relayed_connection)
        self._trunks: dict[str, OutgoingUdpTunnel] = {}
        """The connections that carry UDP datagrams to other gateways, by the address of the remote gateway."""

    def route(
        self, key: str, targets: list[BackendTarget], settings: PortSettings, scaling: RouteScaling = _NO_SCALING
    ) -> None:
        """Route a port's new connections to these tasks. Connections to removed tasks stay open."""
        published = self._get_or_create_port(key)
        before, previous_holder_id = published.settings, published.scaling.holder_id
        if settings == before:
            # Keep the old settings object if nothing changed, because pooled connections are reused only while that
            # object stays the same.
            settings = before
        self._apply_scaling(published, scaling, is_redirect=bool(settings.https_port))
        published.configure(settings)
        published.is_routed, published.service_id = True, scaling.service_id
        self._may_deny_clients |= settings is not before
        published.policy = self._build_request_policy(published, targets)
        if settings.tls_ends or published.pool.targets.keys() != {target.task_id for target in targets}:
            published.unserved = ""
        if route_key_to_port_key(key) != key:
            # Create a new TLS context only if necessary, because a new context invalidates all session tickets.
            if published.certificate is None or _get_tls_settings(before) != _get_tls_settings(settings):
                published.certificate = self._get_tls_context(published, settings)
            published.join_shared_port(self._get_or_create_port(route_key_to_port_key(key)))
        for target in targets:
            target.port_key, target.route_key = route_key_to_port_key(key), key
        removed = published.pool.replace(
            targets, self._loop.now, published.load_balancing_policy, scaling.canary_version, scaling.canary_percent
        )
        for target in removed:
            self._track_removed_backend(target)
        for target in published.pool.targets.values():
            if target.draining or settings is not before:
                self.connections.task_pool.discard_all(target)
        if scaling.holder_id not in {None, previous_holder_id}:
            others = (each for each in self._removed_targets if each.task_id != scaling.holder_id)
            self.connections.reset_connections_to({each for each in others if each.route_key == key})
        if not _is_in_maintenance(settings):
            published.maintenance_deadline = float("inf")
        elif not _is_in_maintenance(before):
            published.maintenance_deadline = self._loop.now + MAINTENANCE_GRACE_S
            self._loop.call_later(MAINTENANCE_GRACE_S, self._abort_denied_connections)
            keys, flows = {key, route_key_to_port_key(key)}, self.connections.flows
            direct = (x for x in flows if isinstance(x, TcpProxyFlow) and x.is_counted and x.published.key in keys)
            self._close_idle_tcp_connections(dict.fromkeys(direct, -1), published.maintenance_deadline)
        self._schedule_dead_host_check()
        self._release_idle_connections(published, [*removed, *published.pool.targets.values()])
        self.connections.awaiting_tasks.held.on_route_changed(published)
        for client, preface in self._awaiting_route.pop_routable(key, published.pool.targets):
            self._handle_relayed_connection(client, preface)

    @contextmanager
    def updating_routes(self) -> Iterator[None]:
        """Enclose the changes of one route table, and then close the connections that they deny or made obsolete."""
        before = [(port, _describe_http_entry(port)) for port in self._ports.values() if port.open]
        yield
        if self._may_deny_clients:
            self._abort_denied_connections()
        for port, entry in before:
            if entry is not None and entry != _describe_http_entry(port):
                self._close_http_connections(port)

    def unroute(self, key: str) -> None:
        """Remove a port's route, if it exists.

        A port that had no tasks may already have been deleted when its last listener was closed.
        """
        published = self._ports.get(key)
        if published is None:
            return
        published.is_routed, self._may_deny_clients = False, True
        self._release_service(published)
        published.configure_scaling(_NO_SCALING, TrafficCounters())
        removed = published.pool.replace([], self._loop.now, published.load_balancing_policy)
        for target in removed:
            self._track_removed_backend(target)
        self._release_idle_connections(published, removed)
        if route_key_to_port_key(key) == key:
            published.configure(PortSettings())
            self._remove_port_if_unused(published)
        else:
            published.leave()
            del self._ports[key]
            self._remove_port_if_unused(self._ports[route_key_to_port_key(key)])

    def _release_service(self, published: PublishedPort) -> None:
        """Drop the waiting clients of a service that loses a route, and retain its local tasks for other gateways."""
        self.connections.awaiting_tasks.abandon_all(published)
        grace_s, previous = max(RELAY_GRACE_S, published.scaling.update_delay_s), copy(published)
        for target in published.pool.targets.values():
            if target.local:
                self._unrouted[published.key, target.task_id] = previous, target
                self._loop.call_later(grace_s, partial(self._expire_unrouted, published.key, target.task_id))

    def _expire_unrouted(self, key: str, task_id: str) -> None:
        self._unrouted.pop((key, task_id), None)

    def _apply_scaling(self, published: PublishedPort, scaling: RouteScaling, *, is_redirect: bool) -> None:
        if scaling.service_id != published.scaling.service_id:
            self._release_service(published)
        traffic = self._traffic.setdefault(scaling.service_id, TrafficCounters())
        if not is_redirect:  # A route that only redirects has no part in its service's release.
            traffic.set_canary_step(scaling.canary_version, scaling.canary_percent)
        published.configure_scaling(scaling, traffic)

    def _release_idle_connections(self, published: PublishedPort, targets: list[BackendTarget]) -> None:
        """Close the unshared connections that idle clients keep to draining tasks, because they would delay the drain."""
        if not published.settings.http_head_bytes_max or not any(each.draining and each.open for each in targets):
            return
        from swarmbus.gateway.plane.http.http1_flow import Http1Flow  # noqa: PLC0415 - only HTTP ports load the HTTP parser

        for flow in [flow for flow in self.connections.flows if type(flow) is Http1Flow]:
            self._loop.run_catching_errors(flow.release_draining_task)

    def _build_request_policy(self, published: PublishedPort, targets: list[BackendTarget]) -> RequestPolicy | None:
        """Return the policy for a route's HTTP requests.

        A route without HTTP also needs one for its allow list if it shares a TLS port, because a Host header can name it.
        """
        settings = published.settings
        has_rules = settings.allow or settings.task_options
        if settings.policy is None and not (has_rules and (settings.http_head_bytes_max or settings.is_tls)):
            return None
        if self._policies is None:
            from swarmbus.gateway.plane.http.route_policy import PolicyResources  # noqa: PLC0415 - few ports have a policy

            self._policies = PolicyResources(self.connections, self._ports)
        return RoutePolicy(self._policies, published, (target.task_id for target in targets))

    def list_route_keys(self) -> list[str]:
        return [key for key, published in self._ports.items() if key != MESH and not published.members]

    def listen(self, name: str, sock: socket.socket) -> None:
        """Accept connections on this socket, replacing any listener with the same name."""
        if (replaced := self.listeners.pop(name, None)) is not None:
            replaced.close()
        key = parse_listener_port_key(name)
        published, connections = self._get_or_create_port(key), self.connections
        if key == MESH:
            self.listeners[name] = MeshListener(connections, published, sock, self._handle_relayed_connection)
        elif sock.type == socket.SOCK_DGRAM:
            self.listeners[name] = UdpListener(connections, published, sock, self._open_udp_tunnel_channel)
        else:
            self.listeners[name] = Listener(connections, published, sock, self._handle_client_connection)

    def unlisten(self, name: str) -> None:
        """Stop accepting on a socket. Its existing connections stay open, but HTTP clients must reconnect."""
        listener = self.listeners.pop(name, None)
        if listener is None:
            return
        listener.close()
        if _describe_http_entry(listener.published) is not None:
            self._close_http_connections(listener.published)
        self._remove_port_if_unused(listener.published)

    def end(self, *, listening: bool) -> None:
        """Stop accepting. If ``listening`` is set, shut down the sockets for all processes that share them."""
        for listener in list(self.listeners.values()):
            if listening or isinstance(listener, UdpListener):
                self._loop.run_catching_errors(listener.end)
            else:
                self._loop.run_catching_errors(listener.close)
        self.listeners.clear()
        self.connections.awaiting_tasks.held.is_stopping = True
        for target in self.list_backends():
            self.connections.task_pool.discard_all(target)

    def count_draining_connections(self) -> dict[str, int]:
        """Return the number of open connections of each draining task. On an HTTP port, each has a request in flight."""
        self._removed_targets = [target for target in self._removed_targets if target.open]
        counts: dict[str, int] = {}
        for target in self.list_backends():
            if target.draining and (target.open or not target.is_standby):
                counts[target.task_id] = counts.get(target.task_id, 0) + target.open
        return counts

    def get_failure_reasons_by_route(self) -> dict[str, str]:
        """Return the reason that recent clients weren't served, by route key."""
        now = self._loop.now
        return {key: port.unserved for key, port in self._ports.items() if port.unserved and port.unserved_until > now}

    def probe_refusing_tasks(self) -> list[str]:
        """Probe each task that a route's last client couldn't reach, and return the routes whose task refused it.

        Without the probe, a slow start or a brief partition would be reported until the next client arrives. Other
        tasks aren't probed, because an application may not expect an empty connection.
        """
        ports = [self._ports[key] for key in self.get_failure_reasons_by_route()]
        failed = {port: port.pool.targets[port.failed_task] for port in ports if port.failed_task in port.pool.targets}
        for port, target in failed.items():
            TaskProbe(self.connections, port, target).dial()
        return [port.key for port in failed if port.is_refused]

    def take_traffic_samples(self) -> dict[str, TrafficSample]:
        """Return and reset the traffic of each service that had any, by service ID."""
        now, routed = self._loop.now, {port.scaling.service_id for port in self._ports.values()}
        samples = {key: sample for key, traffic in self._traffic.items() if (sample := traffic.take_sample(now))}
        self._traffic = {key: traffic for key, traffic in self._traffic.items() if key in routed or traffic.in_flight}
        return samples

    def list_backends(self) -> list[BackendTarget]:
        """Return every task that is in a route or still has connections."""
        return [*port.pool.targets.values() for port in self._ports.values()] + self._removed_targets

    def _track_removed_backend(self, target: BackendTarget) -> None:
        """Track a task that was removed from its route, for as long as it has connections."""
        self._awaiting_route.mark_task_removed(target.task_id)
        self.connections.task_pool.discard_all(target)
        if target.open:
            target.draining = True
            self._removed_targets.append(target)
            self._schedule_dead_host_check()

    def _schedule_dead_host_check(self) -> None:
        if not self._closes_lost:
            self._closes_lost = True
            self._loop.call_later(CHECK_LOST_S, self._close_dead_host_connections)

    def _close_dead_host_connections(self) -> None:
        """Close the connections to failed hosts: those that are marked as down, or whose tasks were removed.

        A host may only have lost its connection to the leader, so a connection is closed only if the host doesn't
        respond on it either. A pinned task isn't draining, so its host can get new connections at any time.
        """
        lost = [target for target in self.list_backends() if target.is_node_down] + self._removed_targets
        nodes = {target.node_id for target in lost if (target.open or not target.draining) and not target.local}
        suspects = {node: node in nodes for node in nodes | self._suspect_nodes}
        self._suspect_nodes = nodes
        self.connections.mesh.reset_stalled_connections(suspects)
        self.connections.namespaces.reset_stalled_connections(suspects)
        self._closes_lost = False
        if nodes:
            self._schedule_dead_host_check()

    def _get_tls_context(self, published: PublishedPort, settings: PortSettings) -> object:
        """Return a service's TLS context, or None if it doesn't terminate TLS here or has no usable certificate."""
        # An empty PEM means that the ACME certificate isn't issued yet. The leader reports that, so no error is
        # recorded here.
        if not settings.tls_ends or not settings.tls_pem:
            return None
        try:
            return create_server_tls_context(
                settings.tls_pem, for_http=bool(settings.http_head_bytes_max), http2=settings.http2
            )
        except OSError as error:
            published.record_failure_reason(f"the certificate in its secret is invalid: {error}", float("inf"))
            return None

    def _remove_port_if_unused(self, published: PublishedPort) -> None:
        is_used = published.listeners or published.pool.targets or published.members or published.scaling.hold_s
        if not is_used and self._ports.get(published.key) is published:
            del self._ports[published.key]

    def _close_http_connections(self, port: PublishedPort) -> None:
        """Make a port's HTTP clients reconnect after their requests, because they were accepted with obsolete settings."""
        from swarmbus.gateway.plane.http.http1_flow import Http1Flow  # noqa: PLC0415 - only HTTP ports load the HTTP parser
        from swarmbus.gateway.plane.http.http2_flow import Http2Flow  # noqa: PLC0415

        for flow in list(self.connections.flows):
            if flow.published is port and isinstance(flow, Http1Flow | Http2Flow):
                self._loop.run_catching_errors(flow.close)

    def _abort_denied_connections(self) -> None:
        self._may_deny_clients = False
        review, flows = AccessReview(self._ports.values(), self._loop.now), self.connections.flows
        for flow in list(flows):
            if flow in flows:
                self._loop.run_catching_errors(flow.abort_if_denied, review)

    def _close_idle_tcp_connections(self, transferred: dict[TcpProxyFlow, int], deadline: float) -> None:
        """Close the connections from before a port served HTTP, whose requests would bypass maintenance mode.

        ``transferred`` has their byte counts at the last sweep. An idle connection is assumed to be between requests.
        """
        if self._loop.now >= deadline:
            return
        for flow, count in transferred.items():
            if flow in self.connections.flows and flow.bytes_transferred == count and not flow.awaits_response:
                self._loop.run_catching_errors(flow.close)
        if left := {flow: flow.bytes_transferred for flow in transferred if flow in self.connections.flows}:
            self._loop.call_later(MAINTENANCE_SWEEP_S, partial(self._close_idle_tcp_connections, left, deadline))

    def _get_or_create_port(self, key: str) -> PublishedPort:
        """Return the port with this key, creating one without tasks if necessary."""
        if key not in self._ports:
            pool = BackendPool(self._dice, self._loop.now)
            self._ports[key] = PublishedPort(key, pool, max(1, int(self.connections.connections_max * PORT_SHARE)))
        return self._ports[key]

    # -- new connections

    def _handle_client_connection(self, published: PublishedPort, client: socket.socket, host: str, port: int) -> None:
        connections, settings = self.connections, published.settings
        connections.accepted += 1
        if settings.is_tls:
            handshake = TlsHandshake(connections, published, client, host, port)
            connections.start_flow(handshake, handshake.start)
        elif settings.http_head_bytes_max:
            from swarmbus.gateway.plane.http.http1_flow import Http1Flow  # noqa: PLC0415 - only HTTP ports load the HTTP parser

            http = Http1Flow(connections, published, client, Address(host, port), limits=settings, scheme="http")
            connections.start_flow(http, http.start)
        else:
            flow = TcpProxyFlow(connections, published, client, host, port)
            connections.start_flow(flow, flow.start)

    def _handle_relayed_connection(self, client: FramedTlsSocket, preface: RelayHeader) -> None:
        if preface.key == DATAGRAMS:
            if self.connections.is_stopping:  # New UDP clients would keep arriving over the tunnel.
                self._loop.close_later(client)
                return
            end = IncomingUdpTunnel(self.connections, self._get_or_create_port(MESH), client, self._find_local_task)
            self.connections.start_flow(end, end.start)
            return
        found = self._find_relay_target(preface)
        if found is None and self._awaiting_route.add(client, preface):
            return
        if found is None or not found[1].local:
            self._reject_relayed_connection(client)
            return
        published, target = found
        source, destination = preface.source, preface.destination
        flow = TcpProxyFlow(
            self.connections, published, client, source.host, source.port, only=target, destination=destination
        )
        self.connections.start_flow(flow, flow.dial)

    def _reject_relayed_connection(self, client: FramedTlsSocket) -> None:
        send_rejection(client)
        self.connections.rejected += 1
        self._loop.close_later(client)

    def _find_local_task(self, preface: RelayHeader) -> tuple[PublishedPort, BackendTarget] | None:
        """Return the local task that a relayed connection requests, or None if the route table has no such task."""
        found = self._find_relay_target(preface)
        return None if found is None or not found[1].local else found

    def _find_relay_target(self, preface: RelayHeader) -> tuple[PublishedPort, BackendTarget] | None:
        """Return the task that a relayed connection requests, on any node, or None if it isn't in the route table."""
        published = self._ports.get(preface.key)
        target = None if published is None else published.pool.targets.get(preface.task_id)
        if published is None or target is None:
            return self._unrouted.get((preface.key, preface.task_id))
        return published, target

    def _open_udp_tunnel_channel(self, exchange: UdpSession, preface: RelayHeader) -> DatagramPath:
        """Return a datagram path to a task through the gateway on its node. Raises OSError if there is none."""
        target = exchange.target
        trunk = self._trunks.get(target.via)
        if trunk is None:
            trunk = self._trunks[target.via] = OutgoingUdpTunnel(self.connections, target, self._remove_udp_tunnel)
            trunk.dial()
        return trunk.open_channel(exchange, preface)

    def _remove_udp_tunnel(self, trunk: OutgoingUdpTunnel) -> None:
        """Stop tracking a connection that carries datagrams to another gateway. Safe to call more than once."""
        self._trunks = {via: other for via, other in self._trunks.items() if other is not trunk}


def _get_tls_settings(settings: PortSettings) -> tuple[object, ...]:
    return settings.tls_ends, settings.tls_pem, bool(settings.http_head_bytes_max), settings.http2


class RouteWaitQueue:
    """Holds connections that another gateway relays for a task that isn't in this gateway's route table yet.

    A route table update reaches different gateways a few milliseconds apart. During that time, this gateway may not
    have any of a service's tasks in its table.

    Invariant: a connection never waits for a task that was already removed from the table.
    """

    def __init__(self, loop: EpollEventLoop, reject: Callable[[FramedTlsSocket], None]) -> None:
        self._loop = loop
        self._reject = reject
        self._waiting: dict[FramedTlsSocket, tuple[RelayHeader, Timer]] = {}
        self._gone: dict[str, None] = {}
        """Tasks that were removed from the route table, oldest first."""

    def add(self, client: FramedTlsSocket, preface: RelayHeader) -> bool:
        """Hold a connection until its task appears. Return False if the task was removed or the queue is full."""
        if preface.task_id in self._gone or len(self._waiting) >= AWAITING_MAX:
            return False
        self._waiting[client] = preface, self._loop.call_later(ROUTE_WITHIN_S, partial(self._expire, client))
        return True

    def pop_routable(self, key: str, tasks: Container[str]) -> list[tuple[FramedTlsSocket, RelayHeader]]:
        """Remove and return the connections that are waiting for these tasks of a port."""
        due = [
            (client, preface)
            for client, (preface, _) in self._waiting.items()
            if preface.key == key and preface.task_id in tasks
        ]
        for client, _ in due:
            self._waiting.pop(client)[1].cancel()
        return due

    def mark_task_removed(self, task_id: str) -> None:
        """Record that a task was removed from the route table."""
        self._gone[task_id] = None
        if len(self._gone) > GONE_MAX:
            del self._gone[next(iter(self._gone))]

    def _expire(self, client: FramedTlsSocket) -> None:
        del self._waiting[client]
        self._reject(client)


def _is_in_maintenance(settings: PortSettings) -> bool:
    return settings.policy is not None and settings.policy.maintenance


def _describe_http_entry(port: PublishedPort) -> object:
    """Return the settings that a port applies when it accepts an HTTP connection, or None if it serves no HTTP."""
    serves_http = any(each.settings.http_head_bytes_max for each in port.members.values())
    return (port.settings.is_tls, port.settings.proxy_from) if serves_http else None
