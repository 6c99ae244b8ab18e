"""Pools connections to the gateways of other nodes.

There is one pool for each remote gateway. A TLS handshake costs more than the rest of a short connection, so a
connection is reused after its client finishes.

Invariants:

- At most ``HANDSHAKES_MAX`` handshakes with a gateway are in progress at a time. A burst of clients therefore waits in
  a queue instead of timing out.
- A connection is reused only after all remaining data from its previous use has been read and discarded.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from typing import Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, GONE, WRITE, EpollEventLoop, Timer
from swarmbus.gateway.plane.transport.relay import SharedWorkerResources
from swarmbus.gateway.plane.transport.sockets import enable_keepalive
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address

HANDSHAKES_MAX = 32
IDLE_MAX = 64
UNUSED_S = 30.0
AGE_MAX_S = 3600.0
"""The maximum age at which a connection is reused. The limit ensures that certificates are verified again."""
CONNECT_TIMEOUT_S = 1.0
SITE_TIMEOUT_S = 3.0
"""The connect timeout toward a node behind NAT, which allows for a lost packet."""
HANDSHAKE_TIMEOUT_S = 3.0
DRAIN_TIMEOUT_S = 1.0
PROBE_INTERVAL_S = 1.0
"""The interval between probes of an unresponsive gateway."""


class MeshTransport(Protocol):
    create_socket: Callable[[str, str], socket.socket]

    def start_client_tls(self, sock: socket.socket, target: BackendTarget) -> FramedTlsSocket:
        """Start TLS with the gateway of a task's node. Raises OSError on failure."""


class PeerConnectionWaiter(Protocol):
    def on_gateway_connected(self, tls: FramedTlsSocket) -> None:
        """Receive a connection from the pool."""

    def on_gateway_unreachable(self, *, timed_out: bool) -> None:
        """Handle the failure to connect to the gateway."""


class PeerConnectionPool:
    """The connection pool for the gateway of one other node."""

    def __init__(
        self,
        shared: SharedWorkerResources,
        target: BackendTarget,
        transport: MeshTransport,
        unresponsive: set[PeerConnectionPool],
        unused: Callable[[PeerConnectionPool], None],
    ) -> None:
        """Create the pool for the node of ``target``, which can be any task on that node.

        ``unresponsive`` is the shared set of unresponsive peers. ``unused`` is called when this pool has been idle for a
        while.
        """
        self._shared = shared
        self._loop = shared.loop
        self._transport = transport
        self._unresponsive = unresponsive
        self._unused = unused
        self._target = target
        self._waiting: dict[PeerConnectionWaiter, None] = {}
        self._attempts = 0
        self._connected_at = float("-inf")
        """The time of the last successful handshake."""
        self._failed_at = float("-inf")
        """The time of the last failed connection attempt."""
        self._idle: dict[IdleConnection, None] = {}
        """Connections that are ready for a client. The most recently used one is taken first."""
        self._closes_unused = False

    def acquire(self, dialer: PeerConnectionWaiter) -> None:
        """Request a connection. The dialer's ``on_gateway_connected`` or ``on_gateway_unreachable`` is called now or later."""
        if self._idle:
            self._loop.run_catching_errors(dialer.on_gateway_connected, self._idle.popitem()[0].tls)
            return
        self._waiting[dialer] = None
        self._connect_for_waiters()

    def cancel_acquire(self, dialer: PeerConnectionWaiter) -> None:
        """Withdraw a dialer's request for a connection. Does nothing if the dialer isn't waiting."""
        self._waiting.pop(dialer, None)

    def mark_unresponsive(self) -> None:
        """Mark the gateway as unresponsive after a client connection timed out, until a new handshake succeeds."""
        self._unresponsive.add(self)
        if not self._attempts:
            self._start_connect_attempt()

    def probe_gateway(self) -> None:
        """Probe the gateway, unless an attempt is in progress or failed recently."""
        if not self._attempts and self._loop.now >= self._failed_at + PROBE_INTERVAL_S:
            self._start_connect_attempt()

    def release(self, tls: FramedTlsSocket) -> bool:
        """Return a connection to the pool after its client finished. Return False if it can't be reused."""
        if len(self._idle) >= IDLE_MAX or self._loop.now - tls.since > AGE_MAX_S:
            return False
        IdleConnection(self._shared, self, tls)
        return True

    def add_ready_connection(self, idle: IdleConnection) -> None:
        """Pass a ready connection to the dialer that has waited longest, or add it to the idle pool."""
        if self._waiting:
            dialer = next(iter(self._waiting))
            del self._waiting[dialer]
            self._loop.run_catching_errors(dialer.on_gateway_connected, idle.tls)
            return
        self._idle[idle] = None
        self._schedule_idle_cleanup()

    def remove(self, idle: IdleConnection) -> None:
        self._idle.pop(idle, None)
        idle.tls.reuse = None
        self._loop.close_later(idle.tls)

    def discard_idle_connections(self) -> None:
        """Close all idle connections, because this node has new certificates."""
        self._unresponsive.discard(self)
        for idle in list(self._idle):
            self.remove(idle)

    def on_connected(self, tls: FramedTlsSocket) -> None:
        """Handle a completed handshake."""
        tls.since = self._connected_at = self._loop.now
        tls.reuse = self.release
        self._unresponsive.discard(self)
        self._attempts -= 1
        self.add_ready_connection(IdleConnection(self._shared, self, tls, is_ready=True))
        self._connect_for_waiters()

    def on_connect_failed(self, since: float, *, timed_out: bool) -> None:
        """Handle the failure of a connection attempt that started at the time ``since``.

        Normally, every waiting dialer is notified so that it tries another task. If another attempt has succeeded since
        this one started, the gateway is still reachable, and only the first dialer is notified.
        """
        self._attempts -= 1
        self._failed_at = self._loop.now
        waiting = list(self._waiting)
        if self._connected_at >= since:
            waiting = waiting[:1]
        else:
            self._unresponsive.add(self)
        for dialer in waiting:
            del self._waiting[dialer]
        for dialer in waiting:
            self._loop.run_catching_errors(dialer.on_gateway_unreachable, timed_out=timed_out)
        self._connect_for_waiters()

    def _connect_for_waiters(self) -> None:
        while self._attempts < min(HANDSHAKES_MAX, len(self._waiting)):
            self._start_connect_attempt()

    def _start_connect_attempt(self) -> None:
        self._attempts += 1
        ConnectAttempt(self._loop, self, self._target, self._transport).start()
        self._schedule_idle_cleanup()

    def _schedule_idle_cleanup(self) -> None:
        if not self._closes_unused:
            self._closes_unused = True
            self._loop.call_later(UNUSED_S, self._close_unused)

    def _close_unused(self) -> None:
        """Close the connections that have been idle for ``UNUSED_S``."""
        since = self._loop.now - UNUSED_S
        for idle in [idle for idle in self._idle if idle.since <= since]:
            self.remove(idle)
        self._closes_unused = False
        if self._idle or self._waiting or self._attempts or self._failed_at > since:
            self._schedule_idle_cleanup()
        else:
            self._unused(self)


class IdleConnection:
    def __init__(
        self, shared: SharedWorkerResources, pool: PeerConnectionPool, tls: FramedTlsSocket, *, is_ready: bool = False
    ) -> None:
        self.tls = tls
        self.since = shared.loop.now
        self._shared = shared
        self._pool = pool
        self._is_ready = is_ready
        self._timer: Timer | None = None
        shared.loop.watch_or_update_fd(tls.fileno(), self._on_event, BOTH_ON_EDGE)
        if not is_ready:
            self._timer = shared.loop.call_later(DRAIN_TIMEOUT_S, self._close)
            self._on_event(0)

    def abort(self) -> None:
        self._close()

    def _on_event(self, events: int) -> None:
        """Discard the remaining data from the connection's previous use.

        If more arrives later, close the connection.
        """
        del events
        buffer = self._shared.buffer
        try:
            if not self._is_ready:
                self.tls.reset_for_reuse(buffer)
                self._is_ready = True
                self._cancel_timer()
                self._pool.add_ready_connection(self)
                return
            self.tls.recv_into(buffer)
        except BlockingIOError:
            if not self.tls.is_leaving:
                return
        except OSError:
            pass  # The remote gateway closed the connection.
        self._close()

    def _close(self) -> None:
        self._cancel_timer()
        self._pool.remove(self)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class ConnectAttempt:
    """A connection attempt to a gateway."""

    def __init__(
        self, loop: EpollEventLoop, pool: PeerConnectionPool, target: BackendTarget, transport: MeshTransport
    ) -> None:
        self._loop = loop
        self._transport = transport
        self._pool = pool
        self._target = target
        self._sock: socket.socket | FramedTlsSocket | None = None
        self._since = loop.now
        timeout_s = SITE_TIMEOUT_S if is_namespace_address(target.via, target.node_id) else CONNECT_TIMEOUT_S
        self._timer = loop.call_later(timeout_s, self._on_timeout)

    def start(self) -> None:
        """Start connecting. The result is reported in a later event loop iteration."""
        host, _, port = self._target.via.rpartition(":")
        try:
            self._sock = self._transport.create_socket(host.strip("[]"), self._target.node_id)
            enable_keepalive(self._sock)
            code = self._sock.connect_ex((host.strip("[]"), int(port)))
            if code not in {0, errno.EINPROGRESS}:
                raise OSError(code, os.strerror(code))
        except OSError:
            self._loop.call_soon(self._fail)
            return
        self._loop.watch_fd(self._sock.fileno(), self._on_event, BOTH_ON_EDGE)

    def abort(self) -> None:
        self._fail()

    def _on_event(self, events: int) -> None:
        loop = self._loop
        try:
            if isinstance(self._sock, socket.socket):
                if events & GONE and (code := self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    raise OSError(code, os.strerror(code))
                if not events & WRITE:
                    return
                self._sock = self._transport.start_client_tls(self._sock, self._target)
                self._timer.cancel()
                self._timer = loop.call_later(HANDSHAKE_TIMEOUT_S, self._on_timeout)
            assert isinstance(self._sock, FramedTlsSocket), "there is a connection"
            self._sock.handshake()
        except BlockingIOError:
            return
        except OSError, ValueError:
            self._fail()
            return
        self._timer.cancel()
        self._pool.on_connected(self._sock)

    def _on_timeout(self) -> None:
        self._fail(timed_out=True)

    def _fail(self, *, timed_out: bool = False) -> None:
        self._timer.cancel()
        if self._sock is not None:
            self._loop.close_later(self._sock)
        self._pool.on_connect_failed(self._since, timed_out=timed_out)
