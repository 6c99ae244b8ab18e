"""Renders service discovery documents for Prometheus and Traefik, and this gateway's metrics.

These are pure functions of the route table. Targets use the Prometheus HTTP service discovery format.

Invariants: only tasks that accept new connections are listed. The same table always renders to the same bytes, so that
readers don't detect spurious changes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from swarmbus.gateway.core.dns import list_discoverable_backends
from swarmbus.gateway.core.traefik import build_traefik_config, format_backend_address
from swarmbus.kit.messages.routes import IngressStatus, LatencyCounts, Route
from swarmbus.kit.messages.supervise import MetricFamily, MetricSample
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.port_policies import list_access_controls
from swarmbus.kit.model.states import Protocol

PREFIX = "swarmbus_ingress"
TASK_LABELS = ("service", "port", "task")
_ESCAPED = re.compile("[\x7f-\uffff]")


def render_prometheus_targets(routes: Iterable[Route]) -> bytes:
    groups = [
        {
            "targets": [format_backend_address(backend) for backend in list_discoverable_backends(route)],
            "labels": {
                "__meta_swarmbus_service": route.service_name,
                "__meta_swarmbus_service_id": str(route.service_id),
                "__meta_swarmbus_published_port": str(route.published_port),
            },
        }
        for route in _sort_routes(routes)
        if route.is_listed and route.protocol is Protocol.TCP
    ]
    return _encode_yaml_safe_json(groups)


def render_traefik_config(routes: Iterable[Route]) -> bytes:
    """Render the routes for Traefik, without the tasks of ports whose access controls Traefik would bypass."""
    visible = (replace(route, backends=()) if list_access_controls(route.ingress) else route for route in routes)
    return _encode_yaml_safe_json(build_traefik_config(visible))


def build_metric_families(status: IngressStatus, routes: Iterable[Route]) -> list[MetricFamily]:
    services = {backend.task_id: route.service_name for route in routes for backend in route.backends}
    owners = [(services.get(TaskId(task.task_id), ""), task.port, task.task_id) for task in status.tasks]

    def build_metric_family(
        name: str, kind: str, text: str, samples: Iterable[MetricSample], *labels: str
    ) -> MetricFamily:
        return MetricFamily(name=f"{PREFIX}_{name}", text=text, kind=kind, labels=labels, samples=tuple(samples))

    found = [
        build_metric_family(name, kind, text, [MetricSample(value=value)])
        for name, kind, text, value in (
            ("epoch", "gauge", "Epoch of the applied route table", status.epoch),
            ("workers", "gauge", "Data plane processes; 0 until a port is published", status.workers),
            ("workers_lost_total", "counter", "Data plane processes that were lost", status.workers_lost),
            ("open_connections", "gauge", "Currently open connections and HTTP/2 streams", status.open),
            ("accepted_total", "counter", "Accepted connections", status.accepted),
            ("refused_total", "counter", "Connections rejected because no task was available", status.refused),
            ("retried_total", "counter", "Connection attempts that were retried on another task", status.retried),
        )
    ]
    for name, text, ports in (
        ("closed_port", "Published ports that are not open on this node", sorted(status.closed_ports)),
        (
            "kernel_port",
            "Published ports that the kernel forwards to this node's tasks",
            status.kernel_ports,
        ),
    ):
        found.append(
            build_metric_family(name, "gauge", text, [MetricSample(value=1, labels=(port,)) for port in ports], "port")
        )
    for name, attribute, kind, text in (
        ("open", "open", "gauge", "Currently open connections to the task, or requests in progress on an HTTP port"),
        ("connections_total", "connections", "counter", "Connections to the task"),
        ("failures_total", "failures", "counter", "Failed connection attempts"),
        ("ejections_total", "ejections", "counter", "Times that the task was temporarily ejected from load balancing"),
        ("bytes_in_total", "bytes_in", "counter", "Bytes from clients to the task"),
        ("bytes_out_total", "bytes_out", "counter", "Bytes from the task to clients"),
    ):
        numbers = (
            MetricSample(value=getattr(task, attribute), labels=owner)
            for task, owner in zip(status.tasks, owners, strict=True)
        )
        found.append(build_metric_family(f"task_{name}", kind, text, numbers, *TASK_LABELS))
    for name, attribute, text in (
        ("connect", "connects", "Time to connect to the task"),
        ("answer", "answers", "Time from a complete HTTP request to the start of the task's response"),
    ):
        times = (
            *_iter_histogram_samples(getattr(task, attribute), status.latency_bounds_s, owner)
            for task, owner in zip(status.tasks, owners, strict=True)
        )
        found.append(build_metric_family(f"task_{name}_seconds", "histogram", text, times, *TASK_LABELS))
    return found


def _iter_histogram_samples(
    latency: LatencyCounts, bounds_s: Sequence[float], labels: tuple[str, ...]
) -> Iterator[MetricSample]:
    """Yield the samples of one histogram, or none if it has no observations."""
    if not latency.counts:
        return
    below = 0
    for bound, count in zip((*map("{:g}".format, bounds_s), "+Inf"), latency.counts, strict=True):
        below += count
        yield MetricSample(suffix="_bucket", labels=labels, value=below, bound=bound)
    yield MetricSample(suffix="_sum", labels=labels, value=latency.sum_s)
    yield MetricSample(suffix="_count", labels=labels, value=below)


def _sort_routes(routes: Iterable[Route]) -> list[Route]:
    return sorted(routes, key=lambda route: (route.service_name, route.published_port, route.protocol))


def _encode_yaml_safe_json(document: object) -> bytes:
    """Encode a document as JSON that is also valid YAML, because Traefik parses it as YAML.

    YAML doesn't support the surrogate pair escapes that JSON uses for characters above U+FFFF, so those aren't escaped.
    """
    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"), sort_keys=True)
    return _ESCAPED.sub(lambda found: f"\\u{ord(found[0]):04x}", text).encode()
