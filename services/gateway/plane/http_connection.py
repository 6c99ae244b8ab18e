"""The socket and buffers of one side of an HTTP connection.

``http_flow`` creates one for the client and one for each task. This module only moves bytes, and
``core/http_exchanges`` interprets them.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import Protocol

from swarmbus.gateway.core.http_messages import HttpMessageParser
from swarmbus.gateway.core.http_peer import BUFFERED_BYTES_MAX, HttpPeerBuffers
from swarmbus.gateway.plane.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.loop import BOTH_ON_EDGE, GONE, READ
from swarmbus.gateway.plane.relay import SharedWorkerResources
from swarmbus.gateway.plane.tls_stream import TlsStream

FLUSH_THRESHOLD_BYTES = 1 << 16
_ACK_TIMEOUT_MS = 3000
"""The time in which a healthy host is expected to send a TCP acknowledgment for a request."""


class HttpConnectionCallbacks(Protocol):
    def on_socket_ready(self) -> None:
        """Handle a socket that has become readable or writable."""

    def abort(self) -> None:
        """Close the connection immediately."""


class HttpConnection(HttpPeerBuffers):
    __slots__ = ("_is_raw", "_owner", "_peer_closed", "_shared", "may_read", "sock")

    def __init__(
        self,
        shared: SharedWorkerResources,
        sock: socket.socket | FramedTlsSocket | TlsStream,
        reader: HttpMessageParser,
        owner: HttpConnectionCallbacks,
    ) -> None:
        super().__init__(reader)
        self.sock = sock
        self._is_raw = isinstance(sock, socket.socket)
        self.may_read = not self._is_raw
        """Whether data may have arrived since the last empty read. For plain sockets, epoll events set this flag."""
        self._peer_closed = False
        """Whether epoll reported that the peer closed the connection. If so, reads continue until EOF.

        Otherwise, reading stops after a read that doesn't fill the buffer.
        """
        self._shared = shared
        self._owner = owner

    @property
    def is_leaving(self) -> bool:
        return isinstance(self.sock, FramedTlsSocket) and self.sock.is_leaving

    def register_with_event_loop(self) -> None:
        self._shared.loop.watch_fd(self.sock.fileno(), self.on_event, BOTH_ON_EDGE)

    def take_over_socket_events(self) -> None:
        """Become the socket's event handler, and re-arm epoll to repeat events that the previous handler received."""
        self._shared.loop.watch_or_update_fd(self.sock.fileno(), self.on_event, BOTH_ON_EDGE)

    def on_event(self, events: int) -> None:
        if events & READ or not self._is_raw:
            self.may_read = True
        if events & GONE:
            self._peer_closed = self.may_read = True
        self._owner.on_socket_ready()

    def abort(self) -> None:
        self._owner.abort()

    def apply_ack_timeout(self) -> None:
        """Enable the TCP acknowledgment timeout (TCP_USER_TIMEOUT) if ``needs_ack`` is set, and otherwise disable it."""
        timeout = struct.pack("i", _ACK_TIMEOUT_MS if self.needs_ack else 0)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout)

    def has_unread_data(self) -> bool:
        return self.may_read or bool(self.reader.data)

    def read(self) -> bool:
        """Pass received data to the reader. Return False if none is available. Raises OSError."""
        if self.at_eof or not self.may_read:
            return False
        shared = self._shared
        try:
            count = self.sock.recv_into(shared.buffer)
        except BlockingIOError:
            self.may_read = False
            return False
        if not count:
            self.at_eof = True
            self.may_read = False
            self.reader.end()
            return True
        self.may_read = count == len(shared.buffer) or self._peer_closed or not self._is_raw
        data, reader = bytes(shared.view[:count]), self.reader
        reader.data = reader.data + data if reader.data else data
        return True

    def flush(self) -> bool:
        """Write as much as possible. Return True if the buffer was full and now has space. Raises OSError."""
        data, sent = self.outbox, 0
        try:
            while sent < len(data):
                sent += self.sock.send(memoryview(data)[sent:] if sent else data)
        except BlockingIOError:
            self.outbox = data[sent:]
        else:
            self.outbox = b""
        return len(data) > BUFFERED_BYTES_MAX and not self.is_output_full()

    def discard_output(self) -> None:
        """Discard pending output because the peer stopped reading.

        Data that the peer has already sent, such as a response, is still read.
        """
        self.outbox = b""
        self.may_read = self._peer_closed = True

    def should_flush(self) -> bool:
        """Return whether enough output is buffered to send it now, without waiting to batch it with more data."""
        return len(self.outbox) >= FLUSH_THRESHOLD_BYTES

    def close(self) -> None:
        # Clear the TCP acknowledgment timeout, because another client may reuse this connection.
        if self.needs_ack and isinstance(self.sock, FramedTlsSocket):
            self.needs_ack = False
            with contextlib.suppress(OSError):
                self.apply_ack_timeout()
        self._shared.loop.close_later(self.sock)
