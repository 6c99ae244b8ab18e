"""A client's HTTP/2 connection. It moves frames between the socket and the session, and schedules the streams.

Invariants:

- Each stream counts as one of the worker's connections.
- A stream starts only after all data that was read with it has been parsed, so a stream that is reset immediately
  never reaches a task.
- A client has no more new connections to tasks than a browser that uses HTTP/1.1.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Container
from functools import partial
from operator import attrgetter

from swarmbus.gateway.core.http.headers import BadRequest, GatewayResponse
from swarmbus.gateway.core.http.http2_messages import RequestHeadParser
from swarmbus.gateway.core.http.http2_session import PROTOCOL_ERROR, REFUSED_STREAM, Http2Error, Http2Session
from swarmbus.gateway.core.http.messages import HttpMessageParser, MalformedMessage
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.http.client_info import HttpClientInfo
from swarmbus.gateway.plane.http.connection import HttpConnection
from swarmbus.gateway.plane.http.http2_stream import StreamFlow, send_local_response
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.resources.http2_memory import Http2MemoryGuard
from swarmbus.gateway.plane.transport.lingering_close import LingeringClose
from swarmbus.gateway.plane.transport.loop import Timer
from swarmbus.gateway.plane.transport.tls_stream import TlsStream
from swarmbus.kit import portable

READS_PER_TURN = 4
NEW_CONNECTIONS_MAX = 6
NEW_FOR_S = 0.1
"""A task connection is new until it produces a response, or until it is established and about this old.

Without the limit on new connections, one page load overflows the listen backlog of small servers.
"""
UNSENT_BYTES_MAX = 1 << 16
"""The amount of a download that can be queued ahead of a small response, both here and in the kernel."""
STOP_READING_BYTES = 1 << 20
"""While this much is unsent, the client isn't read."""
OPEN_HEADS_BYTES_MAX = 1 << 20
"""The total size of the headers of all open streams. A short header block can refer to long fields."""
UPLOAD_RETRY_S = 0.1
DISCARD_S = 1.0
"""How long an upload is discarded after its response. curl 7.88 loses a response that arrives together with a reset."""


def start_http2(
    connections: ConnectionTracker,
    published: PublishedPort,
    client: socket.socket | TlsStream,
    source: Address,
    *,
    limits: PortSettings,
    received: bytes = b"",
) -> None:
    """Serve HTTP/2 on a connection. ``received`` is the data that was already read from it."""
    destination, is_plain = Address(*client.getsockname()[:2]), isinstance(client, socket.socket)
    flow = Http2Flow(
        HttpClientInfo(connections, published, source, destination, limits=limits, is_plain=is_plain), client
    )
    connections.add(flow)
    connections.loop.run_catching_errors(flow.start, received)


class Http2Flow:
    is_counted = True

    def __init__(self, info: HttpClientInfo, client: socket.socket | TlsStream) -> None:
        connections = self._connections = info.connections
        self.published = info.published
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self.session = Http2Session(self, info.limits.http_head_bytes_max)
        self._info = info
        self._loop = connections.loop
        self._memory = connections.http2_memory = connections.http2_memory or Http2MemoryGuard()
        self._client = HttpConnection(connections.shared, client, HttpMessageParser(0), self)
        self._parser = RequestHeadParser()
        self._open_heads_bytes = 0
        self._streams: dict[int, StreamFlow] = {}
        self._ready: dict[StreamFlow, None] = {}
        """The streams that have work to do."""
        self._paused: dict[int, StreamFlow] = {}
        """The streams that stopped reading from their tasks because the output was full."""
        self._dialing: set[StreamFlow] = set()
        """The streams that have a new connection to a task."""
        self._held: dict[StreamFlow, None] = {}
        """The streams that are waiting for their turn to connect."""
        self._dial_timer: Timer | None = None
        self._head_timer: Timer | None = None
        self._upload_timer: Timer | None = None
        self._discard_timer: Timer | None = None
        self._lingering_close: LingeringClose | None = None
        self._progress = 0
        """The number of content bytes that had been sent when the socket last accepted data."""
        self._is_flush_scheduled = self._was_full = self._is_buffering = self._has_uploads = self._is_closed = False

    # -- interface for ConnectionTracker

    @property
    def bytes_transferred(self) -> int:
        """A number that grows with requests and responses, but not with pings."""
        return self.session.last_stream_id + self._progress

    @property
    def is_silent(self) -> bool:
        return not self.session.last_stream_id

    @property
    def idle_s(self) -> float:
        """The idle timeout. While streams are open, their own timeouts apply instead."""
        return 0.0 if self._streams else self.published.idle_s

    def start(self, received: bytes) -> None:
        client = self._client
        client.sock.setsockopt(socket.IPPROTO_TCP, portable.TCP_NOTSENT_LOWAT, struct.pack("i", UNSENT_BYTES_MAX))
        client.take_over_socket_events()
        client.reader.data, client.may_read = received, True
        if self._connections.is_stopping:
            self.announce_shutdown()
        self.on_socket_ready()

    def abort_if_denied(self, review: AccessReview) -> None:
        for stream in list(self._streams.values()):
            stream.abort_if_denied(review)

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        for stream in list(self._streams.values()):
            stream.abort_if_using(targets)

    def announce_shutdown(self) -> None:
        self.session.announce_shutdown()
        self.flush_soon()

    def close(self) -> None:
        """Stop accepting streams, and close when the open ones have finished or the idle timeout has expired."""
        self.session.go_away()
        if 0 < self.idle_s <= self._loop.now - self.idle_since:
            self._finish(lingers=True)
        else:
            self.flush_soon()

    def abort(self) -> None:
        if self._lingering_close is not None and self in self._connections.flows:
            self._lingering_close.abort()
        else:
            self._finish(lingers=False)

    def _finish(self, *, lingers: bool) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        lingers = lingers and self._write()
        self._held.clear()
        for stream in list(self._streams.values()):
            stream.abort()
        for timer in filter(None, (self._dial_timer, self._head_timer, self._upload_timer, self._discard_timer)):
            timer.cancel()
        self._memory.remove(self)
        self._connections.task_pool.discard_reserved(self._info)
        # The session refers back to this object, so release its buffers without waiting for the garbage collector.
        self.session.release_buffers()
        self._ready.clear()
        client, connections = self._client, self._connections
        client.outbox, client.owner = b"", None
        if lingers:
            self._lingering_close = LingeringClose(connections.shared, client.sock, partial(connections.remove, self))
            self._lingering_close.start()
        else:
            client.close()
            connections.remove(self)

    # -- reading and writing frames

    def on_socket_ready(self) -> None:
        if self._is_closed:
            return
        client, session = self._client, self.session
        try:
            for _ in range(READS_PER_TURN):
                if not self._may_read() or not (client.read() or client.reader.data):
                    break
                data, client.reader.data = client.reader.data, b""
                session.receive(data, self._loop.now)
            else:
                self._loop.call_soon(self.on_socket_ready)
        except (OSError, Http2Error) as error:
            self._finish(lingers=isinstance(error, Http2Error))
            return
        if client.at_eof:
            self.abort()
            return
        if not session.is_within_head:
            self._stop_head_timer()
        elif self._head_timer is None and self._info.limits.http_head_timeout_s:
            self._head_timer = self._loop.call_later(self._info.limits.http_head_timeout_s, self.abort)
        self.flush_soon()

    def _may_read(self) -> bool:
        if len(self._client.outbox) > STOP_READING_BYTES:
            self._was_full = True
            return False
        # Pause reading while too much request data is buffered, unless the client has closed the connection. Reading a
        # closed connection to its end releases its buffered data.
        if not self.session.unconsumed_bytes or self._record_uploads() or self._client.has_peer_closed:
            return True
        if self._upload_timer is None:
            self._upload_timer = self._loop.call_later(UPLOAD_RETRY_S, self._retry_reading)
        return False

    def _record_uploads(self) -> bool:
        self._has_uploads = bool(self.session.unconsumed_bytes)
        return self._memory.record_uploads(self, self.session.unconsumed_bytes)

    def _retry_reading(self) -> None:
        self._upload_timer = None
        self.on_socket_ready()

    def _stop_head_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def pause_if_full(self, stream_id: int) -> bool:
        if not self._is_output_full():
            return False
        if stream_id in self._streams:
            self._paused[stream_id] = self._streams[stream_id]
        return True

    def _is_output_full(self) -> bool:
        # Check both the outbox and the content that the HTTP/2 session has framed since the last write, which isn't in
        # the outbox yet.
        if self.session.content_bytes_sent - self._progress <= UNSENT_BYTES_MAX >= len(self._client.outbox):
            return False
        self._was_full = True
        return True

    def flush_soon(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Run the streams that have work, and then send their frames together."""
        if self._paused and not self._is_output_full():
            self._resume_paused_streams()
        while self._ready:
            ready, self._ready = self._ready, {}
            for stream in ready:
                self._loop.run_catching_errors(stream.on_socket_ready)
        self._is_flush_scheduled = False
        if self._is_closed:
            return
        client, session, progress = self._client, self.session, self._progress
        if not self._write():
            self.abort()
            return
        if session.is_going_away and not session.streams and not client.outbox:
            self._finish(lingers=True)
            return
        if self._was_full and len(client.outbox) <= UNSENT_BYTES_MAX:
            self._was_full, self._progress = False, session.content_bytes_sent
            self._loop.call_soon(self.on_socket_ready)
            self.flush_soon()
        if session.finished_early and self._discard_timer is None:
            stream_ids, session.finished_early = session.finished_early, []
            self._discard_timer = self._loop.call_later(DISCARD_S, partial(self._stop_discarding, stream_ids))
        if self._has_uploads:
            self._record_uploads()
        if client.outbox or session.blocked or self._is_buffering:
            self._record_buffered_responses(has_progressed=self._progress != progress)

    def _resume_paused_streams(self) -> None:
        # Streams that have transferred the least go first, so that downloads don't delay small responses.
        for stream in sorted(self._paused.values(), key=attrgetter("bytes_transferred")):
            if self._is_output_full():
                return
            if self._paused.pop(stream.stream.stream_id, None) is not None:
                self._loop.run_catching_errors(stream.on_socket_ready)

    def _stop_discarding(self, stream_ids: list[int]) -> None:
        self._discard_timer = None
        self.session.stop_requests(stream_ids)
        self.flush_soon()

    def _write(self) -> bool:
        """Write as much as possible. Return False if the connection is broken."""
        client = self._client
        client.outbox += self.session.take_output()
        unsent = len(client.outbox)
        try:
            client.flush()
        except OSError:
            return False
        if len(client.outbox) < unsent:
            self._progress = self.session.content_bytes_sent
        return True

    def _record_buffered_responses(self, *, has_progressed: bool) -> None:
        count = len(self._client.outbox) + sum(len(stream.blocked) for stream in self.session.blocked.values())
        self._is_buffering = bool(count)
        if count:
            count += sum(stream.unread_task_bytes for stream in self._streams.values())
        self._memory.record_responses(self, count, has_progressed=has_progressed)

    # -- callbacks from Http2Session

    def on_headers(self, stream_id: int, lines: bytes | None, is_end: bool, is_new: bool) -> None:
        if self._head_timer is not None:
            self._stop_head_timer()
        try:
            if is_new:
                self._open_stream(stream_id, lines, is_end)
            elif (flow := self._streams.get(stream_id)) is not None:
                flow.stream.reader.add_trailers(lines, is_end)
                flow.stream.may_read, self._ready[flow] = True, None
        except GatewayResponse as response:
            headers = response.encoded_headers + self._info.format_date()
            is_head = b"\r\n:method: HEAD\r" in (lines or b"")
            send_local_response(self.session, stream_id, response, headers, with_body=not is_head)
        except MalformedMessage:
            self.session.reject(stream_id, PROTOCOL_ERROR)

    def _open_stream(self, stream_id: int, lines: bytes | None, is_end: bool) -> None:
        if lines is None:
            raise BadRequest(431, "request headers are too large")
        connections, published = self._connections, self.published
        # Never refuse a connection's only stream for lack of capacity, because a file descriptor for its connection to
        # the task is already reserved.
        is_full = self._streams and (connections.is_full or published.is_at_stream_limit)
        if is_full or self._open_heads_bytes > OPEN_HEADS_BYTES_MAX:
            self.session.reject(stream_id, REFUSED_STREAM)
            return
        request = self._parser.parse(lines, is_end)
        flow = StreamFlow(self, self._info, stream_id, request, is_end=is_end, head_bytes=len(lines))
        self._streams[stream_id], self._ready[flow] = flow, None
        self._open_heads_bytes += len(lines)
        published.streams += 1
        connections.add(flow)

    def on_data(self, stream_id: int, content: bytes, is_end: bool) -> None:
        flow = self._streams.get(stream_id)
        if flow is not None:
            try:
                flow.stream.reader.add_content(content, is_end)
            except MalformedMessage:
                self.session.reject(stream_id, PROTOCOL_ERROR)
            else:
                flow.stream.may_read, self._ready[flow] = True, None
                return
        self.session.consume(stream_id, len(content))

    def on_reset(self, stream_id: int, code: int) -> None:
        del code
        if stream_id in self._streams:
            self._streams[stream_id].abort()

    def on_writable(self, stream_id: int) -> None:
        if stream_id in self._streams:
            self._ready[self._streams[stream_id]] = None

    # -- callbacks from StreamFlow

    def may_dial(self, stream: StreamFlow) -> bool:
        if len(self._dialing) < NEW_CONNECTIONS_MAX or stream in self._dialing:
            self._dialing.add(stream)
            return True
        self._held[stream] = None
        if self._dial_timer is None:
            self._dial_timer = self._loop.call_later(NEW_FOR_S, self._allow_more_dials)
        return False

    def _allow_more_dials(self) -> None:
        self._dial_timer = None
        # A connection attempt that is still in progress keeps counting toward the limit on new connections, because the
        # task's listen backlog may be full.
        self._dialing = {stream for stream in self._dialing if stream.is_dialing}
        self._resume_dials(list(self._held))

    def on_dial_settled(self, stream: StreamFlow) -> None:
        self._dialing.discard(stream)
        if self._held:
            self._resume_dials([next(iter(self._held))])

    def _resume_dials(self, streams: list[StreamFlow]) -> None:
        for stream in streams:
            del self._held[stream]
            stream.resume_dial()
            self._ready[stream] = None
        self.flush_soon()

    def on_stream_closed(self, stream: StreamFlow) -> None:
        del self._streams[stream.stream.stream_id]
        if self._paused:
            self._paused.pop(stream.stream.stream_id, None)
        self._open_heads_bytes -= stream.head_bytes
        self.published.streams -= 1
        self.idle_since = self._loop.now
        if self._held or self._dialing:
            self._held.pop(stream, None)
            self.on_dial_settled(stream)
        self._connections.remove(stream)
        self.flush_soon()
