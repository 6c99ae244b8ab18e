"""The current load of each autoscaled service, summed over the nodes that report it.

Nodes report at different times and intervals. A service's load is therefore the sum of each node's latest rates, which
remain valid until the node's next report replaces them or is overdue. A lost report doesn't look like a drop in load.

Invariant: memory is limited by the number of autoscaled services and by the size of each node's latest report.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from msgspec import Struct, field

from swarmbus.kit.messages.service_load import ServiceTraffic, ServiceUsage
from swarmbus.kit.model.ids import NodeId, ServiceId

UNIT: Final = 1000
"""Rates are integers in thousandths, so that adding and subtracting them accumulates no rounding error."""
RATE_MAX: Final = 1 << 62
DURATION_MIN_S: Final = 0.5
"""Shorter reports are treated as having this length, because their rates would be mostly noise."""
INTERVAL_MAX_S: Final = 10.0
"""The longest interval that the leader sets between a gateway's reports."""
QUIET_INTERVAL_S: Final = 5.0
"""The interval between the reports of a gateway without traffic, and between a node's usage measurements."""


def compute_report_timeout_s(interval_s: float) -> float:
    """Return the time after which a report is overdue. It allows for two lost reports."""
    return 3 * interval_s + 1.0


class ServiceLoad(Struct):
    """One service's load. Rates are in ``UNIT``."""

    tracked_at: float
    """When the leader started to track the service."""
    in_flight: int = 0
    arrivals: int = 0
    completions: int = 0
    report_s: float = 1.0
    """The length of the latest report that had traffic for the service."""
    requested_at: float = -inf
    """When a gateway last reported a request that was new, in flight, or waiting for a task."""
    timed_out_at: float = 0.0
    """When a client last waited in vain for a task, or 0 if a request has succeeded since."""
    usage: dict[NodeId, ServiceUsage] = field(default_factory=dict)
    cpu_threshold: float = inf
    """The cores per task above which a usage report makes the service's evaluation due."""
    due_at: float = 0.0
    """When the control law next runs for the service, unless there is a burst."""


class _GatewayReport(Struct):
    at: float
    interval_s: float
    loads: list[ServiceLoad]
    rates: array[int]
    """Each load's requests in flight, arrivals, and completions. Tuples would take five times as much memory."""


class _UsageReport(Struct):
    at: float
    loads: list[ServiceLoad]


class LoadTracker:
    def __init__(self) -> None:
        self.loads: dict[ServiceId, ServiceLoad] = {}
        """The services to track. The caller adds and removes them."""
        self._gateways: dict[NodeId, _GatewayReport] = {}
        self._agents: dict[NodeId, _UsageReport] = {}

    def record_traffic(self, node: NodeId, duration_s: float, rows: Sequence[ServiceTraffic], now: float) -> None:
        """Replace a gateway's rates with those of its latest report."""
        self._remove_rates(node)
        scale, find_load = UNIT / max(duration_s, DURATION_MIN_S), self.loads.get
        interval_s = min(max(duration_s, 1.0), INTERVAL_MAX_S)
        loads: list[ServiceLoad] = []
        rates: list[int] = []
        for row in rows:
            load = find_load(row.service_id)
            if load is None:
                continue
            in_flight = int(row.request_seconds * scale)
            if in_flight > RATE_MAX:
                continue
            arrivals, completions = int(row.arrivals * scale), int(row.completions * scale)
            load.in_flight += in_flight
            load.arrivals += arrivals
            load.completions += completions
            load.report_s = interval_s
            if arrivals or row.request_seconds:
                load.requested_at = now
            if load.timed_out_at and row.responses.total > row.responses.errors:
                load.timed_out_at = 0.0
            loads.append(load)
            rates += in_flight, arrivals, completions
        interval_s = interval_s if rows else max(interval_s, QUIET_INTERVAL_S)
        self._gateways[node] = _GatewayReport(now, interval_s, loads, array("q", rates))

    def record_usage(self, node: NodeId, rows: Sequence[ServiceUsage], now: float) -> None:
        """Replace a node's CPU and memory usage with its latest measurement."""
        self._remove_usage(node)
        loads = []
        for row in rows:
            load = self.loads.get(row.service_id)
            if load is not None and row.tasks:
                load.usage[node] = row
                loads.append(load)
                if row.cpu_cores > row.tasks * load.cpu_threshold:
                    load.due_at = 0.0
        self._agents[node] = _UsageReport(now, loads)

    def remove_node(self, node: NodeId) -> None:
        self._remove_rates(node)
        self._remove_usage(node)
        self._gateways.pop(node, None)
        self._agents.pop(node, None)

    def expire_traffic(self, nodes: Iterable[NodeId], now: float) -> dict[NodeId, float]:
        """Discard the rates of gateways whose report is overdue, and return when each last reported (-inf for never)."""
        overdue = {}
        for node in nodes:
            report = self._gateways.get(node)
            if report is None or now - report.at > compute_report_timeout_s(report.interval_s):
                overdue[node] = -inf if report is None else report.at
                self._remove_rates(node)
        return overdue

    def expire_usage(self, nodes: Iterable[NodeId], timeout_s: float, now: float) -> dict[NodeId, float]:
        """Discard the usage of nodes whose report is overdue, and return when each last reported (-inf for never)."""
        overdue = {}
        for node in nodes:
            report = self._agents.get(node)
            if report is None or now - report.at > timeout_s:
                overdue[node] = -inf if report is None else report.at
                self._remove_usage(node)
        return overdue

    def _remove_rates(self, node: NodeId) -> None:
        if (report := self._gateways.get(node)) is not None:
            rates = iter(report.rates)
            for load, in_flight, arrivals, completions in zip(report.loads, rates, rates, rates, strict=False):
                load.in_flight -= in_flight
                load.arrivals -= arrivals
                load.completions -= completions
            report.loads = []

    def _remove_usage(self, node: NodeId) -> None:
        if (report := self._agents.get(node)) is not None:
            for load in report.loads:
                load.usage.pop(node, None)
            report.loads = []
