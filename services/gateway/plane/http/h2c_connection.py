"""A connection to a task that uses HTTP/2 without TLS, as gRPC servers do.

It carries one stream at a time, so it is pooled, drained, and retried like an HTTP/1.1 connection.

Invariant: the socket is always read, because window updates and pings arrive on it. The stream's window limits how
much of a response is buffered.
"""

from __future__ import annotations

import socket

from swarmbus.gateway.core.http.http2_messages import StreamReader, format_request_head
from swarmbus.gateway.core.http.http2_session import HTTP_1_1_REQUIRED, Http2Error, Http2Session
from swarmbus.gateway.core.http.messages import CHUNKED, RESPONSE_HEAD_BYTES_MAX, MalformedMessage, Request
from swarmbus.gateway.core.http.peer import BUFFERED_BYTES_MAX
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.http.connection import HttpConnectionCallbacks, TaskConnection
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.framed_tls import FramedTlsSocket

READS_PER_TURN = 32


class H2cConnection(TaskConnection):
    __slots__ = ("_is_broken", "_is_closed", "_method", "_session", "_stream_id")
    reader: StreamReader

    def __init__(
        self,
        connections: ConnectionTracker,
        sock: socket.socket | FramedTlsSocket,
        owner: HttpConnectionCallbacks,
        target: BackendTarget,
        settings: PortSettings,
    ) -> None:
        super().__init__(connections, sock, owner, target, settings)
        self.reader = StreamReader(0)
        self._session = Http2Session(self, RESPONSE_HEAD_BYTES_MAX, is_client=True)
        self._stream_id = 0
        self._method = b""
        self._is_broken = self._is_closed = False

    @property
    def is_leaving(self) -> bool:
        return self._is_broken or self._session.is_going_away or bool(self._session.streams) or super().is_leaving

    @property
    def unread_bytes(self) -> int:
        return len(self.reader.received) + len(self.reader.data)

    def on_event(self, events: int) -> None:
        del events
        self._receive_frames()

    def _receive_frames(self) -> None:
        if self._is_closed:
            return
        shared = self._shared
        try:
            for _ in range(0 if self._is_broken else READS_PER_TURN):
                count = self.sock.recv_into(shared.buffer)
                if not count:
                    raise ConnectionResetError
                self._session.receive(shared.view[:count].tobytes(), shared.loop.now)
            if not self._is_broken:
                shared.loop.call_soon(self._receive_frames)
        except BlockingIOError:
            pass
        except OSError, Http2Error, MalformedMessage:
            self._is_broken = True
        self._send_frames()
        self.may_read = True
        super().on_event(0)

    def _send_frames(self) -> None:
        try:
            self.flush()
        except OSError:
            self.discard_output()

    def is_quiet(self) -> bool:
        self.may_read = False
        return not self.is_leaving

    def read(self) -> bool:
        reader = self.reader
        if reader.has_unread:
            self._session.consume(self._stream_id, reader.read())
            self._send_frames()
        elif self._is_broken and not self.at_eof:
            self.at_eof = True
        else:
            self.may_read = False
        return self.may_read

    def flush(self) -> bool:
        self.outbox += self._session.take_output()
        return super().flush()

    def is_output_full(self) -> bool:
        return bool(self._session.blocked) or len(self.outbox) > BUFFERED_BYTES_MAX

    def is_clean_after(self, request: Request, status: int) -> bool:
        """Return True, because frames delimit every message."""
        del request, status
        return True

    def send_request(self, request: Request, forwarding_lines: bytes, upgrade: bytes) -> int:
        del upgrade
        self.reader = StreamReader(CHUNKED)
        self._stream_id, self._method = self._session.open_stream(), request.method
        lines = format_request_head(request, forwarding_lines)
        self._session.send_headers(self._stream_id, lines, is_end=not request.length)
        self.outbox += self._session.take_output()
        return len(lines)

    def send_body(self, content: bytes) -> None:
        self._session.send_data(self._stream_id, content)
        self.outbox += self._session.take_output()

    def end_body(self, trailers: bytes) -> None:
        self._session.send_data(self._stream_id, b"", trailers[2:])
        self.outbox += self._session.take_output()

    def close(self) -> None:
        self._is_closed = True
        # The session refers back to this object, so release the buffers without waiting for the garbage collector.
        self._session.release_buffers()
        self.reader, self.outbox = StreamReader(0), b""
        super().close()

    # -- callbacks from Http2Session

    def on_headers(self, stream_id: int, lines: bytes | None, is_end: bool, is_new: bool) -> None:
        del stream_id, is_new
        self.reader.add_response_headers(lines, self._method, is_end)

    def on_data(self, stream_id: int, content: bytes, is_end: bool) -> None:
        del stream_id
        self.reader.add_response_content(content, is_end)

    def on_reset(self, stream_id: int, code: int) -> None:
        del stream_id
        self._is_broken = True
        # Don't pass HTTP_1_1_REQUIRED on to the client. The client would retry over HTTP/1.1, but the gateway would
        # still use HTTP/2 to reach this task.
        self.reset_code = 0 if code == HTTP_1_1_REQUIRED else code

    def on_writable(self, stream_id: int) -> None:
        """Do nothing, because the owner is notified after every event."""
