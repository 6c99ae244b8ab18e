"""The latency histogram that gateways report to the leader."""

from __future__ import annotations

from collections.abc import Sequence

BOUNDS_S = tuple(round(digits * 10.0**power, 4) for power in range(-3, 2) for digits in (1, 1.6, 2.5, 3.5, 5, 7))[:-1]
"""Upper bounds of the buckets, from 1 ms to 50 s. One additional bucket counts longer durations."""
BUCKETS = len(BOUNDS_S) + 1


def estimate_quantile(counts: Sequence[float], quantile: float) -> float:
    """Return a quantile (0 to 1) in seconds of a histogram that isn't empty, interpolated on a logarithmic scale."""
    rank = quantile * sum(counts)
    for index, (count, upper) in enumerate(zip(counts, BOUNDS_S, strict=False)):
        if count and rank <= count:
            lower = BOUNDS_S[index - 1] if index else upper / 2
            return float(lower * (upper / lower) ** (rank / count))
        rank -= count
    return BOUNDS_S[-1]
