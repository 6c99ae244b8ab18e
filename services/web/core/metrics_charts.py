"""Converts the metrics history of services to the dashboard's charts and current figures."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.messages.metrics_history import HISTORY_MAX_S, MetricsPoint, ServiceMetrics
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.validation.validate_scaling import list_counted_ports
from swarmbus.spec.json import Json

RANGES_S: Final = {"minutes": 600.0, "hour": 3600.0, "day": 86_400.0, "week": HISTORY_MAX_S}


def _compute_error_ratio(point: MetricsPoint) -> float | None:
    """Return the share of responses that were errors. Without responses, there is no share."""
    return (
        point.errors_per_s / point.requests_per_s if point.requests_per_s and point.errors_per_s is not None else None
    )


_SERIES: Final[Mapping[str, Callable[[MetricsPoint], float | None]]] = {
    "rps": lambda point: point.requests_per_s,
    "errors": _compute_error_ratio,
    "p50": lambda point: point.p50_s,
    "p95": lambda point: point.p95_s,
    "p99": lambda point: point.p99_s,
    "cpus": lambda point: point.cpu_cores,
    "memory": lambda point: point.memory_bytes,
    "replicas": lambda point: point.replicas,
}
_CURRENT: Final = ("cpus", "memory", "rps", "errors", "p99")


def build_chart_data(history: ServiceMetrics, spec: ServiceSpec, *, range_s: float, until: float) -> Json:
    """Return a service's series, each with one value for every step of the period, and None for a gap."""
    step_s = history.step_s
    count = math.ceil(range_s / step_s)
    start = (math.ceil(until / step_s) - count) * step_s
    by_index = {math.floor((point.at - start) / step_s): point for point in history.points}
    points = [by_index.get(index, MetricsPoint(at=0.0)) for index in range(count)]
    names = sorted({*spec.metrics, *(*point.metrics for point in points)})
    return {
        "start": start,
        "step": step_s,
        "count": count,
        "protocol": _get_measured_protocol(spec),
        "notice": history.notice,
        "series": {name: [_round_value(read(point)) for point in points] for name, read in _SERIES.items()},
        "custom": {name: [_round_value(point.metrics.get(name)) for point in points] for name in names},
        # The history trails the current time, so a mark that is newer than the last point is shown on that point.
        "marks": [
            {"at": mark.at, "index": min(count - 1, (mark.at - start) // step_s), "kind": mark.kind, "text": mark.text}
            for mark in history.marks
            if mark.at >= start
        ],
    }


def _get_measured_protocol(spec: ServiceSpec) -> str:
    """Return the protocol whose traffic the gateways count for a service: ``http``, ``tcp``, or an empty string."""
    served = list_counted_ports(spec)
    if any(port.ingress.http for port in served):
        return "http"
    if served:
        return "tcp"
    return ""


def _round_value(value: float | None) -> float | None:
    """Round a value to five significant digits, which shortens a response."""
    return float(f"{value:.5g}") if value is not None and math.isfinite(value) else None


def summarize_current_usage(services: Iterable[ServiceMetrics], nodes: Sequence[NodeUsage]) -> Json:
    """Return the latest figures of each service, of each node's tasks, and of each host, where they are known.

    A node's figures are a list with one ``[CPUs, bytes]`` pair.
    """
    return {
        "services": {
            history.service_id: {name: _round_value(_SERIES[name](history.points[-1])) for name in _CURRENT}
            for history in services
            if history.points
        },
        "nodes": {
            each.node_id: [[round(each.tasks.cpu_cores, 3), each.tasks.memory_bytes]]
            for each in nodes
            if each.tasks is not None and each.tasks.memory_bytes
        },
        "hosts": {
            each.node_id: {
                "cpus": each.host.cpus,
                "cpus_used": each.host.busy_millicpus / 1000,
                "memory": each.host.memory_bytes,
                "memory_used": each.host.used_memory_bytes,
                "disks": [
                    {"path": disk.path, "size": disk.size_bytes, "used": disk.size_bytes - disk.free_bytes}
                    for disk in each.disks
                    if disk.size_bytes > 0
                ],
            }
            for each in nodes
            if each.host.cpus > 0 and each.host.memory_bytes > 0
        },
    }
