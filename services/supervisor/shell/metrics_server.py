"""Serves Prometheus metrics for all of the node's processes over plain HTTP, at ``/metrics`` on ``--listen-metrics``.

The child processes report their metrics to the supervisor every few seconds.

Invariant: the metrics of a process that has exited expire after a few report intervals.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus

from msgspec.structs import replace

from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.messages.supervise import MetricFamily, MetricsReport, StatusReply
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.telemetry import metrics
from swarmbus.kit.runtime.telemetry.http_server import HttpListener, PageResponse
from swarmbus.kit.runtime.telemetry.prometheus_format import CONTENT_TYPE, format_prometheus_metrics

METRICS_INTERVAL_S = 5.0
REPORT_TTL_S = 4 * METRICS_INTERVAL_S
_WHOLE_NODE = frozenset({"swarm_node_info", "swarm_node_manager"})
_MANAGER = "swarm_manager_"


class MetricsServer:
    def __init__(self, status: Callable[[], StatusReply], clock: Clock) -> None:
        self._status = status
        self._clock = clock
        self._http = HttpListener("metrics", self._render_page)
        self._reports: dict[str, tuple[float, tuple[MetricFamily, ...]]] = {}

    async def open(self, address: str) -> None:
        """Listen on the address, if there is one. Raises FailedPrecondition on failure."""
        if address:
            await self._http.open(*parse_address(address, path="listen_metrics"))

    async def close(self) -> None:
        """Close the server. Idempotent."""
        await self._http.close()

    def apply(self, report: MetricsReport) -> None:
        self._reports[report.process] = (self._clock.monotonic(), report.families)

    def text(self) -> str:
        status = self._status()
        metrics.NODE_INFO.replace({(status.cluster_id, status.node_id): 1.0})
        metrics.NODE_MANAGER.set(float(status.role is Role.MANAGER))
        metrics.CERTIFICATE_END.set(status.certificate_not_after)
        metrics.CHILD_RESTARTS.replace({(each.process,): float(each.restarts) for each in status.processes})
        since = self._clock.monotonic() - REPORT_TTL_S
        self._reports = {name: each for name, each in self._reports.items() if each[0] >= since}
        by_child = {name: families for name, (_, families) in self._reports.items()}
        return format_prometheus_metrics(merge_families({**by_child, "supervisor": metrics.collect_metric_families()}))

    async def _render_page(self, path: str) -> PageResponse:
        return (
            PageResponse(self.text(), CONTENT_TYPE)
            if path == "/metrics"
            else PageResponse("metrics are at /metrics\n", status=HTTPStatus.NOT_FOUND)
        )


def merge_families(reports: Mapping[str, Sequence[MetricFamily]]) -> list[MetricFamily]:
    """Merge the metric families of all processes. Each sample has a ``process`` label that identifies its source."""
    found: dict[tuple[str, tuple[str, ...]], MetricFamily] = {}
    for process in sorted(reports):
        for family in reports[process]:
            labels, samples = family.labels, family.samples
            # Don't add the ``process`` label to metrics that match SwarmKit's, because SwarmKit doesn't have that
            # label.
            if not (family.name.startswith(_MANAGER) or family.name in _WHOLE_NODE):
                labels = ("process", *labels)
                samples = tuple(replace(sample, labels=(process, *sample.labels)) for sample in samples)
            first = found.get((family.name, labels), replace(family, labels=labels, samples=()))
            found[family.name, labels] = replace(first, samples=first.samples + samples)
    return list(found.values())
