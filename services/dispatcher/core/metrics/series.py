"""A time series at three resolutions, in a fixed amount of memory.

Time is counted in steps of ``STEP_S`` since the epoch. Each resolution has a ring of finished points, packed as 32-bit
floats with NaN for a gap, and the totals of its unfinished point. Percentiles can't be averaged, so the totals include
the latency histogram.

Invariant: rings and totals are immutable bytes, so a copy of a series is cheap and another thread can read it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import isnan, nan
from operator import add
from struct import Struct

from swarmbus.kit.messages.metrics_history import SeriesCopy
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.status.latency import BUCKETS, estimate_quantile

STEP_S = 10.0
RINGS = ((1, 360), (30, 288), (360, 168))
"""The steps per point and the number of points of each ring: an hour, a day, and a week."""
QUANTILES = (0.5, 0.95, 0.99)

Totals = Sequence[float]
"""The sum of each field, then the number of steps in which each field was measured, then the histogram."""


class PointFormat:
    """The fields of a point: averages, followed by the ``QUANTILES`` if the series has a latency histogram."""

    def __init__(self, averages: int, *, has_histogram: bool) -> None:
        self._averages = averages
        self._quantiles = QUANTILES if has_histogram else ()
        self.packing = Struct(f"<{averages + len(self._quantiles)}f")
        self.totals_packing = Struct(f"<{2 * averages + BUCKETS * has_histogram}f")
        self.gap = self.packing.pack(*[nan] * (averages + len(self._quantiles)))

    def pack_point(self, totals: Totals) -> bytes:
        if not totals:
            return self.gap
        size = self._averages
        values = [total / steps if steps else nan for total, steps in zip(totals[:size], totals[size:], strict=False)]
        histogram = totals[2 * size :]
        is_empty = not any(histogram)
        values += [nan if is_empty else estimate_quantile(histogram, each) for each in self._quantiles]
        return self.packing.pack(*values)

    def add_totals(self, packed: bytes, totals: Totals) -> Totals:
        if not packed:
            return totals
        earlier = self.totals_packing.unpack(packed)
        return list(map(add, earlier, totals, strict=False)) if totals else earlier


SERVICE_FORMAT = PointFormat(5, has_histogram=True)
"""Requests per second, errors per second, CPU cores, memory bytes, and replicas."""
METRIC_FORMAT = PointFormat(1, has_histogram=False)


def get_point_format(metric: str) -> PointFormat:
    """Return the format of a custom metric's series, or for an empty name, of the service's own series."""
    return METRIC_FORMAT if metric else SERVICE_FORMAT


def build_totals(values: Sequence[float | None], histogram: Sequence[float] = ()) -> Totals:
    """Return the totals of one step. A value of None wasn't measured."""
    return [*[value or 0.0 for value in values], *[value is not None for value in values], *histogram]


def is_valid_copy(copy: SeriesCopy) -> bool:
    """Return whether a copy has the layout that this release uses."""
    layout = get_point_format(copy.metric)
    return (
        len(copy.rings) == len(copy.totals) == len(RINGS)
        and not any(len(ring) % layout.packing.size for ring in copy.rings)
        and all(len(totals) in {0, layout.totals_packing.size} for totals in copy.totals)
    )


class Series:
    __slots__ = ("_format", "_rings", "_totals", "end")

    def __init__(self, layout: PointFormat, end: int) -> None:
        self._format = layout
        self.end = end
        """The first step that the series doesn't cover yet."""
        self._rings = [b""] * len(RINGS)
        self._totals = [b""] * len(RINGS)

    def add_step(self, step: int, totals: Totals) -> None:
        """Record a step. An earlier step than the last one replaces all later points."""
        if step != self.end:
            self._move_end(step, ())
        self._move_end(step + 1, totals)

    def discard_from(self, step: int) -> None:
        if self.end > step:
            self._move_end(step, ())

    def _move_end(self, end: int, carried: Totals) -> None:
        """Finish the points before ``end``, or discard those after it. ``carried`` belongs to the step ``self.end``."""
        layout, width = self._format, self._format.packing.size
        for index, (steps, size) in enumerate(RINGS):
            totals = layout.add_totals(self._totals[index], carried)
            moved = end // steps - self.end // steps
            if not moved:
                self._totals[index] = layout.totals_packing.pack(*totals) if totals else b""
                break
            ring, self._totals[index], carried = self._rings[index], b"", totals if moved > 0 else ()
            if moved < 0:
                self._rings[index] = ring[: moved * width]
            elif moved > size:
                self._rings[index] = b""
            else:
                retained = ring[max(0, len(ring) - (size - moved) * width) :]
                self._rings[index] = retained + (layout.pack_point(totals) + layout.gap * (moved - 1))
        self.end = end

    def iter_points(self, index: int, first: int, end: int) -> Iterator[tuple[int, list[float | None]]]:
        """Yield the first step and the fields of a ring's points that overlap these steps, without the gaps.

        The last point can be unfinished.
        """
        layout, steps = self._format, RINGS[index][0]
        data = self._get_ring_since(index, first)
        unfinished: Totals = ()
        start = self.end // steps - len(data) // layout.packing.size
        for packed in self._totals[: index + 1]:
            unfinished = layout.add_totals(packed, unfinished)
        for number, fields in enumerate(layout.packing.iter_unpack(data + layout.pack_point(unfinished)), start):
            if first // steps <= number and number * steps < end and not all(map(isnan, fields)):
                # Round to the precision of a 32-bit float, so that 0.1 isn't reported as 0.10000000149.
                yield number * steps, [None if isnan(each) else float(f"{each:.7g}") for each in fields]

    def _get_ring_since(self, index: int, first: int) -> bytes:
        steps = RINGS[index][0]
        count = self.end // steps - first // steps
        return self._rings[index][-count * self._format.packing.size :] if count > 0 else b""

    # -- copies

    def build_copy(self, service_id: ServiceId, metric: str, first: int, marks: bytes = b"") -> SeriesCopy:
        """Return the points that were finished after step ``first`` started, and the unfinished ones."""
        rings = tuple(self._get_ring_since(index, first) for index in range(len(RINGS)))
        return SeriesCopy(
            service_id=service_id, metric=metric, end=self.end, rings=rings, totals=tuple(self._totals), marks=marks
        )

    def merge_copy(self, copy: SeriesCopy) -> None:
        """Adopt the points of a valid copy. Where the copy has a gap, this series retains its own point."""
        other = Series(self._format, copy.end)
        other._rings, other._totals = list(copy.rings), list(copy.totals)
        if other.end < self.end:  # The leader has an outdated series, for example from its file.
            other._move_end(self.end, ())
        else:
            self._move_end(other.end, ())
            self._totals = other._totals
        for index, (ring, copied) in enumerate(zip(self._rings, other._rings, strict=True)):
            if copied:
                self._rings[index] = self._overlay_points(ring, copied[-RINGS[index][1] * self._format.packing.size :])

    def _overlay_points(self, own: bytes, copied: bytes) -> bytes:
        """Combine two rings that end at the same time."""
        gap, width = self._format.gap, self._format.packing.size
        older, overlap = own[: -len(copied)], own[-len(copied) :]
        if gap in copied:
            overlap = gap * ((len(copied) - len(overlap)) // width) + overlap
            points = (
                (overlap if copied.startswith(gap, at) else copied)[at : at + width]
                for at in range(0, len(copied), width)
            )
            copied = b"".join(points)
        return older + copied
