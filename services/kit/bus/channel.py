"""The base class for both ends of a bus connection, with a limited send queue, heartbeats, and shutdown.

After the handshake (HELLO and WELCOME), a transport creates a ``Connection`` or ``ServerConnection`` with a ``FrameTransport``.
The transport calls ``feed`` for each received frame, and ``lose`` when the link is gone.

Invariant: ``lose`` takes effect at most once. Afterward, nothing is sent and no call is in progress.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Protocol

from swarmbus.kit.bus.call_types import Caller, Limits
from swarmbus.kit.bus.heartbeat_timer import HeartbeatSchedule
from swarmbus.kit.errors import InvalidArgument, ResourceExhausted, SwarmError, Unavailable, from_wire
from swarmbus.kit.model.backoff import align_delay_s
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import decode, decode_frame, encode, encode_frame

_log = Log("bus")

SILENT_INTERVALS_MAX = 3
PAUSE_MAX_S = 45.0
"""The longest pause between heartbeats that a listener can request."""
FLUSH_RETRY_S = 0.01
"""The interval between attempts to send queued data.

Polling is needed because ZeroMQ doesn't signal when its full send buffer has space again.
"""
BUSY_S = 0.0002
"""A frame sent within this time of the previous one is held until the next loop iteration, to be batched."""
BATCH_BYTES_MAX = 32 << 10


class FrameTransport(Protocol):
    """The transport beneath one end of a connection."""

    def send(self, data: bytes, /) -> bool:
        """Send one frame. Return False if the transport's send buffer is full."""

    def close(self) -> None:
        """Close the link, after allowing time for sent frames to be delivered. ``lose`` isn't called afterward."""


class Channel:
    def __init__(self, link: FrameTransport, *, peer: Caller, limits: Limits, heartbeat_s: float, pings: bool) -> None:
        self.peer = peer
        self.limits = limits
        self.on_lost: Callable[[SwarmError], None] = _ignore_error
        self.choose_pause_s: Callable[[], float] = float
        """On the listener's end, returns the time to add to the interval before the peer's next ping."""
        self.pause_s = 0.0
        """The time that was added to the interval after the last ping."""
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._gone: SwarmError | None = None
        self._outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        self._uncongested: asyncio.Future[None] | None = None
        self._flush_timer: asyncio.TimerHandle | None = None
        self._accepts_batches = False
        self._sends_batches = False
        self._batch_bytes_max = min(BATCH_BYTES_MAX, limits.frame_bytes_max) - frames.HEADER_BYTES_MAX
        self._batch_handle: asyncio.Handle | None = None
        self._busy_until = 0.0
        self._silent_intervals = 0
        self._pings = pings
        self._heartbeat_s = heartbeat_s
        self._schedule = HeartbeatSchedule(self._loop, heartbeat_s)
        self._beat_timer = self._loop.call_at(self._schedule.next_heartbeat_time(), self._on_heartbeat_timer)

    @property
    def has_missed_heartbeat(self) -> bool:
        """Whether the running task has blocked the event loop for so long that the peer may have disconnected."""
        return self._loop.time() > self._beat_timer.when() + self._heartbeat_s

    def feed(self, data: bytes) -> None:
        if self._gone is not None:
            return
        self._silent_intervals = 0
        try:
            if len(data) > self.limits.frame_bytes_max:
                raise InvalidArgument(f"the RPC frame is too large: {len(data)} bytes")
            frame = decode_frame(data)
            if isinstance(frame, frames.Batch):
                self._on_batch(frame)
            else:
                self._dispatch(frame)
        except InvalidArgument as error:
            self.kill(error)

    def accept_batches(self) -> None:
        """Send an empty batch frame, which signals that this side accepts batches."""
        if not self._accepts_batches:
            self._accepts_batches = True
            self._send(frames.Batch(encode(frames.BatchBody([]))))

    def kill(self, error: SwarmError) -> None:
        """Send the error to the peer and close the connection. Does nothing if the connection is already lost."""
        if self._gone is None:
            self._send(frames.Goaway(error.code, error.message[: frames.TEXT_CHARS_MAX]))
            self._close_transport(error)

    def lose(self, error: SwarmError) -> None:
        """Handle the loss of the link by failing everything in progress."""
        if self._gone is not None:
            return
        self._gone = error
        self._beat_timer.cancel()
        self._outbox.clear()
        self._abandon(error)
        self.on_lost(error)

    def _close_transport(self, error: SwarmError) -> None:
        if self._gone is None:
            self._send_queued()
            self._link.close()
            self.lose(error)

    def _send(self, frame: frames.Frame) -> None:
        """Send a frame now, with the next batch, or as soon as the transport's send buffer has space."""
        if self._gone is not None:
            return
        data = encode_frame(frame)
        self._outbox.append(data)
        self._outbox_bytes += len(data)
        if not self._sends_batches or self._outbox_bytes >= self._batch_bytes_max:
            self._flush()
        elif self._batch_handle is None:
            if self._loop.time() < self._busy_until:
                self._batch_handle = self._loop.call_soon(self._flush_batch)
            else:
                self._flush()

    def _flush(self) -> None:
        """Send the queued frames, and retry later if the transport's send buffer is full.

        If the queue exceeds its size limit, close the connection.
        """
        if self._send_queued():
            return
        if self._outbox_bytes > self.limits.outbox_bytes_max:
            _log.info(
                "peer is not reading the messages sent to it", peer=self.peer.node_id, waiting_bytes=self._outbox_bytes
            )
            self._close_transport(
                ResourceExhausted(f"the peer is not reading: {self._outbox_bytes} bytes are queued for it")
            )
        elif self._flush_timer is None:
            self._flush_timer = self._loop.call_later(FLUSH_RETRY_S, self._retry_flush)

    def _flush_batch(self) -> None:
        self._batch_handle = None
        self._flush()

    def _retry_flush(self) -> None:
        self._flush_timer = None
        self._flush()

    def _next_batch(self) -> list[bytes]:
        """Return as many frames from the front of the send queue as fit in one message."""
        batch: list[bytes] = []
        size = 0
        for data in islice(self._outbox, frames.BATCH_FRAMES_MAX if self._sends_batches else 1):
            size += len(data)
            if batch and size > self._batch_bytes_max:
                break
            batch.append(data)
        return batch

    def _send_queued(self) -> bool:
        """Send queued frames until the transport's send buffer is full. Return whether the queue is empty."""
        while self._outbox:
            batch = self._next_batch()
            data = batch[0] if len(batch) == 1 else encode_frame(frames.Batch(encode(frames.BatchBody(batch))))
            if not self._link.send(data):
                return False
            self._busy_until = self._loop.time() + BUSY_S
            for _ in batch:
                self._outbox_bytes -= len(self._outbox.popleft())
            if self._uncongested is not None and not self._is_congested():
                self._uncongested.set_result(None)
                self._uncongested = None
        return True

    def _is_congested(self) -> bool:
        """Return whether the send queue is more than half full, in which case streams should pause.

        Flow control limits each stream separately. Without this pause, many streams together could exceed the queue's
        limit, which would close the connection.
        """
        return self._outbox_bytes * 2 > self.limits.outbox_bytes_max

    async def _wait_uncongested(self) -> None:
        """Wait until the send queue is no longer congested."""
        while self._is_congested():
            if self._uncongested is None:
                self._uncongested = self._loop.create_future()
            await asyncio.shield(self._uncongested)

    def _on_heartbeat_timer(self) -> None:
        if self._silent_intervals >= SILENT_INTERVALS_MAX:
            self.kill(Unavailable(f"no heartbeat for {self._heartbeat_s * SILENT_INTERVALS_MAX:g} s"))
            return
        self._silent_intervals += 1
        self._beat_timer = self._loop.call_at(self._schedule.next_heartbeat_time(), self._on_heartbeat_timer)
        if self._pings:
            self._send(frames.Ping())

    def _pause_heartbeats(self, pause_s: float) -> None:
        """Delay the next heartbeat. If that one gets no response, the following ones have the usual interval."""
        self.pause_s = pause_s
        if pause_s and self._gone is None:
            self._beat_timer.cancel()
            self._beat_timer = self._loop.call_later(self._heartbeat_s + self.pause_s, self._on_heartbeat_timer)

    def _on_batch(self, batch: frames.Batch) -> None:
        self.accept_batches()
        self._sends_batches = True
        for data in decode(frames.BatchBody, batch.body).frames:
            if self._gone is None:
                self._dispatch(decode_frame(data))

    def _dispatch(self, frame: frames.Frame | frames.Unknown) -> None:
        if isinstance(frame, frames.Ping):
            due_at = self._loop.time() + self._heartbeat_s
            self._pause_heartbeats(align_delay_s(min(self.choose_pause_s(), PAUSE_MAX_S), due_at))
            self._send(frames.Pong(int(self.pause_s * 1000)))
        elif isinstance(frame, frames.Pong):
            self._pause_heartbeats(min(frame.pause_ms / 1000, PAUSE_MAX_S) if self._pings else 0.0)
        elif isinstance(frame, frames.Goaway):
            self._on_goaway(frame)
        elif isinstance(frame, frames.Unknown):
            self._on_unknown_frame(frame)
        else:
            self._on_frame(frame)

    def _on_goaway(self, frame: frames.Goaway) -> None:
        if frame.code:
            self._close_transport(from_wire(frame.code, frame.reason))
        else:
            self._drain(Unavailable(frame.reason or "the peer is shutting down"))

    def _on_unknown_frame(self, frame: frames.Unknown) -> None:
        """Handle an unknown frame from a newer peer. Requests get a response, and notifications are ignored."""

    def _on_frame(self, frame: frames.Frame) -> None:
        """Handle a frame that belongs to a call. Raises InvalidArgument if it is invalid on this end."""
        raise InvalidArgument(f"the RPC peer sent an unexpected {type(frame).__name__} frame")

    def _drain(self, error: SwarmError) -> None:
        """Handle the peer's request to start no new calls."""

    def _abandon(self, error: SwarmError) -> None:
        """Fail all calls and streams in progress."""


def _ignore_error(error: SwarmError) -> None:
    """The default callback, which does nothing."""
