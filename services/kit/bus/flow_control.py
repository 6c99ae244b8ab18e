"""Credit-based flow control for streams, with the sender's side (``SendWindow``) and the receiver's side (``Inbox``).

The receiver initially grants the sender a number of bytes of credit, called the window. Each time the receiver has
consumed half of the window, it grants that credit again. The sender may exceed its credit by one item, so that an item
larger than the window can still be sent.

Invariant: if the receiver stops reading, the sender stops after one window.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Self

from swarmbus.kit.errors import InvalidArgument, SwarmError

ITEM_COST_BYTES = 64
"""The credit charged for each item in addition to its size. This limits the number of tiny items in a window."""


def compute_credit_cost(body: bytes) -> int:
    return len(body) + ITEM_COST_BYTES


class SendWindow:
    __slots__ = ("_waiter", "left")

    def __init__(self, granted: int) -> None:
        self.left = granted
        self._waiter: asyncio.Future[None] | None = None

    def grant_credit(self, credit: int) -> None:
        self.left += credit
        if self.left > 0 and self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait_for_credit(self) -> None:
        """Wait until credit is available."""
        while self.left <= 0:
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None


class Inbox[ItemT]:
    """The receiver's queue: an async iterator of decoded items, bounded by the window."""

    __slots__ = ("_consumed", "_decode", "_ended", "_error", "_held", "_items", "_return_credit", "_waiter", "_window")

    def __init__(self, window: int, return_credit: Callable[[int], None], decode: Callable[[bytes], ItemT]) -> None:
        self._window = window
        self._return_credit = return_credit
        self._decode = decode
        self._items: deque[bytes] = deque()
        self._held = 0
        self._consumed = 0
        self._ended = False
        self._error: SwarmError | None = None
        self._waiter: asyncio.Future[None] | None = None

    def put(self, body: bytes) -> None:
        """Queue an item. Raises InvalidArgument if the sender exceeds its credit."""
        if self._held >= self._window:
            raise InvalidArgument("the stream's sender sent more items than its flow control credit allows")
        self._held += compute_credit_cost(body)
        self._items.append(body)
        self._wake_reader()

    def end(self, error: SwarmError | None = None) -> None:
        """Close the stream after the queued items, either normally or with an error."""
        if not self._ended:
            self._ended = True
            self._error = error
            self._wake_reader()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ItemT:
        while not self._items:
            if self._error is not None:
                raise self._error
            if self._ended:
                raise StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        body = self._items.popleft()
        spent = compute_credit_cost(body)
        self._held -= spent
        self._consumed += spent
        if self._consumed * 2 >= self._window and not self._ended:
            self._return_credit(self._consumed)
            self._consumed = 0
        return self._decode(body)

    def _wake_reader(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
