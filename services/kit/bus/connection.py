"""The client's end of a bus connection, which provides calls, streams, and one-way messages over any transport."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import count

from swarmbus.kit.bus.call_types import Caller, Limits, Meta, ResultCallback
from swarmbus.kit.bus.channel import Channel, FrameTransport
from swarmbus.kit.bus.flow_control import Inbox
from swarmbus.kit.bus.requests import (
    MAYBE_EXECUTED,
    MULTIPART_TIMEOUT_FACTOR,
    RETRY_MS,
    check_message_size,
    request,
    resolve_future,
)
from swarmbus.kit.errors import (
    Cancelled,
    DeadlineExceeded,
    Details,
    ErrorReason,
    ResourceExhausted,
    SwarmError,
    Unavailable,
    from_wire,
)
from swarmbus.kit.messages.method import Call, Cast, Feed
from swarmbus.kit.model.value import Value
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.chunking import join_parts
from swarmbus.kit.wire.codec import decode, encode, encode_frame

_TIMED_OUT = Details(maybe_executed=True, reason=ErrorReason.TIMED_OUT)


class Connection(Channel):
    """A client connection, which doesn't reconnect.

    ``peer`` identifies the listener, based on its verified certificate.
    """

    def __init__(self, link: FrameTransport, *, peer: Caller, limits: Limits, heartbeat_s: float) -> None:
        super().__init__(link, peer=peer, limits=limits, heartbeat_s=heartbeat_s, pings=True)
        self._ids = count(1)
        self._calls: dict[int, tuple[ResultCallback[bytes], asyncio.TimerHandle | None]] = {}
        """The result callback and deadline timer of each call in progress."""
        self._feeds: dict[int, Inbox[object]] = {}
        self._lost: asyncio.Future[SwarmError] = self._loop.create_future()
        self._closes_when_idle = False

    @property
    def lost(self) -> SwarmError | None:
        """The reason that new calls are impossible, or None if they are possible.

        They are impossible when the connection is lost or the peer is shutting down.
        """
        return self._lost.result() if self._lost.done() else None

    async def wait_lost(self) -> SwarmError:
        """Wait until no new calls are possible, and return the reason."""
        return await asyncio.shield(self._lost)

    async def close(self) -> None:
        """Send GOAWAY and release all resources. Idempotent."""
        self._send_goaway()

    def close_when_idle(self) -> None:
        """Close the connection as soon as no calls or streams are in progress."""
        self._closes_when_idle = True
        self._close_if_idle()

    async def call[RequestT: Value, ReplyT: Value](
        self,
        method: Call[RequestT, ReplyT],
        request: RequestT,
        *,
        timeout_s: float | None = None,
        meta: Meta | None = None,
    ) -> ReplyT:
        """Make a call and wait for the reply. Raises SwarmError. Canceling the task cancels the call on the peer."""
        until = self._loop.time() + (method.timeout_s if timeout_s is None else timeout_s)
        body = encode(request)
        if method.in_parts:
            return await self._call_in_parts(method, body, until, meta)
        return decode(
            method.reply, await self.call_raw(method.name, body, timeout_s=until - self._loop.time(), meta=meta)
        )

    async def _call_in_parts[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], body: bytes, until: float, meta: Meta | None
    ) -> ReplyT:
        """Receive a multipart reply, applying the call's timeout to each part."""
        timeout_s = until - self._loop.time()
        last = until + (MULTIPART_TIMEOUT_FACTOR - 1) * timeout_s
        received: list[ReplyT] = []
        try:
            async with (
                asyncio.timeout_at(until) as scope,
                self.open_raw(method.name, body, meta=meta, timeout_s=timeout_s) as parts,
            ):
                async for part in parts:
                    received.append(decode(method.reply, part))
                    scope.reschedule(min(self._loop.time() + timeout_s, last))
            return join_parts(received)
        except TimeoutError:
            raise DeadlineExceeded(f"{method.name} took too long", _TIMED_OUT) from None

    async def call_raw(self, name: str, body: bytes, *, timeout_s: float | None, meta: Meta | None) -> bytes:
        """Make a call with an encoded body, for proxies. ``timeout_s=None`` sets no deadline."""
        future: asyncio.Future[bytes] = self._loop.create_future()
        call = self._start_call(name, body, partial(resolve_future, future), timeout_s=timeout_s, meta=meta)
        try:
            return await future
        finally:
            if call in self._calls:
                self._deliver_result(call, Cancelled("the caller stopped waiting for the reply"))
                self._send(frames.Cancel(call))
            del future  # Break the reference cycle through the exception's traceback.

    def start_call[RequestT: Value, ReplyT: Value](
        self,
        method: Call[RequestT, ReplyT],
        request: RequestT,
        on_result: ResultCallback[ReplyT],
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Start a call without waiting. ``on_result`` is called exactly once, with the reply or the error.

        If the call is certain to fail, this method raises the error instead and sends nothing.
        """

        def on_reply(reply: bytes | SwarmError) -> None:
            if isinstance(reply, SwarmError):
                on_result(reply)
                return
            try:
                decoded = decode(method.reply, reply)
            except SwarmError as error:
                on_result(error)
            else:
                on_result(decoded)

        time_left_s = method.timeout_s if timeout_s is None else timeout_s
        self._start_call(method.name, encode(request), on_reply, timeout_s=time_left_s, meta=None)

    @asynccontextmanager
    async def open[RequestT: Value, ItemT: Value](
        self, method: Feed[RequestT, ItemT], request: RequestT, *, meta: Meta | None = None
    ) -> AsyncIterator[Inbox[ItemT]]:
        """Open a stream: ``async with connection.open(FEED, request) as items: async for item in items``.

        Leaving the block cancels the stream on the peer.
        """

        def decode_item(body: bytes) -> ItemT:
            return decode(method.item, body)

        async with self._open_stream(method.name, encode(request), meta, decode_item) as items:
            yield items

    @asynccontextmanager
    async def open_raw(
        self, name: str, body: bytes, *, meta: Meta | None = None, timeout_s: float | None = None
    ) -> AsyncIterator[Inbox[bytes]]:
        """Open a stream or multipart reply without decoding its items, for proxies.

        ``timeout_s`` is the deadline of a multipart reply.
        """
        async with self._open_stream(name, body, meta, bytes, timeout_s=timeout_s) as items:
            yield items

    def cast[RequestT: Value](self, method: Cast[RequestT], message: RequestT) -> bool:
        """Send a one-way message. Return False if the connection is lost or its send buffer is full."""
        if self._lost.done() or not self._send_queued():
            return False
        data = encode_frame(frames.CastFrame(method.name, b"", encode(message)))
        check_message_size(method.name, len(data), self.limits)
        return self._link.send(data)

    @asynccontextmanager
    async def _open_stream[DecodedT](
        self,
        name: str,
        body: bytes,
        meta: Meta | None,
        decode_item: Callable[[bytes], DecodedT],
        *,
        timeout_s: float | None = None,
    ) -> AsyncIterator[Inbox[DecodedT]]:
        window = self.limits.window_bytes
        call = self._send_request(name, body, meta, timeout_s=timeout_s, window=window)

        def send_flow_control_credit(credit: int) -> None:
            self._send(frames.Credit(call, credit))

        inbox: Inbox[DecodedT] = Inbox(window, send_flow_control_credit, decode_item)
        self._feeds[call] = inbox
        try:
            yield inbox
        finally:
            if self._feeds.pop(call, None) is not None:
                self._send(frames.Cancel(call))
            self._close_if_idle()

    def _start_call(
        self, name: str, body: bytes, on_result: ResultCallback[bytes], *, timeout_s: float | None, meta: Meta | None
    ) -> int:
        """Send a call and return its ID."""
        call = self._send_request(name, body, meta, timeout_s=timeout_s, window=0)
        timer = None if timeout_s is None else self._loop.call_later(timeout_s, self._on_call_timeout, call, name)
        self._calls[call] = (on_result, timer)
        return call

    def _deliver_result(self, call: int, result: bytes | SwarmError) -> None:
        """Deliver a result to the caller, if it is still waiting."""
        known = self._calls.pop(call, None)
        if known is not None:
            receive, timer = known
            if timer is not None:
                timer.cancel()
            receive(result)
            self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._closes_when_idle and not self._calls and not self._feeds:
            self._send_goaway()

    def _send_goaway(self) -> None:
        if self._gone is None:
            self._send(frames.Goaway(0, "closed"))
            self._close_transport(Unavailable("the connection was closed locally"))

    def _send_request(self, name: str, body: bytes, meta: Meta | None, *, timeout_s: float | None, window: int) -> int:
        """Send a request and return its ID.

        Raises without sending if the connection is lost, the request is too large, the send queue is full, or the
        deadline has passed.
        """
        if timeout_s is not None and timeout_s <= 0:
            raise DeadlineExceeded(f"cannot send the request {name}: its deadline has already passed")
        if self._lost.done():
            raise Unavailable(self._lost.result().message)
        available = self.limits.outbox_bytes_max - len(body)
        if self._outbox_bytes > available and not self._send_queued() and self._outbox_bytes > available:
            waiting = f"{self._outbox_bytes} bytes are queued for a busy peer"
            raise ResourceExhausted(f"cannot send {name}: {waiting}", Details(retry_ms=RETRY_MS))
        call = next(self._ids)
        self._send(request(call, name, body, meta, timeout_s=timeout_s, window=window, limits=self.limits))
        if self._gone is not None:
            raise Unavailable(self._gone.message, MAYBE_EXECUTED)
        return call

    def _on_call_timeout(self, call: int, name: str) -> None:
        self._send(frames.Cancel(call))
        self._deliver_result(call, DeadlineExceeded(f"{name} took too long", _TIMED_OUT))

    def _on_frame(self, frame: frames.Frame) -> None:
        match frame:
            case frames.Reply():
                self._deliver_result(frame.id, frame.body)
            case frames.Item():
                inbox = self._feeds.get(frame.id)
                if inbox is not None:
                    inbox.put(frame.body)
            case frames.End():
                inbox = self._feeds.pop(frame.id, None)
                if inbox is not None:
                    inbox.end()
            case frames.ErrorFrame():
                self._fail_call(frame.id, from_wire(frame.code, frame.message, frame.details))
            case _:
                super()._on_frame(frame)

    def _fail_call(self, call: int, error: SwarmError) -> None:
        self._deliver_result(call, error)
        inbox = self._feeds.pop(call, None)
        if inbox is not None:
            inbox.end(error)

    def _drain(self, error: SwarmError) -> None:
        if not self._lost.done():
            self._lost.set_result(error)

    def _abandon(self, error: SwarmError) -> None:
        self._drain(error)
        for call in [*self._calls, *self._feeds]:
            self._fail_call(call, Unavailable(error.message, MAYBE_EXECUTED))
