"""Connects to a task, directly or through the gateway on the task's node, and tries another task on failure.

``BackendDialer`` is the base class for everything that needs a connection to a task. Many applications listen on 127.0.0.1 by
default. If a local task refuses a connection on the node's address, the dialer therefore retries on loopback.

Invariants:

- A connection counts toward the open connections of exactly one task, from when the task is selected until it is
  released.
- The dialer makes at most ``ATTEMPTS_MAX`` attempts before it queues or drops the client. Each attempt finishes within
  ``CONNECT_TIMEOUT_S``.
- A task with a Unix socket is never dialed over TCP, where another user could listen.
- A task that timed out is retried if there is no other task.
- A client is dropped only if no task is about to become available.
"""

from __future__ import annotations

import errno
import os
import socket
from abc import ABC, abstractmethod

from swarmbus.gateway.core.load_balancing import proxy_protocol
from swarmbus.gateway.core.load_balancing.load_balancer import STARTUP_GRACE_S, BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.load_balancing.connections import LOCAL_RESOURCE_ERRORS, ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import ACCEPTED, RelayHeader, encode_relay_header
from swarmbus.gateway.plane.mesh.peer_pool import SITE_TIMEOUT_S
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, GONE, WRITE
from swarmbus.gateway.plane.transport.relay import READ_OR_GONE
from swarmbus.gateway.plane.transport.sockets import bind_transparent, new_socket, new_unix_socket, set_nodelay
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address

ATTEMPTS_MAX = 3
OWN_ADDRESS_S = 30.0
"""How long the gateway connects to a task from its own address after a connection from a client's address times out."""
_PROBE_SOURCE = Address("127.0.0.1", 0)


class BackendDialer(ABC):
    __slots__ = (
        "_connections",
        "_dialed_at",
        "_host",
        "_is_transparent",
        "_meter",
        "_only",
        "_preface_sent",
        "_selected",
        "_slow",
        "_source",
        "_target",
        "_tried",
        "_tried_all_addresses",
        "_upstream",
        "_via_namespace",
        "_waits_since",
        "published",
        "wakes_service",
    )

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        source: Address,
        meter: RequestMeter,
        only: BackendTarget | None = None,
    ) -> None:
        """``only`` restricts the connection to a task that another gateway selected."""
        self._connections = connections
        self.published = published
        self._source = source
        self._meter = meter
        self._only = only
        self._selected: bool | None = None
        """Whether the request selected the canary, or None if it didn't select a version."""
        self.wakes_service = True
        self._preface_sent = False
        """Whether the gateway on the task's node has been sent the preface, the message that identifies the task."""
        self._is_transparent = False
        self._via_namespace = False
        """Whether the connection originates in this node's overlay network namespace."""
        self._host = ""
        """The address being dialed."""
        self._tried_all_addresses = True
        """Whether all addresses of the task's node have been tried."""
        self._dialed_at = 0.0
        self._upstream: socket.socket | FramedTlsSocket | None = None
        self._target: BackendTarget | None = None
        self._tried: tuple[BackendTarget, ...] = ()
        self._slow: tuple[BackendTarget, ...] = ()
        """The subset of ``_tried`` that timed out."""
        self._waits_since: float | None = None
        """The time when the client first found no task available."""

    @property
    @abstractmethod
    def _original_destination(self) -> Address:
        """The address that the client connected to."""

    @abstractmethod
    def _on_connected(self, events: int) -> None:
        """Handle an established connection. ``events`` is its epoll event mask."""

    @abstractmethod
    def _drop_client(self) -> None:
        """Handle the failure to reach any task."""

    def dial(self) -> None:
        """Connect to a task that hasn't been tried yet, or drop the client."""
        target = None
        if self._only is not None:
            target = None if self._tried else self._only
        elif len(self._tried) < ATTEMPTS_MAX:
            target = self._choose_backend()
        if target is None:
            if not self._try_queue_client():
                self._drop_client()
            return
        self._target = target
        self._dialed_at = self._connections.loop.now
        self._host = target.dial_at
        self._tried_all_addresses = not target.loopback
        target.open += 1
        target.connections += 1
        self._connections.add_connect_attempt(self, target)
        self._start_connect_attempt(target)

    def redial(self) -> None:
        self._tried, self._slow = () if self._only is None else (self._only,), ()
        self._via_namespace = False
        self._release_attempt()
        self.dial()

    def abandon(self) -> None:
        """Stop waiting for a task, and drop the client."""
        self._release_target()
        self._drop_client()

    def _get_wait_start(self) -> float:
        """Return the time from which the wait for a task is measured."""
        return self._connections.loop.now

    def _try_queue_client(self) -> bool:
        """Queue the client if a task may be about to become available. Return whether it was queued."""
        if self._only is not None:
            # Don't queue a connection that another node's gateway relayed here. That gateway waits instead, and may
            # select another task.
            return False
        if self._waits_since is None:
            self._waits_since = self._get_wait_start()
        self._tried = self._slow = ()
        return self._connections.awaiting_tasks.add(self, self._waits_since)

    def _start_connect_attempt(self, target: BackendTarget) -> None:
        try:
            self._connect(target)
        except OSError as error:
            if error.errno in LOCAL_RESOURCE_ERRORS:
                self.abandon()
            else:
                self._on_connect_error()

    def _choose_backend(self) -> BackendTarget | None:
        target = self._connections.choose_backend(
            self.published, self._source.host, self._tried, self._slow, selected=self._selected
        )
        if target is None:
            others = self.published.pool.targets.values() if self._tried and not self._selected else ()
            standby = next((each for each in others if each.is_standby and each not in self._tried), None)
            return standby or next((slow for slow in self._slow if self.published.pool.is_eligible(slow)), None)
        if len(self._tried) == ATTEMPTS_MAX - 1 and not self._selected:  # This gateway's whole subset may be failing.
            tasks = self.published.pool.targets.values()
            standbys = [each for each in tasks if each.is_standby and each.strikes <= target.strikes]
            lost = self._connections.find_lost_targets((*standbys, target), self._slow)
            return min((*standbys, target), key=lost.__contains__)
        return target

    def on_connect_event(self, events: int) -> None:
        upstream = self._upstream
        assert isinstance(upstream, socket.socket), "an attempt starts with a plain socket"
        if events & GONE and upstream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._on_connect_error()
        elif events & WRITE:
            self._on_connected(events)

    def _record_connect_success(self, target: BackendTarget) -> None:
        connections = self._connections
        connections.cancel_connect_timeout(self)
        connections.remove_connect_attempt(self)
        self.published.pool.record_success(target)
        self.published.unserved = ""
        target.dial_at = self._host
        target.connect_latency.record(connections.loop.now - self._dialed_at)
        if self._waits_since is not None:
            connections.awaiting_tasks.remove(self)
            connections.awaiting_tasks.on_backend_available(self.published)

    def _build_proxy_protocol_header(self) -> bytes:
        """Return the PROXY protocol header to send to the task, if any.

        For a relayed connection, the result is empty, because the gateway on the task's node sends the header.
        """
        version = ((self._target and self._target.options) or self.published.settings).proxy_to
        if version == "none" or not isinstance(self._upstream, socket.socket):
            return b""
        return proxy_protocol.encode(version, self._source, self._original_destination)

    def time_out(self) -> None:
        target = self._target
        assert target is not None, "an attempt has a task"
        if (
            is_namespace_address(target.via, target.node_id)
            and self._connections.loop.now < self._dialed_at + SITE_TIMEOUT_S
        ):
            self._connections.start_connect_timeout(self)
            return
        if target.via:
            self._connections.mesh.get_peer_pool(target).mark_unresponsive()
        if self._via_namespace:
            self._fall_back_from_overlay(is_lost=True)
        else:
            self._on_attempt_failed(timed_out=True)

    def _connect(self, target: BackendTarget) -> None:
        if target.socket_path:
            self._is_transparent = self._via_namespace = False
            self._upstream = unix = new_unix_socket()
            unix.connect(target.socket_path)
            self._watch_connecting_socket(unix)
            return
        if target.forwarded_port and not (target.options or self.published.settings).transparent:
            upstream = self._connections.namespaces.connect_to_task(target)
            if upstream is not None:
                self._via_namespace = True
                self._is_transparent = False
                self._watch_connecting_socket(upstream)
                return
        if target.via:
            self._is_transparent = False
            self._connections.mesh.get_peer_pool(target).acquire(self)
            return
        upstream = self._upstream = new_socket(self._host)
        if not target.local:
            self._connections.namespaces.track_connection(target, upstream)
        self._is_transparent = self._bind_client_address(upstream, target)
        code = upstream.connect_ex((self._host, target.port))
        if code not in {0, errno.EINPROGRESS}:
            raise OSError(code, os.strerror(code))
        self._watch_connecting_socket(upstream)

    def _watch_connecting_socket(self, upstream: socket.socket) -> None:
        self._upstream = upstream
        set_nodelay(upstream)
        number = upstream.fileno()
        self._connections.loop.watch_fd(number, self.on_connect_event, BOTH_ON_EDGE)
        self._connections.new_upstreams[number] = upstream
        self._connections.start_connect_timeout(self)

    def _bind_client_address(self, upstream: socket.socket, target: BackendTarget) -> bool:
        """Use the client's address as the socket's source address, if the port uses transparent proxying.

        Return whether the socket was bound to that address.
        """
        connections = self._connections
        options = target.options or self.published.settings
        if not options.transparent or not connections.client_mark or not target.local:
            return False
        if self._host != target.addr:
            # Don't use the client's address as the source when connecting to a loopback address, because the task's
            # replies couldn't be routed back.
            return False
        if connections.loop.now < target.own_address_until:
            return False
        return bind_transparent(self._source.host, target, upstream, connections.client_mark)

    def on_gateway_connected(self, tls: FramedTlsSocket) -> None:
        self._upstream = tls
        self._preface_sent = False
        tls.uses += 1
        self._connections.loop.set_handler(tls.fileno(), self._on_peer_gateway_event)
        self._connections.start_connect_timeout(self)
        self._on_peer_gateway_event(0)

    def on_gateway_unreachable(self, *, timed_out: bool) -> None:
        self._on_attempt_failed(timed_out=timed_out)

    def _on_peer_gateway_event(self, events: int) -> None:
        """Send the preface, which identifies the task, to the remote gateway, and read whether it accepts."""
        del events
        tls, target = self._upstream, self._target
        assert isinstance(tls, FramedTlsSocket), "gateway connections use TLS"
        assert target is not None, "an attempt has a task"
        reply = bytearray(1)
        try:
            if not self._preface_sent:
                preface = RelayHeader(self.published.key, target.task_id, self._source, self._original_destination)
                tls.send(encode_relay_header(preface))
                self._preface_sent = True
            tls.recv_into(reply)
        except BlockingIOError:
            return
        except OSError:
            self._on_gateway_connection_lost(tls, target)
            return
        if tls.uses == 1:
            self._connections.mesh.save_tls_session(target, tls)
        if reply == ACCEPTED:
            self._on_connected(READ_OR_GONE)
        else:
            self._on_attempt_failed(timed_out=False, is_refused=True)

    def _on_gateway_connection_lost(self, tls: FramedTlsSocket, target: BackendTarget) -> None:
        """Handle a broken connection to a remote gateway.

        If the connection came from the pool, retry on another connection, because the remote gateway may just have
        closed it for being idle.
        """
        if tls.uses == 1:
            self._on_attempt_failed(timed_out=False)
            return
        self._connections.cancel_connect_timeout(self)
        self._connections.loop.close_later(tls)
        self._upstream = None
        self._connections.mesh.get_peer_pool(target).acquire(self)

    def _on_connect_error(self) -> None:
        """Handle a refused connection by trying the other address of the task's node, if there is one."""
        if self._via_namespace:
            self._fall_back_from_overlay(is_lost=False)
            return
        target = self._target
        assert target is not None, "an attempt has a task"
        if self._tried_all_addresses:
            self._on_attempt_failed(timed_out=False, is_refused=not target.via)
            return
        self._tried_all_addresses = True
        self._host = target.loopback if self._host == target.addr else target.addr
        self._close_upstream()
        self._start_connect_attempt(target)

    def _fall_back_from_overlay(self, *, is_lost: bool) -> None:
        """Connect by another path after a connection through the overlay network namespace fails.

        The failure isn't counted against the task.
        """
        target = self._target
        assert target is not None, "an attempt has a task"
        self._via_namespace = False
        self._connections.namespaces.record_failure(target, is_lost=is_lost)
        if is_lost:  # The task's host may be down, so try other tasks first.
            self._release_attempt()
            self.dial()
        else:
            self._close_upstream()
            self._start_connect_attempt(target)

    def _on_attempt_failed(self, *, timed_out: bool, is_refused: bool = False) -> None:
        """Try another task. ``is_refused`` means that the task's node was reached, and refused the connection."""
        self._meter.reached_task = False
        target = self._target
        assert target is not None, "an attempt has a task"
        self._release_attempt()
        now = self._connections.loop.now
        if self._is_transparent and timed_out:
            # Connect from the gateway's own address for a while instead of the client's. The task may be healthy, but
            # have no route back to the client.
            target.own_address_until = now + OWN_ADDRESS_S
        else:
            self.published.pool.record_failure(target, now, timed_out=timed_out)
            # A waiting client's retries aren't counted, because there can be hundreds of them for one request.
            if self._waits_since is None and (timed_out or not target.is_starting(now, STARTUP_GRACE_S)):
                self._meter.record_failed_attempt(target)
            self._tried = (*self._tried, target)
            if timed_out:
                self._slow = (*self._slow, target)
            # Don't record a failure for a connection that another gateway relayed here, unless all tasks are failing.
            # That gateway has other tasks to try.
            if (self._only is None or self.published.pool.all_failing) and not self._is_waking(target, now):
                reason = self._failure_reason(target, timed_out=timed_out, is_refused=is_refused)
                self.published.record_failure_reason(reason, now, target.task_id, is_refused=is_refused)
        self._connections.retried += 1
        self.dial()

    def _is_waking(self, target: BackendTarget, now: float) -> bool:
        """Return whether a failure is expected, because a service that was scaled to zero hasn't started listening."""
        return not target.has_accepted and now < self.published.pool.changed_at + self.published.scaling.hold_s / 2

    @staticmethod
    def _failure_reason(target: BackendTarget, *, timed_out: bool, is_refused: bool) -> str:
        if target.via and not is_refused:
            location = "behind NAT" if is_namespace_address(target.via, target.node_id) else f"at {target.via}"
            return f"no task is reachable through its node's gateway {location}"
        return (
            f"no task responds: {'timed out connecting to' if timed_out else 'nothing is listening on'} "
            f"{target.socket_path or f'{target.addr}:{target.port}'}"
            f"{', or its node is rejecting connections' if target.via else ''}"
        )

    def _release_target(self) -> None:
        if self._waits_since is not None:
            self._connections.awaiting_tasks.remove(self)
        self._release_attempt()

    def _release_attempt(self) -> None:
        if self._target is not None:
            self._target.open -= 1
            if self._target.via:
                self._connections.mesh.get_peer_pool(self._target).cancel_acquire(self)
            self._target = None
            self._connections.remove_connect_attempt(self)
        self._close_upstream()

    def _close_upstream(self) -> None:
        if self._upstream is not None:
            self._connections.cancel_connect_timeout(self)
            self._connections.loop.close_later(self._upstream)
            self._upstream = None


class TaskProbe(BackendDialer):
    """Connects to a task as a client would, and clears its port's failure if that works. It isn't counted as load."""

    def __init__(self, connections: ConnectionTracker, published: PublishedPort, target: BackendTarget) -> None:
        super().__init__(connections, published, _PROBE_SOURCE, RequestMeter(connections.loop), target)

    @property
    def _original_destination(self) -> Address:
        return self._source

    def _on_connected(self, events: int) -> None:
        assert self._target is not None, "an attempt has a task"
        self._record_connect_success(self._target)
        self._release_attempt()

    def _on_attempt_failed(self, *, timed_out: bool, is_refused: bool = False) -> None:
        self._release_attempt()  # Only a client's failure is recorded, so that probing ends.

    def _drop_client(self) -> None:
        """Do nothing, because a probe has no client."""
