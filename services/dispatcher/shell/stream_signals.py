"""Signals that wake the dispatcher's waiting stream handlers.

A signal can also deliver an error, for example when this manager loses leadership.
"""

from __future__ import annotations

import asyncio
from collections import deque
from weakref import WeakValueDictionary

from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import Details, ResourceExhausted, SwarmError
from swarmbus.kit.runtime.notifier import wait_at_most

BACKPRESSURE_TIMEOUT_S = 5.0
CATCH_UP_S = 0.1
"""Missed turns within this time are made up. Those within half of it start together, so their messages are batched."""


class StreamSignal:
    """Wakes one stream, or raises an error in it after ``fail`` is called."""

    def __init__(self) -> None:
        self._woken = asyncio.Event()
        self._failure: SwarmError | None = None

    def notify(self) -> None:
        self._woken.set()

    def fail(self, error: SwarmError) -> None:
        """Close the stream with this error."""
        if self._failure is None:
            self._failure = error
        self._woken.set()

    def raise_if_failed(self) -> None:
        if self._failure is not None:
            raise type(self._failure)(self._failure.message, self._failure.details)

    async def wait(self) -> None:
        self.raise_if_failed()
        await self._woken.wait()
        self._woken.clear()
        self.raise_if_failed()


async def wait_for_buffer_space(has_space: asyncio.Event, context: Context, retry_ms: int) -> None:
    """Wait for buffer space, for at most half of the call's remaining time.

    Raises ResourceExhausted on timeout, and the sender then retries.
    """
    timeout_s = min(BACKPRESSURE_TIMEOUT_S, (context.remaining_s or BACKPRESSURE_TIMEOUT_S * 2) / 2)
    if not await wait_at_most(timeout_s, has_space):
        raise ResourceExhausted(
            "the stream's buffer is full because the reader is too slow: retry the request", Details(retry_ms=retry_ms)
        )


class StreamSignalGroup:
    """The wake-ups of all streams of one kind."""

    def __init__(self) -> None:
        self._all: dict[StreamSignal, None] = {}

    def __len__(self) -> int:
        return len(self._all)

    def add(self) -> StreamSignal:
        wake_up = StreamSignal()
        self._all[wake_up] = None
        return wake_up

    def remove(self, wake_up: StreamSignal) -> None:
        self._all.pop(wake_up, None)

    def notify(self) -> None:
        for wake_up in self._all:
            wake_up.notify()

    def fail(self, error: SwarmError) -> None:
        for wake_up in list(self._all):
            wake_up.fail(error)


class TurnQueue:
    """Lets streams send in the order of their arrival, at a limited rate.

    A node has at most one entry in the queue, and a canceled wait costs nothing, so no node can hold up the others.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[asyncio.Future[None], float]] = deque()
        self._node_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._free_at = float("-inf")
        self._is_closed = False
        self.backlog_s = 0.0
        """The total length of the turns that haven't started."""

    async def wait(self, node: str, turn_s: float) -> None:
        """Wait for a turn of this length to start."""
        async with self._node_locks.setdefault(node, asyncio.Lock()):
            turn = asyncio.get_running_loop().create_future()
            self._waiting.append((turn, turn_s))
            if len(self._waiting) == 1:
                self._start_turns()
            self.backlog_s += turn_s
            try:
                await turn
            finally:
                self.backlog_s -= turn_s

    def close(self) -> None:
        """End all waits, so that the streams can report their failure."""
        self._is_closed = True
        if self._waiting:
            self._start_turns()

    def _start_turns(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        while self._waiting and (self._free_at <= now or self._is_closed):
            turn, turn_s = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                self._free_at = max(self._free_at, now - CATCH_UP_S) + turn_s
        if self._waiting:
            loop.call_at(self._free_at + CATCH_UP_S / 2, self._start_turns)
