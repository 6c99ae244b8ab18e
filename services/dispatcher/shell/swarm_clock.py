"""The dispatcher's wall clock. It continues from the previous leader's time and never goes backward.

Managers' clocks differ. A leader whose clock is behind its predecessor's would give new objects older timestamps than
existing ones. That would break the update and restart decisions that compare timestamps.

Each follower therefore tracks the timestamps that the leader writes to the store. When it becomes the leader, its clock
starts no earlier than those. The clock then slews toward the host's time, without jumping.

``DispatcherApp`` creates this clock and passes it to everything in the process that reads the time.
"""

from __future__ import annotations

from swarmbus.kit.runtime.clock import Clock

SLEW = 0.1
"""The fraction by which this clock can run faster or slower than the host's."""
AHEAD_MAX_S = 600.0
"""A timestamp that is further ahead than this comes from a wrong clock, not from normal skew."""


class ClusterClock:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._at = clock.monotonic()
        self._now = clock.wall()

    def monotonic(self) -> float:
        return self._clock.monotonic()

    def wall(self) -> float:
        """Return the cluster time in seconds since the epoch."""
        at = self._clock.monotonic()
        elapsed = max(0.0, at - self._at)
        self._at = at
        slowest, fastest = self._now + elapsed * (1 - SLEW), self._now + elapsed * (1 + SLEW)
        self._now = min(max(self._clock.wall(), slowest), fastest)
        return self._now

    def observe_leader_timestamp(self, stamp: float) -> None:
        """Observe a timestamp that the current leader wrote to the store."""
        if 0.0 < stamp - self.wall() <= AHEAD_MAX_S:
            self._now = stamp

    def start_term(self) -> None:
        """Start acting as the leader's clock, and jump to the host's time if that is ahead."""
        self._now = max(self.wall(), self._clock.wall())
