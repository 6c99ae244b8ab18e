"""A week of metrics for each service, in a manager's memory.

The leader's ``HistoryRecorder`` adds the points, and other managers merge copies of them. Nothing is written to the
cluster store.

Invariant: there are at most ``SERIES_MAX`` series, and each has a fixed maximum size.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.metrics.marks import add_marks, derive_marks, unpack_marks
from swarmbus.dispatcher.core.metrics.series import STEP_S, Series, Totals, get_point_format, is_valid_copy
from swarmbus.kit.messages.metrics_history import HISTORY_MAX_S, MetricsMark, SeriesCopy
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView

SERIES_MAX = 2000
"""Each service has one series, and one more for each of its custom metrics."""
BATCH_BYTES = 32 << 10
CLOCK_SKEW_MAX_S = 60.0


class ServiceHistory:
    __slots__ = ("marked_at", "marks", "series")

    def __init__(self) -> None:
        self.series: dict[str, Series] = {}
        """The series of each custom metric, and under an empty name, the service's own."""
        self.marks = b""
        self.marked_at = 0.0
        """The time of the newest mark."""


class MetricsHistory:
    def __init__(self, series_max: int = SERIES_MAX) -> None:
        self.series_max = series_max
        self.services: dict[ServiceId, ServiceHistory] = {}
        self._series_count = 0

    @property
    def is_full(self) -> bool:
        return self._series_count >= self.series_max

    def add_step(self, service_id: ServiceId, metric: str, step: int, totals: Totals) -> None:
        """Record a step of a series. It is ignored if the series is new and the history is full."""
        series = self._open_series(service_id, metric, step)
        if series is not None:
            series.add_step(step, totals)

    def on_service_change(self, event: ObjectChangeEvent) -> None:
        """Add the marks for a write of a service, or drop the history that the write makes obsolete."""
        old, new = event.old, event.new
        if not isinstance(new, Service):
            self._drop_series(ServiceId(event.object.id), None)
        elif old is None or isinstance(old, Service):
            self._drop_series(new.id, new)
            marks = derive_marks(old, new)
            if marks and self._open_series(new.id, "", int(new.meta.updated_at // STEP_S)) is not None:
                self._add_marks(self.services[new.id], marks)

    def drop_removed_series(self, view: StoreView) -> None:
        """Drop the series of services and metrics that were removed while this manager missed the events."""
        for service_id in list(self.services):
            self._drop_series(service_id, view.services.get(service_id))

    # -- copies

    def iter_copies(self, since: float = 0.0) -> Iterator[SeriesCopy]:
        """Yield the points of each series since a time. The history can change between two items."""
        for service_id, found in list(self.services.items()):
            for metric, series in list(found.series.items()):
                marks = found.marks if not metric and found.marked_at >= since else b""
                yield series.build_copy(service_id, metric, int(since // STEP_S), marks)

    def iter_copy_batches(self, since: float) -> Iterator[tuple[SeriesCopy, ...]]:
        """Like ``iter_copies``, but in batches of about ``BATCH_BYTES``."""
        batch: list[SeriesCopy] = []
        size = 0
        for copy in self.iter_copies(since):
            batch.append(copy)
            size += sum(map(len, (*copy.rings, *copy.totals, copy.marks, copy.service_id, copy.metric)))
            if size >= BATCH_BYTES:
                yield tuple(batch)
                batch, size = [], 0
        if batch:
            yield tuple(batch)

    def merge_copy(self, copy: SeriesCopy, until: float | None = None) -> None:
        """Merge a copy from the leader or from a file. It is ignored if it is invalid or the history is full.

        ``until`` is the end of the leader's history. Much later points were recorded by a clock that was ahead.
        """
        series = self._open_series(copy.service_id, copy.metric, copy.end) if is_valid_copy(copy) else None
        if series is None:
            return
        if until is not None:
            series.discard_from(int((until + CLOCK_SKEW_MAX_S) // STEP_S))
        series.merge_copy(copy)
        found = self.services[copy.service_id]
        if copy.marks != found.marks and (marks := unpack_marks(copy.marks)):
            self._add_marks(found, marks)

    # -- internals

    def _open_series(self, service_id: ServiceId, metric: str, end: int) -> Series | None:
        found = self.services.get(service_id)
        series = None if found is None else found.series.get(metric)
        if series is None and not self.is_full:
            series = Series(get_point_format(metric), end)
            self.services.setdefault(service_id, ServiceHistory()).series[metric] = series
            self._series_count += 1
        return series

    def _drop_series(self, service_id: ServiceId, service: Service | None) -> None:
        """Drop the series of metrics that a service no longer has, or all series if it was removed."""
        found = self.services.get(service_id)
        if found is None:
            return
        for metric in [each for each in found.series if service is None or (each and each not in service.spec.metrics)]:
            del found.series[metric]
            self._series_count -= 1
        if not found.series:
            del self.services[service_id]

    def _add_marks(self, found: ServiceHistory, marks: list[MetricsMark]) -> None:
        found.marked_at = max(found.marked_at, marks[-1].at)
        found.marks = add_marks(found.marks, marks, marks[-1].at - HISTORY_MAX_S)
