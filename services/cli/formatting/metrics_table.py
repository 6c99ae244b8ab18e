"""Formats a service's metrics for ``swarmctl stats --since`` and ``swarmctl top``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime

from swarmbus.kit.messages.metrics_history import MetricsMark, MetricsPoint
from swarmbus.kit.model.syntax.time_format import format_size

HEADER = ("TIME", "REPLICAS", "REQ/S", "ERRORS", "P50", "P95", "P99", "CPU", "MEMORY")
GAP = "-"


def format_amount(value: float) -> str:
    """Format a number with three significant digits, but without an exponent or dropped whole digits."""
    if abs(value) >= 100:
        return f"{value:.0f}"
    return f"{value:.3g}" if abs(value) >= 0.001 or value == 0 else f"{value:.9f}".rstrip("0").rstrip(".")


def format_error_ratio(ratio: float) -> str:
    """Format a ratio as a percentage that is 0% only if there were no errors."""
    return "<0.1%" if 0 < ratio < 0.001 else f"{round(ratio * 100, 1):g}%"


def format_latency(seconds: float) -> str:
    milliseconds = float(f"{seconds * 1000:.2g}")  # The histogram's buckets don't support more digits.
    return f"{milliseconds:g}ms" if milliseconds < 1000 else f"{milliseconds / 1000:g}s"


def build_history_table(
    points: Sequence[MetricsPoint], row_s: float, marks: Sequence[MetricsMark]
) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the header and the rows for adjacent points, with a column for each custom metric and for the marks."""
    names = sorted({*point.metrics for point in points})
    time_format = ("%m-%d " if points[-1].at - points[0].at >= 86_400 else "") + (
        "%H:%M" if row_s >= 60 else "%H:%M:%S"
    )
    changes: list[list[MetricsMark]] = [[] for _ in points]
    for mark in marks:  # A mark can precede the first point, or be newer than the last one.
        changes[min(max(int((mark.at - points[0].at) // row_s), 0), len(points) - 1)].append(mark)
    rows = [
        (
            datetime.fromtimestamp(point.at, UTC).strftime(time_format),
            *_format_values(point),
            *(_format_or_gap(format_amount, point.metrics.get(name)) for name in names),
            *([_join_changes(row_marks)] if marks else []),
        )
        for point, row_marks in zip(points, changes, strict=True)
    ]
    return (*HEADER, *(name.upper() for name in names), *(["CHANGES"] if marks else [])), rows


def _format_values(point: MetricsPoint) -> tuple[str, ...]:
    requests = point.requests_per_s
    return (
        _format_or_gap(lambda count: f"{round(count, 1):g}", point.replicas),
        _format_or_gap(format_amount, requests),
        format_error_ratio((point.errors_per_s or 0) / requests) if requests else GAP,
        *(_format_or_gap(format_latency, each) for each in (point.p50_s, point.p95_s, point.p99_s)),
        _format_or_gap(lambda cores: f"{cores:.2f}", point.cpu_cores),
        _format_or_gap(lambda count: format_size(round(count)), point.memory_bytes),
    )


def _format_or_gap(format_value: Callable[[float], str], value: float | None) -> str:
    return GAP if value is None else format_value(value)


def _join_changes(marks: Sequence[MetricsMark]) -> str:
    """Shorten a long list to its first and last change, and the last rollback between them."""
    if len(marks) <= 3:
        return ", ".join(mark.text for mark in marks)
    rollback = [mark.text for mark in marks[1:-1] if mark.kind == "rollback"][-1:]
    return ", ".join((marks[0].text, *rollback, f"{len(marks) - 2 - len(rollback)} more", marks[-1].text))
