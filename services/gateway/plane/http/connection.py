"""The socket and buffers of one side of an HTTP connection.

``plane/http/flow`` creates one for the client and one for each task. This module only moves bytes, and
``core/http/exchanges`` interprets them.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from abc import ABC, abstractmethod
from typing import Protocol

from swarmbus.gateway.core.http.messages import RESPONSE_HEAD_BYTES_MAX, HttpMessageParser
from swarmbus.gateway.core.http.peer import BUFFERED_BYTES_MAX, HttpPeerBuffers
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, GONE, READ
from swarmbus.gateway.plane.transport.relay import CHUNK_BYTES, SharedWorkerResources
from swarmbus.gateway.plane.transport.tls_stream import RECORD_BYTES_MAX, TlsStream
from swarmbus.kit import portable

FLUSH_THRESHOLD_BYTES = 1 << 16
"""This much output is sent immediately. Less waits for more data, or for the end of the event loop iteration."""
_ACK_TIMEOUT_MS = 3000
"""The time in which a healthy host is expected to send a TCP acknowledgment for a request."""


class HttpConnectionCallbacks(Protocol):
    def on_socket_ready(self) -> None:
        """Handle a socket that has become readable or writable."""

    def abort(self) -> None:
        """Close the connection immediately."""


class HttpEndpoint(HttpPeerBuffers, ABC):
    """One side of a proxied exchange: a connection or an HTTP/2 stream."""

    __slots__ = ("may_read",)
    may_read: bool

    def has_unread_data(self) -> bool:
        return self.may_read or bool(self.reader.data)

    @abstractmethod
    def read(self) -> bool:
        """Pass received data to the reader. Return False if none is available. Raises OSError."""

    @abstractmethod
    def flush(self) -> bool:
        """Write as much of ``outbox`` as possible. Return True if it was full and now has space. Raises OSError."""


class HttpConnection(HttpEndpoint):
    __slots__ = ("_peer_closed", "_shared", "_tls", "owner", "sock")

    def __init__(
        self,
        shared: SharedWorkerResources,
        sock: socket.socket | FramedTlsSocket | TlsStream,
        reader: HttpMessageParser,
        owner: HttpConnectionCallbacks,
    ) -> None:
        super().__init__(reader)
        self.sock = sock
        self._tls = None if isinstance(sock, socket.socket) else sock
        self.may_read = self._tls is not None
        """Whether data may have arrived since the last empty read. For plain sockets, epoll events set this flag."""
        self._peer_closed = False
        """Whether epoll reported that the peer closed the connection. If so, reads continue until EOF.

        Otherwise, reading stops after a read that doesn't fill the buffer.
        """
        self._shared = shared
        self.owner: HttpConnectionCallbacks | None = owner
        """None while the connection is pooled, and after it is closed."""

    @property
    def has_peer_closed(self) -> bool:
        return self._peer_closed

    def register_with_event_loop(self) -> None:
        self._shared.loop.watch_fd(self.sock.fileno(), self.on_event, BOTH_ON_EDGE)

    def take_over_socket_events(self) -> None:
        """Become the socket's event handler, and re-arm epoll to repeat events that the previous handler received."""
        self._shared.loop.watch_or_update_fd(self.sock.fileno(), self.on_event, BOTH_ON_EDGE)

    def on_event(self, events: int) -> None:
        if events & READ or self._tls is not None:
            self.may_read = True
        if events & GONE:
            self._peer_closed = self.may_read = True
        if self.owner is not None:
            self.owner.on_socket_ready()
        elif not self.is_quiet():
            self.abort()

    def abort(self) -> None:
        if self.owner is not None:
            self.owner.abort()

    def is_quiet(self) -> bool:
        """Return whether an idle connection is still usable, which requires that the peer has sent nothing."""
        try:
            return not (self.read() or self.at_eof or self.is_leaving)
        except OSError:
            return False

    def read(self) -> bool:
        if self.at_eof or not self.may_read:
            return False
        tls = self._tls
        try:
            if tls is None:
                data = self.sock.recv(CHUNK_BYTES)
                self.may_read = self._peer_closed or len(data) == CHUNK_BYTES
            else:
                data = tls.recv(RECORD_BYTES_MAX)
                # The pool checks a connection only if ``may_read`` is set, and must discard one to a stopping node.
                self.may_read = self._peer_closed or tls.is_leaving or tls.has_unread_data()
        except BlockingIOError:
            self.may_read = False
            return False
        if data:
            self.reader.data += data
        else:
            self.at_eof = True
            self.may_read = False
            self.reader.end()
        return True

    def flush(self) -> bool:
        data, sent = self.outbox, 0
        size = len(data)
        try:
            while sent < size:
                sent += self.sock.send(memoryview(data)[sent:] if sent else data)
        except BlockingIOError:
            self.outbox = data[sent:]
        else:
            self.outbox = b""
        return size > BUFFERED_BYTES_MAX and not self.is_output_full()

    def close(self) -> None:
        self.owner = None
        self._shared.loop.close_later(self.sock)


class TaskConnection(HttpConnection):
    """A connection to a task, which the worker's pool holds between requests."""

    __slots__ = ("_pool", "client_ip", "reserved_for", "settings", "target")

    def __init__(
        self,
        connections: ConnectionTracker,
        sock: socket.socket | FramedTlsSocket,
        owner: HttpConnectionCallbacks,
        target: BackendTarget,
        settings: PortSettings,
    ) -> None:
        super().__init__(connections.shared, sock, HttpMessageParser(RESPONSE_HEAD_BYTES_MAX), owner)
        self._pool = connections.task_pool
        self.target = target
        self.reserved_for: object = None
        self.client_ip = ""
        self.settings = settings
        """The route's settings when the connection was opened."""
        # Don't share a task connection between clients if it uses the PROXY protocol or transparent proxying, because
        # the task then associates the connection with one client.
        self.is_shared = (options := target.options or settings).proxy_to == "none" and not options.transparent

    @property
    def is_leaving(self) -> bool:
        return self._tls is not None and self._tls.is_leaving

    @property
    def unread_bytes(self) -> int:
        """The size of the response data that was received but not yet forwarded."""
        return len(self.reader.data)

    def abort(self) -> None:
        self._pool.discard(self)
        super().abort()

    def apply_ack_timeout(self) -> None:
        """Enable the TCP acknowledgment timeout (TCP_USER_TIMEOUT) if ``needs_ack`` is set, and otherwise disable it."""
        timeout = struct.pack("i", _ACK_TIMEOUT_MS if self.needs_ack else 0)
        self.sock.setsockopt(socket.IPPROTO_TCP, portable.TCP_USER_TIMEOUT, timeout)

    def discard_output(self) -> None:
        """Discard pending output because the peer stopped reading.

        Data that the peer has already sent, such as a response, is still read.
        """
        self.outbox = b""
        self.may_read = self._peer_closed = True

    def close(self) -> None:
        # Clear the TCP acknowledgment timeout, because another client may reuse this connection.
        if self.needs_ack and isinstance(self.sock, FramedTlsSocket):
            self.needs_ack = False
            with contextlib.suppress(OSError):
                self.apply_ack_timeout()
        super().close()
