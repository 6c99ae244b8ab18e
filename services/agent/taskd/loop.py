"""The event loop of taskd (the task supervisor daemon), built on epoll, a timer heap, and a signal pipe.

Callbacks must not block.
"""

from __future__ import annotations

import heapq
import os
import select
import signal
import time
from collections.abc import Callable
from types import FrameType

READ = select.EPOLLIN
WRITE = select.EPOLLOUT
_EVENTS_MAX = 256


class Timer:
    """A scheduled callback."""

    def __init__(self, when: float, call: Callable[[], None]) -> None:
        self.when = when
        self.call = call
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True

    def __lt__(self, other: Timer) -> bool:
        return self.when < other.when


class EpollEventLoop:
    """Dispatches descriptor events, timers, and signals until it is stopped."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._readers: dict[int, Callable[[int], None]] = {}
        self._timers: list[Timer] = []
        self._signals: dict[int, Callable[[], None]] = {}
        self._stopped = False
        self._signal_in, self._signal_out = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(self._signal_out, warn_on_full_buffer=False)
        self.watch_fd(self._signal_in, READ, self._on_signals)

    def now(self) -> float:
        return time.monotonic()

    def watch_fd(self, descriptor: int, events: int, call: Callable[[int], None]) -> None:
        """Register a callback that receives the descriptor's events."""
        self._readers[descriptor] = call
        self._epoll.register(descriptor, events)

    def modify_fd_events(self, descriptor: int, events: int) -> None:
        """Change the events that a descriptor is watched for."""
        self._epoll.modify(descriptor, events)

    def unwatch_fd(self, descriptor: int) -> None:
        """Stop watching a descriptor. Call this before closing it."""
        del self._readers[descriptor]
        self._epoll.unregister(descriptor)

    def call_at(self, when: float, call: Callable[[], None]) -> Timer:
        """Schedule one call at a time on the ``now`` clock."""
        timer = Timer(when, call)
        heapq.heappush(self._timers, timer)
        return timer

    def add_signal_handler(self, number: int, call: Callable[[], None]) -> None:
        """Register a callback that runs in the loop after a signal. Several signals may result in one call."""
        self._signals[number] = call
        signal.signal(number, _ignore_signal)

    def stop(self) -> None:
        """Make ``run`` return after the current callback, or immediately if it hasn't started yet."""
        self._stopped = True

    def run(self) -> None:
        while not self._stopped:
            self._run_fd_callbacks(self._epoll.poll(self._seconds_until_next_timer(), _EVENTS_MAX))
            self._run_timers()

    def _run_fd_callbacks(self, ready: list[tuple[int, int]]) -> None:
        for descriptor, events in ready:
            # Look up the callback again, because an earlier callback in this batch of events may have closed the
            # descriptor or stopped the loop.
            call = self._readers.get(descriptor)
            if call is not None and not self._stopped:
                call(events)

    def _seconds_until_next_timer(self) -> float:
        while self._timers and self._timers[0].cancelled:
            heapq.heappop(self._timers)
        return max(0.0, self._timers[0].when - self.now()) if self._timers else -1

    def _run_timers(self) -> None:
        now = self.now()
        while not self._stopped and self._timers and (self._timers[0].cancelled or self._timers[0].when <= now):
            timer = heapq.heappop(self._timers)
            if not timer.cancelled:
                timer.call()

    def _on_signals(self, _: int) -> None:
        for number in sorted(set(os.read(self._signal_in, 4096))):
            call = self._signals.get(number)
            if call is not None:
                call()


def _ignore_signal(_number: int, _frame: FrameType | None) -> None:
    """A signal handler that does nothing.

    Installing a handler makes Python write the signal to the wakeup pipe. Unlike ``SIG_IGN``, a handler is also reset
    to the default when a child process calls exec.
    """
