"""Repeats an attempt until a deadline. Blocking code uses ``clock.poll_blocking``, which doesn't import asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Self

from swarmbus.kit.runtime.clock import Clock


class Poll:
    """Paces an ``async for`` loop, which stops after the first attempt that finishes at or past the deadline.

    The first attempt starts immediately, and the deadline never interrupts one. This isn't a generator, because the
    event loop would start a task to close each generator that a loop leaves early.
    """

    def __init__(self, clock: Clock, timeout_s: float, interval_s: float) -> None:
        self._clock = clock
        self._deadline = clock.monotonic() + timeout_s
        self._interval_s = interval_s
        self._has_started = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        if self._has_started:
            if self._clock.monotonic() >= self._deadline:
                raise StopAsyncIteration
            await asyncio.sleep(self._interval_s)
        self._has_started = True


async def retry[ResultT](attempt: Callable[[], Awaitable[ResultT]], poll: Poll, *retried: type[Exception]) -> ResultT:
    """Repeat an attempt while it raises one of the ``retried`` errors. After the deadline, raise the last one."""
    async for _ in poll:
        try:
            return await attempt()
        except retried as error:
            last = error
    raise last  # type: ignore[possibly-undefined]  # there is at least one attempt
