"""Applies limits to the fields of requests from other nodes before the requests reach their RPC handlers.

Requests to manager-only methods are passed through unchanged. Managers already have full access to the Raft store, and
user input is validated separately.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable

from swarmbus.kit.bus.api import CallHandler, Context, FeedHandler
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.messages.input_limits import clamp_message
from swarmbus.kit.messages.method import MANAGERS, Call, Feed
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock


class InputLimitingMethodTable(Table):
    def __init__(self, clock: Clock) -> None:
        super().__init__(trusted=True)
        self._clock = clock

    def on_call[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], handler: CallHandler[RequestT, ReplyT]
    ) -> None:
        def limited_handler(context: Context, request: RequestT) -> Awaitable[ReplyT]:
            return handler(context, clamp_message(request, self._clock.wall()))

        super().on_call(method, limited_handler if method.roles - MANAGERS else handler)

    def on_feed[RequestT: Value, ItemT: Value](
        self, method: Feed[RequestT, ItemT], handler: FeedHandler[RequestT, ItemT]
    ) -> None:
        def limited_handler(context: Context, request: RequestT) -> AsyncIterator[ItemT]:
            return handler(context, clamp_message(request, self._clock.wall()))

        super().on_feed(method, limited_handler if method.roles - MANAGERS else handler)
