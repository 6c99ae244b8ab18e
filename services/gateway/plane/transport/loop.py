"""The data plane's event loop, with epoll, timers, and deferred callbacks. Each worker has one.

Invariants:

- The work per iteration is limited, so that no connection starves the others.
- A descriptor is closed only after the current batch of events is handled. This prevents a stale event from reaching a
  new socket that reuses the descriptor number.
- If a handler raises an exception, only that handler's connection is aborted, by calling its ``abort`` method.
"""

from __future__ import annotations

import heapq
import select
import sys
from collections.abc import Callable
from typing import Protocol

from swarmbus.kit.runtime.clock import Clock

READ = select.EPOLLIN
WRITE = select.EPOLLOUT
HANG_UP = select.EPOLLHUP
GONE = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR
BOTH_ON_EDGE = select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET
_EVENTS_PER_TURN = 512
_TIMERS_MIN = 1024

FAULTS_LOGGED_MAX = 100
"""The maximum number of tracebacks to log, so that a recurring failure can't fill the disk."""

OnEvent = Callable[[int], None]


class Closable(Protocol):
    def fileno(self) -> int:
        """Return the descriptor."""

    def close(self) -> None:
        """Close the descriptor."""


class Timer:
    __slots__ = ("callback", "cancelled")

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        """Cancel the timer. Safe to call more than once."""
        self.cancelled = True
        self.callback = _noop  # Drop the reference, so that the callback's object can be freed before the timer is due.


def _noop() -> None:
    """The no-op callback of a canceled timer."""


class EpollEventLoop:
    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self._monotonic = clock.monotonic
        self._epoll = select.epoll()
        self._handlers: dict[int, OnEvent] = {}
        self._timers: list[tuple[float, int, Timer]] = []
        self._timer_count = 0
        self._purge_at = _TIMERS_MIN
        """The size of the timer heap at which canceled timers are removed from it."""
        self._deferred: list[Callable[[], None]] = []
        self.writes: list[Callable[[], None]] = []
        """Callbacks that write to sockets at the end of this iteration.

        Consecutive writes cost less than scattered ones: the CPU's caches stay warm, and a receiver wakes up only once.
        """
        self._pending_close: list[Closable] = []
        self._stopped = False
        self.now = self._monotonic()
        """The time at the start of the current iteration."""
        self.faults = 0
        """The number of exceptions raised by handlers."""

    def watch_fd(self, fd: int, handler: OnEvent, events: int) -> None:
        self._handlers[fd] = handler
        self._epoll.register(fd, events)

    def set_handler(self, fd: int, handler: OnEvent) -> None:
        """Replace the handler of a descriptor that is already watched."""
        self._handlers[fd] = handler

    def watch_or_update_fd(self, fd: int, handler: OnEvent, events: int) -> None:
        """Watch a descriptor with this handler, whether or not it is watched already."""
        self._handlers[fd] = handler
        try:
            self._epoll.modify(fd, events)
        except FileNotFoundError:
            self._epoll.register(fd, events)

    def set_event_mask(self, fd: int, events: int) -> None:
        self._epoll.modify(fd, events)

    def unwatch_fd(self, fd: int) -> None:
        """Stop watching a descriptor that stays open."""
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def close_later(self, sock: Closable) -> None:
        """Remove the socket's handler now, and close the socket at the end of this iteration."""
        self._handlers.pop(sock.fileno(), None)
        self._pending_close.append(sock)

    def call_soon(self, work: Callable[[], None]) -> None:
        """Run a callback once, in the next iteration."""
        self._deferred.append(work)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        timer = Timer(callback)
        if len(self._timers) >= self._purge_at:
            self._timers = [each for each in self._timers if not each[2].cancelled]
            heapq.heapify(self._timers)
            self._purge_at = max(_TIMERS_MIN, 2 * len(self._timers))
        self._timer_count += 1
        heapq.heappush(self._timers, (self.now + delay_s, self._timer_count, timer))
        return timer

    def run_catching_errors[**P](self, work: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Run a callback. If it raises an exception, abort the object that it belongs to and don't propagate."""
        try:
            work(*args, **kwargs)
        except Exception:  # noqa: BLE001 - a bug may drop one connection, but not all of the worker's connections
            self._handle_callback_error(work)

    def stop(self) -> None:
        """Make ``run`` return after this iteration."""
        self._stopped = True

    def run(self) -> None:
        while not self._stopped:
            self.turn(self._compute_poll_timeout_s())
        self._epoll.close()

    def turn(self, wait_s: float) -> None:
        """Wait up to ``wait_s`` (-1 for no limit) for events, and handle them."""
        found = self._epoll.poll(wait_s, _EVENTS_PER_TURN)
        self.now = self._monotonic()
        handlers = self._handlers
        for fd, events in found:
            handler = handlers.get(fd)
            if handler is not None:
                try:
                    handler(events)
                except Exception:  # noqa: BLE001 - this is run_catching_errors, inlined for speed
                    self._handle_callback_error(handler)
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            for work in deferred:
                self.run_catching_errors(work)
        if self._timers and self._timers[0][0] <= self.now:
            self._run_expired_timers()
        if self.writes:
            self._run_writes()
        if self._pending_close:
            for sock in self._pending_close:
                self.run_catching_errors(sock.close)
            self._pending_close.clear()

    def _run_writes(self) -> None:
        for write in self.writes:
            try:
                write()
            except Exception:  # noqa: BLE001 - this is run_catching_errors, inlined for speed
                self._handle_callback_error(write)
        self.writes.clear()

    def _handle_callback_error(self, work: Callable[..., None]) -> None:
        """Log the current exception, and call ``abort`` on the object that the callback belongs to, if it has one."""
        self.faults += 1
        if self.faults <= FAULTS_LOGGED_MAX:
            sys.excepthook(*sys.exc_info())
        abort = getattr(getattr(work, "__self__", None), "abort", None)
        if abort is not None and work != abort:
            self.run_catching_errors(abort)

    def _run_expired_timers(self) -> None:
        """Remove and run the expired timers.

        Any timers that their callbacks schedule wait for the next iteration, which ensures that each iteration
        finishes.
        """
        due = []
        while self._timers and self._timers[0][0] <= self.now:
            due.append(heapq.heappop(self._timers)[2])
        for timer in due:
            if not timer.cancelled:
                self.run_catching_errors(timer.callback)

    def _compute_poll_timeout_s(self) -> float:
        if self._deferred or self.writes:
            return 0.0
        timers = self._timers
        while timers and timers[0][2].cancelled:
            heapq.heappop(timers)
        return max(0.0, timers[0][0] - self.now) if timers else -1.0
