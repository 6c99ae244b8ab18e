"""Merges the points of a service's metrics history into fewer rows, for display in a table."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from math import exp, log
from statistics import fmean

from swarmbus.kit.messages.metrics_history import MetricsPoint, ServiceMetrics

ROWS_MAX = 60
ROW_LENGTHS_S = (10, 20, 30, 60, 120, 300, 600, 900, 1200, 1800, 3600, 7200, 10_800)


def summarize_history(history: ServiceMetrics) -> tuple[float, list[MetricsPoint]]:
    """Return a row length in seconds, and at most ``ROWS_MAX`` adjacent rows from the first point to the last.

    A row without points has no values.
    """
    if not history.points:
        return history.step_s, []
    first, last = history.points[0].at, history.points[-1].at
    lengths = (each for each in ROW_LENGTHS_S if each % history.step_s == 0 and (last - first) / each < ROWS_MAX)
    row_s = next(lengths, ROW_LENGTHS_S[-1])
    # Rows start at round times, unless the period then needs one row too many.
    start = first // row_s * row_s if last // row_s - first // row_s < ROWS_MAX else first
    rows: defaultdict[int, list[MetricsPoint]] = defaultdict(list)
    for point in history.points:
        rows[int((point.at - start) // row_s)].append(point)
    return row_s, [_merge_points(start + index * row_s, rows[index]) for index in range(max(rows) + 1)[-ROWS_MAX:]]


def _merge_points(at: float, points: Sequence[MetricsPoint]) -> MetricsPoint:
    names = {*point.metrics for point in points}
    return MetricsPoint(
        at=at,
        requests_per_s=_average(point.requests_per_s for point in points),
        errors_per_s=_average(point.errors_per_s for point in points),
        p50_s=_merge_quantile(points, 0.5),
        p95_s=_merge_quantile(points, 0.95),
        p99_s=_merge_quantile(points, 0.99),
        cpu_cores=_average(point.cpu_cores for point in points),
        memory_bytes=_average(point.memory_bytes for point in points),
        replicas=_average(point.replicas for point in points),
        metrics={name: fmean(point.metrics[name] for point in points if name in point.metrics) for name in names},
    )


def _average(values: Iterable[float | None]) -> float | None:
    measured = [value for value in values if value is not None]
    return fmean(measured) if measured else None


def _merge_quantile(points: Sequence[MetricsPoint], quantile: float) -> float | None:
    """Estimate a latency quantile of all of the points' requests together.

    An average of percentiles would hide a short spike. Instead, each point's distribution is approximated from its
    percentiles, and a bisection finds the latency that the right share of all requests is below.
    """
    curves = [
        (point.requests_per_s, [log(each) for each in (point.p50_s / 2, point.p50_s, point.p95_s, point.p99_s)])
        for point in points
        if point.requests_per_s and point.p50_s and point.p95_s and point.p99_s
    ]
    if not curves:
        return None
    rank = quantile * sum(weight for weight, _ in curves)
    low, high = min(knots[0] for _, knots in curves), max(knots[-1] for _, knots in curves)
    for _ in range(30):
        middle = (low + high) / 2
        below = sum(weight * _estimate_share_below(knots, middle) for weight, knots in curves)
        low, high = (middle, high) if below < rank else (low, middle)
    return exp(high)


def _estimate_share_below(knots: Sequence[float], value: float) -> float:
    shares = (0.0, 0.5, 0.95, 0.99)
    index = bisect_left(knots, value)
    if index in {0, len(knots)}:
        return 1.0 if index else 0.0
    position = (value - knots[index - 1]) / (knots[index] - knots[index - 1])
    return shares[index - 1] + position * (shares[index] - shares[index - 1])
