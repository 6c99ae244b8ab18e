"""Accepts connections from other gateways.

A connection is admitted after the other gateway authenticates and sends a preface, which is the frame that identifies
the port, the task, and the client.

Invariants:

- A connection that doesn't complete its preface in time is closed.
- When a connection's client finishes, the connection stays open for the other gateway's next client.
"""

from __future__ import annotations

import socket
from collections.abc import Callable

from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker, Listener
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.mesh.connector import PREFACE_BYTES_MAX, RelayHeader, decode_relay_header
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, Timer

PREFACE_TIMEOUT_S = 3.0
PENDING_MAX = 1000
"""The maximum number of connections that haven't sent their first frame yet.

At the limit, the oldest connection is closed, because real gateways send that frame immediately.
"""
IDLE_TIMEOUT_S = 90.0
"""How long an idle connection is kept open for reuse. The other gateway normally closes it before this timeout."""
IDLE_MAX = 1000


class MeshListener(Listener):
    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        sock: socket.socket,
        admit: Callable[[FramedTlsSocket, RelayHeader], None],
    ) -> None:
        self.admit = admit
        self._pending: dict[PendingConnection, None] = {}
        self._idle: dict[PendingConnection, None] = {}
        """Authenticated connections that have finished serving a client and are waiting for the next one."""
        super().__init__(connections, published, sock, self._on_accept)

    def remove(self, pending: PendingConnection) -> None:
        """Stop tracking a connection that sent its preface or was closed."""
        self._pending.pop(pending, None)
        self._idle.pop(pending, None)

    def end(self) -> None:
        """Stop listening without accepting the connections that are in the backlog.

        Other gateways switch to another route anyway, and unknown peers could keep the backlog full indefinitely.
        """
        self._shut_down_shared_socket()

    def close(self) -> None:
        """Stop accepting, and close the idle connections. A connection without its first preface is still served."""
        super().close()
        for idle in list(self._idle):
            idle.close()

    def release(self, tls: FramedTlsSocket) -> bool:
        """Keep a connection open for the peer gateway's next client."""
        if self._is_closed:
            return False
        if len(self._idle) >= IDLE_MAX:
            next(iter(self._idle)).close()
        pending = PendingConnection(self._connections, self, tls, is_reused=True)
        self._idle[pending] = None
        self._connections.loop.watch_or_update_fd(tls.fileno(), pending.on_event, BOTH_ON_EDGE)
        pending.on_event(0)
        return True

    def _on_accept(self, published: PublishedPort, client: socket.socket, host: str, port: int) -> None:
        del published, host, port
        try:
            tls = self._connections.mesh.start_server_tls(client)
        except OSError:
            client.close()
            return
        if len(self._pending) >= PENDING_MAX:
            next(iter(self._pending)).close()
        pending = PendingConnection(self._connections, self, tls)
        self._pending[pending] = None
        self._connections.loop.watch_fd(tls.fileno(), pending.on_event, BOTH_ON_EDGE)


class PendingConnection:
    """A connection from another gateway that hasn't yet sent the preface frame, which identifies the client and task."""

    def __init__(
        self, connections: ConnectionTracker, listener: MeshListener, tls: FramedTlsSocket, *, is_reused: bool = False
    ) -> None:
        """``is_reused`` means that the connection is authenticated and has already served a client."""
        self._connections = connections
        self._listener = listener
        self._tls = tls
        self._handshake_done = is_reused
        self._is_drained = not is_reused
        self._timer: Timer = connections.loop.call_later(IDLE_TIMEOUT_S if is_reused else PREFACE_TIMEOUT_S, self.close)
        self._buffer = bytearray(PREFACE_BYTES_MAX)

    def on_event(self, events: int) -> None:
        del events
        try:
            if not self._handshake_done:
                self._tls.handshake()
                self._handshake_done = True
                if not self._connections.mesh.is_cluster_member(self._tls.peer_certificate_subject):
                    raise ConnectionRefusedError("the routing mesh peer is not a node of this cluster")
                self._tls.reuse = self._listener.release
            if not self._is_drained:
                self._tls.reset_for_reuse(self._buffer)
                self._is_drained = True
            count = self._tls.recv_into(self._buffer)
            preface = decode_relay_header(bytes(self._buffer[:count]))
        except BlockingIOError:
            return
        except OSError, ValueError:
            self.close()
            return
        self._timer.cancel()
        self._listener.remove(self)
        self._connections.loop.unwatch_fd(self._tls.fileno())
        self._listener.admit(self._tls, preface)

    def abort(self) -> None:
        self.close()

    def close(self) -> None:
        self._timer.cancel()
        self._tls.reuse = None
        self._connections.loop.close_later(self._tls)
        self._listener.remove(self)
