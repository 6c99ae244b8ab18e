"""A clock interface, so that tests and the simulator can control time."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Protocol


class Clock(Protocol):
    """Provides monotonic time for intervals, and wall-clock time for certificates and display."""

    def monotonic(self) -> float:
        """Return seconds that never decrease. Use this for every timeout and deadline."""

    def wall(self) -> float:
        """Return seconds since the epoch. Use this for certificates and display, never for timeouts."""


class SystemClock:
    monotonic = staticmethod(time.monotonic)

    def wall(self) -> float:
        return time.time()


def poll_blocking(timeout_s: float, interval_s: float) -> Iterator[None]:
    """Pace a ``for`` loop in a thread or a program without an event loop, as ``polling.Poll`` does."""
    deadline = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield
