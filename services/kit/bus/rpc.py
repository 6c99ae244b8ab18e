"""A listener's method table, which maps methods to handlers and authorizes callers.

All bus-level authorization happens here, by these rules:

- An internal listener serves any process that can open its socket. A listener is internal if it uses a Unix socket and
  both the table and the listener have ``trusted=True``. The caller is the identity in the request's metadata, or the
  connected peer if there is none.
- Any other listener denies by default. The caller's role must be one of the method's roles, or the method must be open
  to ``ANYONE``. The caller is the connected peer, except that a manager's gateway may name another caller when it
  forwards a request. That caller's role then applies.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.bus.call_types import (
    Caller,
    CallHandler,
    CastHandler,
    Context,
    FeedHandler,
    Meta,
    PromptHandler,
    RawCallHandler,
    RawFeedHandler,
    ResultCallback,
)
from swarmbus.kit.bus.requests import resolve_future
from swarmbus.kit.errors import PermissionDenied, SwarmError, Unauthenticated
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import ANYONE, MANAGER, Call, Cast, Feed
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.wire.chunking import MessageChunker, encode_in_parts, join_parts
from swarmbus.kit.wire.codec import decode, decode_strict, encode

PROGRESS_INTERVAL_S = 1.0
"""The maximum interval between the parts of a reply that is built incrementally.

Sending a part at least this often shows the caller that the call is making progress.
"""
Pack = Callable[[Any], bytes]


class CallEntry(FrozenStruct):
    """The handler of a call. The reply is ``pack(await run(context, body))``."""

    name: str
    roles: frozenset[str]
    run: Callable[[Context, bytes], Awaitable[Any]]
    pack: Pack
    parts: Callable[[Context, bytes], AsyncIterator[bytes]] | None = None
    """The handler that yields the reply in encoded parts, for a request that has a flow control window.

    None if the method doesn't support multipart replies.
    """


class PromptEntry(FrozenStruct):
    """The handler of a call that runs without an asyncio task.

    ``take(context, body, on_result)`` passes the encoded reply to the callback.
    """

    name: str
    roles: frozenset[str]
    take: Callable[[Context, bytes, ResultCallback[bytes]], None]

    def as_call(self) -> CallEntry:
        """Return an equivalent entry that runs in an asyncio task."""

        async def run(context: Context, body: bytes) -> bytes:
            future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            self.take(context, body, partial(resolve_future, future))
            return await future

        return CallEntry(name=self.name, roles=self.roles, run=run, pack=bytes)


class FeedEntry(FrozenStruct):
    """The handler of a stream. Each item of ``open(context, body)`` is encoded with ``pack``."""

    name: str
    roles: frozenset[str]
    open: Callable[[Context, bytes], AsyncIterator[Any]]
    pack: Pack


class CastEntry(FrozenStruct):
    name: str
    roles: frozenset[str]
    take: Callable[[Context, bytes], None]


Entry = CallEntry | PromptEntry | FeedEntry | CastEntry


class Table:
    """The methods of one listener."""

    def __init__(self, *, trusted: bool = False, introduce: Callable[[Caller], Caller] | None = None) -> None:
        """``introduce`` maps a remote peer's authenticated key to its identity, or raises an error to reject the peer."""
        self._trusted = trusted
        self._introduce = introduce
        self._entries: dict[str, Entry] = {}

    def on_call[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], handler: CallHandler[RequestT, ReplyT]
    ) -> None:
        read = decode_strict if method.is_write else decode

        def run(context: Context, body: bytes) -> Awaitable[ReplyT]:
            request = read(method.request, body)
            if isinstance(request, Order) and request.order_id is not None:
                context = replace(context, order_id=request.order_id)
            return handler(context, request)

        async def stream_reply_parts(context: Context, body: bytes) -> AsyncIterator[bytes]:
            for part in encode_in_parts(await run(context, body)):
                yield part

        in_parts = stream_reply_parts if method.in_parts else None
        self._add_handler(CallEntry(name=method.name, roles=method.roles, run=run, pack=encode, parts=in_parts))

    def on_list[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], handler: FeedHandler[RequestT, ReplyT]
    ) -> None:
        """Register a call whose handler yields partial replies, each with some of the list's entries.

        The handler must yield at least one partial reply.
        """

        async def run(context: Context, body: bytes) -> ReplyT:
            return join_parts([chunk async for chunk in handler(context, decode(method.request, body))])

        async def stream_reply_parts(context: Context, body: bytes) -> AsyncIterator[bytes]:
            packer: MessageChunker[ReplyT] = MessageChunker()
            clock = asyncio.get_running_loop().time
            sent_at = clock()
            async for chunk in handler(context, decode(method.request, body)):
                for part in packer.add(chunk):
                    yield encode(part)
                    sent_at = clock()
                if clock() - sent_at >= PROGRESS_INTERVAL_S:
                    for part in packer.flush_partial():
                        yield encode(part)
                    sent_at = clock()
            for part in packer.finish():
                yield encode(part)

        self._add_handler(
            CallEntry(name=method.name, roles=method.roles, run=run, pack=encode, parts=stream_reply_parts)
        )

    def on_prompt_call[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], handler: PromptHandler[RequestT, ReplyT]
    ) -> None:
        """Register a handler that runs without an asyncio task, which is cheaper for very frequent calls.

        The handler must not block. It passes its reply to a callback, either immediately or later.
        """

        def handle_request(context: Context, body: bytes, on_result: ResultCallback[bytes]) -> None:
            def encode_and_reply(reply: ReplyT | SwarmError) -> None:
                on_result(reply if isinstance(reply, SwarmError) else encode(reply))

            handler(context, decode(method.request, body), encode_and_reply)

        self._add_handler(PromptEntry(name=method.name, roles=method.roles, take=handle_request))

    def on_feed[RequestT: Value, ItemT: Value](
        self, method: Feed[RequestT, ItemT], handler: FeedHandler[RequestT, ItemT]
    ) -> None:
        """Register a stream handler. Its async iterator is closed when the caller cancels or disconnects."""

        def open_stream(context: Context, body: bytes) -> AsyncIterator[ItemT]:
            return handler(context, decode(method.request, body))

        self._add_handler(FeedEntry(name=method.name, roles=method.roles, open=open_stream, pack=encode))

    def on_cast[RequestT: Value](self, method: Cast[RequestT], handler: CastHandler[RequestT]) -> None:
        """Register the handler for a one-way message. The handler must not block."""

        def handle_message(context: Context, body: bytes) -> None:
            handler(context, decode(method.message, body))

        self._add_handler(CastEntry(name=method.name, roles=method.roles, take=handle_message))

    def forward_call[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], handler: RawCallHandler, parts: RawFeedHandler | None = None
    ) -> None:
        """Register a call handler that takes encoded bytes, for proxies. ``parts`` serves multipart replies."""
        in_parts = parts if method.in_parts else None
        self._add_handler(CallEntry(name=method.name, roles=method.roles, run=handler, pack=bytes, parts=in_parts))

    def forward_feed[RequestT: Value, ItemT: Value](
        self, method: Feed[RequestT, ItemT], handler: RawFeedHandler
    ) -> None:
        """Register a stream handler that takes encoded bytes, for proxies."""
        self._add_handler(FeedEntry(name=method.name, roles=method.roles, open=handler, pack=bytes))

    def introduced(self, peer: Caller) -> Caller:
        """Return a remote peer's identity. Raises a SwarmError if the peer is rejected."""
        return peer if self._introduce is None else self._introduce(peer)

    def find(self, name: str) -> Entry | None:
        return self._entries.get(name)

    def admit(self, entry: Entry, peer: Caller, meta: Meta, *, inside: bool, remaining_s: float | None) -> Context:
        """Return the context for the handler, or raise PermissionDenied or Unauthenticated.

        ``inside`` means that the listener is a local ipc socket that trusts its peers.
        """
        caller = peer
        if inside and self._trusted:
            caller = meta.caller or peer
        else:
            if meta.caller is not None and meta.forwarded and peer.role == MANAGER:
                caller = meta.caller
            _check_role(entry, caller)
        return Context(caller=caller, peer=peer, meta=meta, remaining_s=remaining_s, method=entry.name)

    def _add_handler(self, entry: Entry) -> None:
        assert entry.name not in self._entries, f"{entry.name} has two handlers"
        self._entries[entry.name] = entry


def _check_role(entry: Entry, caller: Caller) -> None:
    if ANYONE in entry.roles or (caller.role and caller.role in entry.roles):
        return
    if not caller.role:
        raise Unauthenticated(f"the method {entry.name} needs a node certificate")
    raise PermissionDenied(f"the method {entry.name} is not allowed for the role {caller.role}")
