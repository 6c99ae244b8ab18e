"""Exponential backoff for all retries."""

from __future__ import annotations

_DOUBLINGS_MAX = 60


def back_off_s(failures: int, *, first_s: float, max_s: float) -> float:
    """Return the delay after a number of consecutive failures (at least 1). It doubles each time, up to ``max_s``."""
    return min(first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), max_s)


def align_delay_s(delay_s: float, now: float) -> float:
    """Shorten a delay to end on a quarter of a second, so that a large cluster's heartbeats arrive in small bursts.

    Waking a process costs more than handling one heartbeat.
    """
    return max(0.0, delay_s - (now + delay_s) % 0.25)
