"""A latency histogram. The gateway's proxy workers record one sample per connection or request."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from swarmbus.kit.model.status import latency as reported

BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the buckets. One additional bucket counts longer durations."""
BUCKET_BY_REPORTED_BUCKET = (*(bisect_left(BOUNDS_S, bound) for bound in reported.BOUNDS_S), len(BOUNDS_S))
"""Maps the buckets that are reported to the leader, which subdivide these, so that one search serves both."""


class LatencyHistogram:
    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.sum_s = 0.0
        self.counts = [0] * (len(BOUNDS_S) + 1)

    def record(self, seconds: float) -> None:
        self.sum_s += seconds
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1

    def add(self, numbers: Sequence[float]) -> None:
        """Merge another histogram, given in the format of ``numbers``."""
        self.sum_s += numbers[0]
        self.counts = [mine + int(theirs) for mine, theirs in zip(self.counts, numbers[1:], strict=True)]

    @property
    def sum_and_bucket_counts(self) -> list[float]:
        """The sum, followed by the count of each bucket."""
        return [round(self.sum_s, 6), *self.counts]
