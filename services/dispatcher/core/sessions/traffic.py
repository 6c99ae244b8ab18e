"""The leader's recent history of each service's HTTP responses, built from the gateways' ``routes.report`` calls.

The history exists only in memory, so a new leader starts with none.

Invariant: there is at most one series per existing service, and each has a fixed maximum number of points.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from msgspec import Struct, field

from swarmbus.kit.messages.routes import REPORT_ROWS_MAX, TrafficReport
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.view import StoreView

POINT_S = 10.0
WINDOW_MIN_S, WINDOW_MAX_S = 30.0, 300.0
SAMPLE_SIZE = 20
"""The window grows from its minimum to its maximum length until it has this many responses."""
ERRORS_MIN = 5
"""A service with fewer server errors in the window isn't failing, however few requests it had."""


class ServerErrors(Struct, frozen=True, kw_only=True):
    """The recent responses of a service that returns mostly 5xx statuses."""

    responses: int
    errors: int
    since: float


class _Point(Struct):
    at: float
    responses: int = 0
    errors: int = 0


class _Series(Struct):
    points: deque[_Point] = field(default_factory=lambda: deque(maxlen=int(WINDOW_MAX_S / POINT_S)))
    failing_since: float = 0.0


class TrafficHistory:
    def __init__(self) -> None:
        self._series: dict[ServiceId, _Series] = {}

    def record_report(self, view: StoreView, report: TrafficReport, now: float) -> None:
        """Add a gateway's report. Rows with impossible counts or unknown services are ignored."""
        for row in report.rows[:REPORT_ROWS_MAX]:
            service = view.services.get(row.service_id)
            if service is None or not 0 <= row.errors <= row.responses:
                continue
            series = self._series.get(service.id) or self._series.setdefault(service.id, _Series())
            if series.failing_since and self.find_server_errors(service, now) is None:
                series.failing_since = 0.0
            points = series.points
            if not points or not max(now - POINT_S, _get_update_end(service)) < points[-1].at <= now:
                points.append(_Point(now))
            points[-1].responses += row.responses
            points[-1].errors += row.errors
            if row.errors and (found := self.find_server_errors(service, now)):
                series.failing_since = found.since

    def remove_service(self, service_id: ServiceId) -> None:
        self._series.pop(service_id, None)

    def find_server_errors(self, service: Service, now: float) -> ServerErrors | None:
        """Return a service's recent responses if most of them were errors. Those before its last update don't count."""
        series = self._series.get(service.id)
        if series is None:
            return None
        responses, errors = _sum_window(reversed(series.points), max(now - WINDOW_MAX_S, _get_update_end(service)), now)
        if errors < ERRORS_MIN or 2 * errors <= responses:
            return None
        return ServerErrors(responses=responses, errors=errors, since=series.failing_since or now)


def _get_update_end(service: Service) -> float:
    return 0.0 if service.update_status is None else service.update_status.completed_at


def _sum_window(newest_first: Iterable[_Point], not_before: float, now: float) -> tuple[int, int]:
    responses = errors = 0
    for point in newest_first:
        if point.at < not_before or (point.at < now - WINDOW_MIN_S and responses >= SAMPLE_SIZE):
            break
        responses, errors = responses + point.responses, errors + point.errors
    return responses, errors
