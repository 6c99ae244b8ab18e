"""Allocates sequence numbers for requests that must take effect only once: transactions, and clients' write requests.

Invariant: a client never runs so far ahead of its oldest pending number that the store discards that number's result
(``swarmbus.kit.state.sessions``).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from functools import cached_property

from swarmbus.kit.runtime.notifier import ChangeNotifier


class SequenceNumberAllocator:
    def __init__(self, ahead_max: int, bytes_max: int = 4 << 20) -> None:
        """``bytes_max`` limits the bytes in flight.

        The default is half of what a connection buffers for a busy peer.
        """
        self._ahead_max = ahead_max
        self._bytes_max = bytes_max
        self._newest = 0
        self._pending: OrderedDict[int, int] = OrderedDict()
        """The size of each pending request by sequence number, oldest first.

        This is an OrderedDict, because a plain dict would scan its deleted entries to find the oldest one.
        """
        self._bytes = 0
        self._released = ChangeNotifier()

    @cached_property
    def _lock(self) -> asyncio.Lock:
        """A lock that serves callers in arrival order, so that small requests can't starve a large one.

        It is created lazily, so that read-only commands don't need asyncio.
        """
        return asyncio.Lock()

    @property
    def oldest_pending(self) -> int:
        """The oldest pending number. At least one must be pending."""
        return next(iter(self._pending))

    async def acquire(self, size: int = 0) -> int:
        """Return the next number for a request of ``size`` bytes.

        Waits while the oldest pending number is too far behind, or too many bytes are in flight.
        """
        async with self._lock:
            while self._pending and not self._has_capacity(size):
                await self._released.wait()
            self._newest += 1
            self._pending[self._newest] = size
            self._bytes += size
            return self._newest

    def release(self, number: int) -> None:
        """Release a number whose result won't be requested again."""
        self._bytes -= self._pending.pop(number)
        self._released.notify_all()

    def _has_capacity(self, size: int) -> bool:
        return self._newest + 1 - self.oldest_pending < self._ahead_max and self._bytes + size <= self._bytes_max
