"""The frames, flow control, and resource limits of one HTTP/2 connection (RFC 9113), as either server or client.

It does no I/O. ``tests/fuzz/test_http2.py`` compares it with the ``h2`` library.

Invariants:

- The peer can't send more data than the windows allow, and a window opens only for data that was consumed.
- Frames that cause work without carrying content (resets by either side, pings, settings, empty frames, and tiny
  window updates) are charged to one budget. The connection ends when the budget is exhausted.
- A header block is limited in both bytes and frames.
"""

from __future__ import annotations

import struct
from typing import Protocol

from swarmbus.gateway.core.http.hpack import HpackDecoder, HpackError, encode_header_block

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
STREAMS_MAX = 128
STREAM_WINDOW = 1 << 20
TASK_STREAM_WINDOW = 1 << 17
"""The window for responses from tasks. It can be small, because the round trip to a task is short."""
CONNECTION_WINDOW = 2 << 20
FRAME_BYTES = 1 << 14
CONTINUATIONS_MAX = 8
OVERHEAD_BURST, OVERHEAD_PER_S = 1000.0, 50.0
BYTES_PER_CREDIT = 1024
CREDITS_PER_WRITE = 2.0
"""Content adds to the overhead budget, because gRPC responds to data with a ping and a small window update."""
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 1
END_HEADERS, PADDED, HAS_PRIORITY = 4, 8, 32
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR = range(4)
STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL, COMPRESSION_ERROR = range(5, 10)
ENHANCE_YOUR_CALM, HTTP_1_1_REQUIRED = 11, 13
_TABLE_SIZE, _ENABLE_PUSH, _MAX_STREAMS, _INITIAL_WINDOW, _MAX_FRAME_SIZE, _MAX_HEADER_LIST = range(1, 7)
_INT31_MAX = (1 << 31) - 1
_DEFAULT_WINDOW = 65535
_FIXED_LENGTHS = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
_SHUTDOWN_PING = b"shutdown"
_EMPTY_TABLE = b"\x20"
_FRAME_HEADER = struct.Struct("!IBI")
"""The length and type in one integer, the flags, and the stream ID."""
_pack, _unpack = _FRAME_HEADER.pack, _FRAME_HEADER.unpack_from


class Http2Error(Exception):
    """A connection error. The only argument is its error code."""


class SessionListener(Protocol):
    def on_headers(self, stream_id: int, lines: bytes | None, is_end: bool, is_new: bool) -> None:
        """Handle a header block. ``lines`` is None if it is too large. ``is_new`` means that it opens the stream."""

    def on_data(self, stream_id: int, content: bytes, is_end: bool) -> None:
        """Handle content. Call ``consume`` after it has been forwarded or discarded."""

    def on_reset(self, stream_id: int, code: int) -> None:
        """Handle a stream that the peer reset, or that failed because of the peer."""

    def on_writable(self, stream_id: int) -> None:
        """Handle a stream whose blocked content has been sent."""


class _Stream:
    __slots__ = ("blocked", "consumed", "is_remote_closed", "receive_window", "send_window", "trailers")

    def __init__(self, send_window: int, receive_window: int, is_remote_closed: bool) -> None:
        self.send_window = send_window
        self.receive_window = receive_window
        self.is_remote_closed = is_remote_closed
        self.consumed = 0
        self.blocked = b""
        """Content that is waiting for the peer to open a window."""
        self.trailers: bytes | None = None
        """None until this side has ended the stream."""


class Http2Session:
    def __init__(self, listener: SessionListener, head_bytes_max: int, *, is_client: bool = False) -> None:
        self.streams: dict[int, _Stream] = {}
        self.blocked: dict[int, _Stream] = {}
        """The streams that have blocked content, longest waiting first."""
        self.is_going_away = False
        """Whether new streams are no longer accepted or opened."""
        self.last_stream_id = 0
        self.finished_early: list[int] = []
        """The streams whose response ended before their request. The caller passes them to ``stop_requests``."""
        self._last_reset_id = 0
        """The highest stream that this side has reset. Frames for closed streams up to it may have crossed a reset."""
        self.content_bytes_sent = 0
        self._listener = listener
        self._is_client = is_client
        self._head_bytes_max = head_bytes_max
        self._decoder = HpackDecoder(head_bytes_max)
        self._output = [PREFACE] if is_client else []
        self._partial_frame = b""
        self._missing_preface = b"" if is_client else PREFACE
        self._has_settings = False
        self._send_window = self._initial_send_window = _DEFAULT_WINDOW
        self._receive_window, self._consumed = CONNECTION_WINDOW, 0
        self._stream_window = TASK_STREAM_WINDOW if is_client else STREAM_WINDOW
        self._partial_block: tuple[int, int, list[bytes]] | None = None
        """The stream ID, flags, and fragments of an incomplete header block."""
        self._block_prefix = b""
        self._budget, self._charged_at, self._now = OVERHEAD_BURST, 0.0, 0.0
        first = (_ENABLE_PUSH, 0) if is_client else (_MAX_STREAMS, STREAMS_MAX)
        values = *first, _INITIAL_WINDOW, self._stream_window, _MAX_HEADER_LIST, head_bytes_max
        self._send_frame(SETTINGS, 0, 0, struct.pack("!HIHIHI", *values))
        self._send_frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", CONNECTION_WINDOW - _DEFAULT_WINDOW))

    @property
    def is_within_head(self) -> bool:
        """Whether the connection preface or a header block is incomplete."""
        return self._partial_block is not None or not self._has_settings or self._partial_frame[3:4] == b"\1"

    @property
    def unconsumed_bytes(self) -> int:
        """The size of the content that was received but not yet consumed."""
        return CONNECTION_WINDOW - self._receive_window - self._consumed

    def take_output(self) -> bytes:
        data = b"".join(self._output)
        self._output.clear()
        return data

    def release_buffers(self) -> None:
        """Discard all streams and buffered frames, because the connection is closed."""
        self.streams.clear()
        self.blocked.clear()
        self._output.clear()
        self._partial_frame, self._partial_block = b"", None

    # -- receiving

    def receive(self, data: bytes, now: float) -> None:
        """Process received bytes. Raises Http2Error, after queuing a GOAWAY frame."""
        self._now = now
        try:
            self._receive_frames(self._partial_frame + data)
        except (Http2Error, HpackError) as error:
            code = error.args[0] if isinstance(error, Http2Error) else COMPRESSION_ERROR
            self.go_away(code)
            raise Http2Error(code) from None

    def _receive_frames(self, data: bytes) -> None:
        offset, end = 0, len(data)
        if self._missing_preface:
            offset = min(end, len(self._missing_preface))
            if data[:offset] != self._missing_preface[:offset]:
                raise Http2Error(PROTOCOL_ERROR)
            self._missing_preface = self._missing_preface[offset:]
        while end - offset >= 9:
            length_and_kind, flags, stream_id = _unpack(data, offset)
            length, kind = length_and_kind >> 8, length_and_kind & 255
            if length > FRAME_BYTES:
                raise Http2Error(FRAME_SIZE_ERROR)
            if end - offset - 9 < length:
                break
            offset += 9 + length
            if (kind == CONTINUATION) != (self._partial_block is not None) or not (
                self._has_settings or kind == SETTINGS
            ):
                raise Http2Error(PROTOCOL_ERROR)
            stream_id &= _INT31_MAX
            payload = data[offset - length : offset]
            if kind == HEADERS:
                self._on_headers(flags, stream_id, payload)
            elif kind == DATA:
                self._on_data(flags, stream_id, payload)
            elif kind == CONTINUATION:
                self._on_continuation(flags, stream_id, payload)
            else:
                self._on_control_frame(kind, flags, stream_id, payload)
        self._partial_frame = data[offset:]

    def _on_headers(self, flags: int, stream_id: int, block: bytes) -> None:
        if flags & PADDED:
            block = _strip_padding(block)
        if flags & HAS_PRIORITY:
            if not _has_valid_priority(block, stream_id):
                raise Http2Error(PROTOCOL_ERROR)
            block = block[5:]
        if flags & END_HEADERS:
            self._on_header_block(stream_id, flags, block)
        else:
            self._partial_block = stream_id, flags, [block]

    def _on_continuation(self, flags: int, stream_id: int, block: bytes) -> None:
        assert self._partial_block is not None, "a header block has started"
        expected_id, first_flags, fragments = self._partial_block
        fragments.append(block)
        if stream_id != expected_id:
            raise Http2Error(PROTOCOL_ERROR)
        frames_max = max(CONTINUATIONS_MAX, self._head_bytes_max // FRAME_BYTES + 1) + 1
        if len(fragments) > frames_max or sum(map(len, fragments)) > 2 * self._head_bytes_max:
            raise Http2Error(ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            self._partial_block = None
            self._on_header_block(stream_id, first_flags, b"".join(fragments))

    def _on_header_block(self, stream_id: int, flags: int, block: bytes) -> None:
        lines, is_end = self._decoder.decode(block), bool(flags & END_STREAM)
        if lines is None:
            self._charge(100)
        if stream_id > self.last_stream_id and stream_id & 1 and not self._is_client:
            if self.is_going_away:
                self._charge()
                return
            self.last_stream_id = stream_id
            if len(self.streams) >= STREAMS_MAX:
                self.reject(stream_id, REFUSED_STREAM)
                return
            self.streams[stream_id] = _Stream(self._initial_send_window, STREAM_WINDOW, is_end)
            self._listener.on_headers(stream_id, lines, is_end, True)
        elif (stream := self._get_receiving_stream(stream_id, HEADERS)) is not None:
            stream.is_remote_closed = is_end
            self._listener.on_headers(stream_id, lines, is_end, False)
            self._remove_if_closed(stream_id, stream)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        content = _strip_padding(payload) if flags & PADDED else payload
        self._receive_window -= len(payload)
        if self._receive_window < 0:
            raise Http2Error(FLOW_CONTROL_ERROR)
        self._budget += len(content) / BYTES_PER_CREDIT
        stream = self._get_receiving_stream(stream_id, DATA)
        if stream is None:
            self.consume(stream_id, len(payload))
            return
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise Http2Error(FLOW_CONTROL_ERROR)
        if not content and not flags & END_STREAM:
            self._charge()
        stream.is_remote_closed = bool(flags & END_STREAM)
        if flags & PADDED:
            self.consume(stream_id, len(payload) - len(content))
        self._listener.on_data(stream_id, content, stream.is_remote_closed)
        self._remove_if_closed(stream_id, stream)

    def _is_idle(self, stream_id: int) -> bool:
        """Return whether a stream was never opened. After GOAWAY, frames may still arrive for ignored streams."""
        return not stream_id & 1 or (stream_id > self.last_stream_id and not self.is_going_away)

    def _get_receiving_stream(self, stream_id: int, kind: int) -> _Stream | None:
        """Return a stream on which the peer may still send. Frames that crossed a reset are ignored."""
        if self._is_idle(stream_id):
            raise Http2Error(PROTOCOL_ERROR)
        stream = self.streams.get(stream_id)
        if stream is None:
            self._charge()
            if self._last_reset_id < stream_id <= self.last_stream_id and not self._is_client:
                if kind == HEADERS:  # The client reused or lowered a stream ID (section 5.1.1).
                    raise Http2Error(PROTOCOL_ERROR)
                self.reset(stream_id, STREAM_CLOSED)
        elif stream.is_remote_closed:
            self.reject(stream_id, STREAM_CLOSED)
            return None
        return stream

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != _FIXED_LENGTHS.get(kind, len(payload)) or (kind == GOAWAY and len(payload) < 8):
            raise Http2Error(FRAME_SIZE_ERROR)
        if (
            kind == PUSH_PROMISE
            or (kind in {SETTINGS, PING, GOAWAY} and stream_id)
            or (kind in {PRIORITY, RST_STREAM} and not stream_id)
            or (kind == PRIORITY and not _has_valid_priority(payload, stream_id))
            or (kind in {RST_STREAM, WINDOW_UPDATE} and stream_id and self._is_idle(stream_id))
        ):
            raise Http2Error(PROTOCOL_ERROR)
        if kind == WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(payload) & _INT31_MAX)
            return
        # Count other control frames at a tenth of the cost toward the flood limit, because browsers send many priority
        # updates.
        self._charge(1 if kind in {RST_STREAM, SETTINGS, PING} else 0.1)
        if kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == RST_STREAM and self._remove(stream_id):
            self._listener.on_reset(stream_id, int.from_bytes(payload))
        elif kind == PING and not flags & ACK:
            self._send_frame(PING, ACK, 0, payload)
        elif kind == GOAWAY and self._is_client:
            self.is_going_away = True
            if self.last_stream_id > int.from_bytes(payload[:4]) & _INT31_MAX and self._remove(self.last_stream_id):
                self._listener.on_reset(self.last_stream_id, REFUSED_STREAM)
        elif kind == GOAWAY or (kind == PING and payload == _SHUTDOWN_PING):
            self.go_away()

    def _on_settings(self, flags: int, payload: bytes) -> None:
        if len(payload) % 6 or (flags & ACK and payload):
            raise Http2Error(FRAME_SIZE_ERROR)
        if flags & ACK:
            return
        self._charge(len(payload) // 60)
        initial_window = self._initial_send_window
        for name, value in struct.iter_unpack("!HI", payload):
            if (name == _ENABLE_PUSH and value > 1) or (name == _MAX_FRAME_SIZE and not FRAME_BYTES <= value < 1 << 24):
                raise Http2Error(PROTOCOL_ERROR)
            if name == _INITIAL_WINDOW and value > _INT31_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR)
            if name == _TABLE_SIZE:
                self._block_prefix = _EMPTY_TABLE
            elif name == _INITIAL_WINDOW:
                initial_window = value
        for stream in self.streams.values():
            stream.send_window += initial_window - self._initial_send_window
            if stream.send_window > _INT31_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR)
        self._initial_send_window, self._has_settings = initial_window, True
        self._send_frame(SETTINGS, ACK, 0, b"")
        self._resume_streams(list(self.blocked))

    def _on_window_update(self, stream_id: int, increment: int) -> None:
        self._charge(0.5 if increment < BYTES_PER_CREDIT else 0.01)
        if not stream_id:
            was_closed = self._send_window <= 0
            self._send_window += increment
            if not increment or self._send_window > _INT31_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR if increment else PROTOCOL_ERROR)
            if was_closed:
                self._resume_streams(list(self.blocked))
        elif (stream := self.streams.get(stream_id)) is not None:
            stream.send_window += increment
            if not increment or stream.send_window > _INT31_MAX:
                self.reject(stream_id, FLOW_CONTROL_ERROR if increment else PROTOCOL_ERROR)
            else:
                self._resume_streams([stream_id])

    def _resume_streams(self, stream_ids: list[int]) -> None:
        for stream_id in stream_ids:
            stream = self.blocked.get(stream_id)
            if stream is not None and self._send_window > 0:
                self._send_blocked_content(stream_id, stream)
                if not stream.blocked:
                    self._listener.on_writable(stream_id)

    def reject(self, stream_id: int, code: int) -> None:
        """Reset a stream because of an invalid or excessive frame. Call this only during ``receive``."""
        self.reset(stream_id, code)
        self._listener.on_reset(stream_id, code)
        self._charge()

    def _charge(self, cost: float = 1.0) -> None:
        self._budget = min(OVERHEAD_BURST, self._budget + (self._now - self._charged_at) * OVERHEAD_PER_S) - cost
        self._charged_at = self._now
        if self._budget < 0:
            raise Http2Error(ENHANCE_YOUR_CALM)

    # -- sending: header lines are separated by CRLF, and calls for a closed stream are ignored

    def open_stream(self) -> int:
        """Open a stream as a client, and return its ID."""
        self.last_stream_id += 2 if self.last_stream_id else 1
        self.is_going_away = self.is_going_away or self.last_stream_id == _INT31_MAX
        self.streams[self.last_stream_id] = _Stream(self._initial_send_window, self._stream_window, False)
        return self.last_stream_id

    def send_message(self, stream_id: int, lines: bytes, content: bytes) -> None:
        """Send a complete response."""
        stream, length = self.streams.get(stream_id), len(content)
        if stream is None:
            return
        fits = 0 < length <= FRAME_BYTES and length <= stream.send_window and length <= self._send_window
        fits = fits and stream.is_remote_closed and not self._block_prefix
        if fits and len(block := encode_header_block(lines)) <= FRAME_BYTES:
            self._send_window -= length
            self._budget += CREDITS_PER_WRITE
            self.content_bytes_sent += length
            head = _pack(len(block) << 8 | HEADERS, END_HEADERS, stream_id)
            self._output += head, block, _pack(length << 8, END_STREAM, stream_id), content
            del self.streams[stream_id]
        else:
            self.send_headers(stream_id, lines, is_end=not content)
            if content:
                self.send_data(stream_id, content, trailers=b"")

    def send_headers(self, stream_id: int, lines: bytes, *, is_end: bool) -> None:
        if (stream := self.streams.get(stream_id)) is not None:
            self._send_header_block(stream_id, lines, is_end)
            self._budget += CREDITS_PER_WRITE
            if is_end:
                stream.trailers = b""
                self._close_local(stream_id, stream)

    def send_data(self, stream_id: int, content: bytes, trailers: bytes | None = None) -> None:
        """Send content. Unless ``trailers`` is None, end the stream after it, with those trailers if not empty."""
        if (stream := self.streams.get(stream_id)) is not None:
            stream.blocked += content
            stream.trailers = trailers
            self._budget += CREDITS_PER_WRITE + len(content) / BYTES_PER_CREDIT
            self._send_blocked_content(stream_id, stream)

    def consume(self, stream_id: int, count: int) -> None:
        """Record that received content was forwarded or discarded, so that the peer may send as much again."""
        threshold = self._stream_window // 8
        self._consumed += count
        if self._consumed >= threshold:
            self._send_frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", self._consumed))
            self._receive_window, self._consumed = self._receive_window + self._consumed, 0
        stream = self.streams.get(stream_id)
        if stream is not None and not stream.is_remote_closed:
            stream.consumed += count
            if stream.consumed >= threshold:
                self._send_frame(WINDOW_UPDATE, 0, stream_id, struct.pack("!I", stream.consumed))
                stream.receive_window, stream.consumed = stream.receive_window + stream.consumed, 0

    def reset(self, stream_id: int, code: int) -> None:
        self._remove(stream_id)
        self._last_reset_id = max(self._last_reset_id, stream_id)
        self._send_frame(RST_STREAM, 0, stream_id, struct.pack("!I", code))

    def stop_requests(self, stream_ids: list[int]) -> None:
        """Reset the streams from ``finished_early`` on which the client is still sending (section 8.1)."""
        for stream_id in stream_ids:
            if stream_id in self.streams:
                self.reset(stream_id, NO_ERROR)

    def announce_shutdown(self) -> None:
        """Notify the client to stop opening streams, but accept those in flight until a ping returns (section 6.8)."""
        if not self.is_going_away:
            self._send_frame(GOAWAY, 0, 0, struct.pack("!II", _INT31_MAX, NO_ERROR))
            self._send_frame(PING, 0, 0, _SHUTDOWN_PING)

    def go_away(self, code: int = NO_ERROR) -> None:
        """Send the final GOAWAY frame. Streams that are already open continue."""
        if code or not self.is_going_away:
            self._send_frame(GOAWAY, 0, 0, struct.pack("!II", 0 if self._is_client else self.last_stream_id, code))
        self.is_going_away = True

    def _send_blocked_content(self, stream_id: int, stream: _Stream) -> None:
        content = stream.blocked
        count = max(0, min(len(content), stream.send_window, self._send_window))
        stream.send_window -= count
        self._send_window -= count
        self.content_bytes_sent += count
        stream.blocked = content[count:]
        if stream.blocked:
            self.blocked[stream_id] = stream
        else:
            self.blocked.pop(stream_id, None)
        is_end = stream.trailers is not None and not stream.blocked
        ends_with_data = is_end and not stream.trailers
        for offset in range(0, count or ends_with_data, FRAME_BYTES):
            flags = END_STREAM if ends_with_data and offset + FRAME_BYTES >= count else 0
            self._send_frame(DATA, flags, stream_id, content[offset : min(count, offset + FRAME_BYTES)])
        if is_end:
            if stream.trailers:
                self._send_header_block(stream_id, stream.trailers, True)
            self._close_local(stream_id, stream)

    def _close_local(self, stream_id: int, stream: _Stream) -> None:
        if stream.is_remote_closed:
            self._remove(stream_id)
        elif not self._is_client:
            self.finished_early.append(stream_id)

    def _remove_if_closed(self, stream_id: int, stream: _Stream) -> None:
        if stream.is_remote_closed and stream.trailers is not None and not stream.blocked:
            self._remove(stream_id)

    def _remove(self, stream_id: int) -> bool:
        self.blocked.pop(stream_id, None)
        return self.streams.pop(stream_id, None) is not None

    def _send_header_block(self, stream_id: int, lines: bytes, is_end: bool) -> None:
        block, self._block_prefix = self._block_prefix + encode_header_block(lines), b""
        for offset in range(0, len(block), FRAME_BYTES):
            flags = (is_end and not offset) | END_HEADERS * (offset + FRAME_BYTES >= len(block))
            self._send_frame(
                CONTINUATION if offset else HEADERS, flags, stream_id, block[offset : offset + FRAME_BYTES]
            )

    def _send_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        self._output += _pack(len(payload) << 8 | kind, flags, stream_id), payload


def _strip_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise Http2Error(PROTOCOL_ERROR)
    return payload[1 : len(payload) - payload[0]]


def _has_valid_priority(payload: bytes, stream_id: int) -> bool:
    """Return whether the priority fields are complete, and don't name their own stream (RFC 7540, section 5.3.1)."""
    return len(payload) >= 5 and int.from_bytes(payload[:4]) & _INT31_MAX != stream_id
