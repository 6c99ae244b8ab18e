"""The leader's recent history of each service's HTTP responses, built from the gateways' ``routes.report`` calls.

Unlike the metrics history, these counts are exact and include the latest report. A new leader starts with none.

Invariant: there is at most one series per existing service, and each has a fixed maximum number of points.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from math import inf

from msgspec import Struct, field

from swarmbus.kit.messages.service_load import ServiceTraffic
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.view import StoreView

POINT_S = 10.0
WINDOW_MIN_S, WINDOW_MAX_S = 30.0, 300.0
POINTS_MAX = int(WINDOW_MAX_S / POINT_S)
SAMPLE_SIZE = 20
"""The window grows from its minimum to its maximum length until it has this many responses."""
ERRORS_MIN = 5
"""A service with fewer server errors in the window isn't failing, however few requests it had."""


class ServerErrors(FrozenStruct):
    """The recent responses of a service that returns mostly 5xx statuses."""

    responses: int
    errors: int
    gateway_errors: int = 0
    """The part of ``errors`` for which no task accepted the connection."""
    since: float
    succeeded_at: float = 0.0
    """The start of the last point in which most responses succeeded, or 0 if there was none."""

    @property
    def is_from_gateway(self) -> bool:
        return 2 * self.gateway_errors > self.errors


class _Series(Struct):
    """The newest point's counts, and the earlier points."""

    at: float = -inf
    responses: int = 0
    errors: int = 0
    gateway_errors: int = 0
    earlier: array[float] = field(default_factory=lambda: array("d"))
    """The time, the responses, the errors, and the gateway errors of each point, oldest first."""
    failing_since: float = 0.0
    succeeded_at: float = 0.0

    def start_point(self, now: float) -> None:
        if self.responses > 2 * self.errors:
            self.succeeded_at = self.at
        if self.responses:
            self.earlier.extend((self.at, self.responses, self.errors, self.gateway_errors))
            del self.earlier[: -4 * (POINTS_MAX - 1)]
        self.at, self.responses, self.errors, self.gateway_errors = now, 0, 0, 0

    def iter_points(self) -> Iterator[tuple[float, ...]]:
        """Yield the points, newest first."""
        yield self.at, self.responses, self.errors, self.gateway_errors
        yield from zip(*(self.earlier[start::-4] for start in (-4, -3, -2, -1)), strict=True)


class TrafficHistory:
    def __init__(self) -> None:
        self._series: dict[ServiceId, _Series] = {}

    def record_responses(self, view: StoreView, rows: Iterable[ServiceTraffic], now: float) -> None:
        """Add the rows of a gateway's report, which ``ReportIntake`` has validated."""
        for row in rows:
            series = self._series.get(row.service_id) or self._series.setdefault(row.service_id, _Series())
            if not now - POINT_S < series.at <= now:
                if series.failing_since and self.find_server_errors(view.services[row.service_id], now) is None:
                    series.failing_since = 0.0
                series.start_point(now)
            responses = row.responses
            series.responses += responses.total
            if responses.errors:
                series.errors += responses.errors
                series.gateway_errors += min(responses.gateway_errors, responses.errors)
                # Sum the window only while the newest point is failing, because most services have a few errors.
                if not series.failing_since and 2 * series.errors > series.responses:
                    found = self.find_server_errors(view.services[row.service_id], now)
                    series.failing_since = 0.0 if found is None else found.since

    def on_service_change(self, old: Service, new: Service) -> None:
        """Start a new series when an update completes, so that no point mixes the responses of both versions."""
        if _get_update_end(new) > _get_update_end(old) and (series := self._series.get(new.id)):
            series.start_point(-inf)
            self._series[new.id] = _Series(succeeded_at=series.succeeded_at)

    def remove_service(self, service_id: ServiceId) -> None:
        self._series.pop(service_id, None)

    def find_server_errors(self, service: Service, now: float, start_at: float = 0.0) -> ServerErrors | None:
        """Return a service's recent responses if most of them were errors.

        Those before its last update don't count, nor do those before ``start_at``.
        """
        series = self._series.get(service.id)
        if series is None:
            return None
        not_before = max(now - WINDOW_MAX_S, _get_update_end(service), start_at)
        responses, errors, gateway_errors = _sum_window(series.iter_points(), not_before, now)
        if now - series.at > 2 * POINT_S or 2 * series.gateway_errors <= series.responses:
            # The gateway's own errors count only while they last, because their causes end without an update.
            responses, errors, gateway_errors = responses - gateway_errors, errors - gateway_errors, 0
        if errors < ERRORS_MIN or 2 * errors <= responses:
            return None
        since = series.failing_since or now
        return ServerErrors(
            responses=responses,
            errors=errors,
            gateway_errors=gateway_errors,
            since=since,
            succeeded_at=series.succeeded_at,
        )


def _get_update_end(service: Service) -> float:
    return 0.0 if service.update_status is None else service.update_status.completed_at


def _sum_window(newest_first: Iterable[tuple[float, ...]], not_before: float, now: float) -> tuple[int, int, int]:
    responses = errors = gateway_errors = 0.0
    for at, point_responses, point_errors, point_gateway_errors in newest_first:
        if at < not_before or (at < now - WINDOW_MIN_S and responses >= SAMPLE_SIZE):
            break
        responses, errors = responses + point_responses, errors + point_errors
        gateway_errors += point_gateway_errors
    return int(responses), int(errors), int(gateway_errors)
