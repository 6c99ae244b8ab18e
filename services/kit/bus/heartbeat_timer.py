"""Schedules the heartbeats of a process's connections. Used by ``channel`` and by other periodic liveness signals.

Heartbeats are aligned to multiples of their interval. An idle process therefore wakes once for all of them, at the same
time as the other processes on its host. Thousands of simultaneous heartbeats would block the process for too long, so
they are divided into small groups that fire at slightly different times.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Iterator
from itertools import count
from weakref import WeakKeyDictionary

GROUP_SIZE = 32
"""The number of connections whose heartbeats fire together."""
GROUP_OFFSET_S = 0.01
"""The delay between the heartbeats of consecutive groups. The total delay wraps around at the heartbeat interval."""

_numbers: WeakKeyDictionary[AbstractEventLoop, Iterator[int]] = WeakKeyDictionary()


class HeartbeatSchedule:
    def __init__(self, loop: AbstractEventLoop, interval_s: float) -> None:
        self._loop = loop
        self._interval_s = interval_s
        self._offset_s = next(_numbers.setdefault(loop, count())) // GROUP_SIZE * GROUP_OFFSET_S % interval_s

    def next_heartbeat_time(self) -> float:
        """Return the event loop time of the next heartbeat, which is between 0.5 and 1.5 intervals from now."""
        passed = (self._loop.time() - self._offset_s) / self._interval_s
        return (round(passed) + 1) * self._interval_s + self._offset_s
