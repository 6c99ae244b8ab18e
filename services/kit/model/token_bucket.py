"""A rate limit that allows bursts. The caller passes the time, in monotonic seconds."""

from __future__ import annotations


class TokenBucket:
    def __init__(self, rate_per_s: float, burst: int) -> None:
        self._interval_s = 1 / rate_per_s
        self._burst_s = (burst - 1) * self._interval_s
        self._full_at = float("-inf")

    def take(self, now: float, cost: float = 1.0) -> float:
        """Take a token and return 0, or return the seconds until one is available. A higher cost delays later calls."""
        wait_s = self._full_at - self._burst_s - now
        if wait_s > 0:
            return wait_s
        self._full_at = max(self._full_at, now) + cost * self._interval_s
        return 0.0
