"""Builds the reply to ``control.metrics`` from a manager's history."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import ceil

from swarmbus.dispatcher.core.base.object_lookup import find_service
from swarmbus.dispatcher.core.metrics.history import MetricsHistory, ServiceHistory
from swarmbus.dispatcher.core.metrics.marks import unpack_marks
from swarmbus.dispatcher.core.metrics.recorder import CLOSE_DELAY_S
from swarmbus.dispatcher.core.metrics.series import RINGS, STEP_S
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.metrics_history import (
    ALL_SERVICES_MAX_S,
    HISTORY_MAX_S,
    NAMED_SERVICES_MAX,
    MetricsPoint,
    MetricsReply,
    MetricsRequest,
    ServiceMetrics,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.view import StoreView

_NO_FIELDS = (None,) * 8


def query_metrics(
    view: StoreView, history: MetricsHistory, request: MetricsRequest, now: float
) -> Iterator[MetricsReply]:
    """Yield the reply in parts, one for each service. Raises InvalidArgument or NotFound before the first part."""
    _check_request(request)
    named = {service.id: service for service in (find_service(view, ref) for ref in request.services)}
    services = list(named.values()) or sorted(view.services.values(), key=lambda service: service.name)
    end = int((now - CLOSE_DELAY_S) // STEP_S)
    first = end - ceil(request.since_s / STEP_S)
    ring = next(index for index, (steps, size) in enumerate(RINGS) if end - first <= steps * size)
    yield MetricsReply(until=end * STEP_S)
    for service in services:
        found = history.services.get(service.id) or ServiceHistory()
        marks = unpack_marks(found.marks) if found.marked_at >= first * STEP_S else ()
        metrics = ServiceMetrics(
            service_id=service.id,
            name=service.name,
            step_s=RINGS[ring][0] * STEP_S,
            points=_build_points(found, ring, first, end),
            marks=tuple(mark for mark in marks if mark.at >= first * STEP_S),
            notice=_describe_limit(service, found, history),
        )
        yield MetricsReply(services=(metrics,), until=end * STEP_S)


def _check_request(request: MetricsRequest) -> None:
    if not 0 < request.since_s <= HISTORY_MAX_S:
        reason = f"must be more than 0 and at most {HISTORY_MAX_S:.0f}, because the history is retained for a week"
        raise InvalidArgument.at("since_s", reason, f"{request.since_s:g}")
    if len(request.services) > NAMED_SERVICES_MAX:
        raise InvalidArgument.at(
            "services", f"must have at most {NAMED_SERVICES_MAX} items", hint="send several requests"
        )
    if not request.services and request.since_s > ALL_SERVICES_MAX_S:
        reason = f"must be at most {ALL_SERVICES_MAX_S:.0f} for all services"
        raise InvalidArgument.at("since_s", reason, f"{request.since_s:g}", hint="name the services")


def _build_points(found: ServiceHistory, ring: int, first: int, end: int) -> tuple[MetricsPoint, ...]:
    own: dict[int, Sequence[float | None]] = {}
    custom: defaultdict[int, dict[str, float]] = defaultdict(dict)
    for name, series in found.series.items():
        for step, fields in series.iter_points(ring, first, end):
            if not name:
                own[step] = fields
            elif fields[0] is not None:
                custom[step][name] = fields[0]
    return tuple(_build_point(step, own.get(step, _NO_FIELDS), custom[step]) for step in sorted({*own, *custom}))


def _build_point(step: int, fields: Sequence[float | None], metrics: dict[str, float]) -> MetricsPoint:
    requests, errors, cpu, memory, replicas, p50, p95, p99 = fields
    return MetricsPoint(
        at=step * STEP_S,
        requests_per_s=requests,
        errors_per_s=errors,
        p50_s=p50,
        p95_s=p95,
        p99_s=p99,
        cpu_cores=cpu,
        memory_bytes=memory,
        replicas=replicas,
        metrics=metrics,
    )


def _describe_limit(service: Service, found: ServiceHistory, history: MetricsHistory) -> str:
    missing = [name for name in ("", *service.spec.metrics) if name not in found.series]
    if not missing or not history.is_full:
        return ""
    subject = f"metric {', '.join(missing)} of service {service.name}" if missing[0] else f"service {service.name}"
    return (
        f"{subject} has no history: the cluster has reached its limit of {history.series_max:,} series, "
        "one for each service and each custom metric"
    )
