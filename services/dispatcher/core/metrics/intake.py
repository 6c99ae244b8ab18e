"""Decodes and validates the load that nodes report to the leader, and passes it to each consumer.

The consumers are the metrics history and the control loops that depend on load. Each report is decoded only once.

Invariant: consumers receive only plausible durations, rows of services that exist, and usage and metric values from a
node that has a task of that service.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.metrics.canary_baseline import compute_baseline_error_ratio
from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.pacing import ReportPacer
from swarmbus.dispatcher.core.metrics.recorder import HistoryRecorder
from swarmbus.dispatcher.core.metrics.task_reports import TaskReports
from swarmbus.dispatcher.core.metrics.traffic import TrafficHistory
from swarmbus.dispatcher.core.orchestrator.replicated import Replicated
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.host_usage import TaskUsage
from swarmbus.kit.messages.routes import (
    TrafficReport,
    TrafficReportReply,
    WakeServices,
)
from swarmbus.kit.messages.service_load import (
    METRIC_COMMANDS_MAX,
    ROWS_MAX,
    ServiceTraffic,
    ServiceUsage,
    unpack_traffic,
    unpack_usage,
)
from swarmbus.kit.messages.session import Heartbeat
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState

DURATION_MIN_S, DURATION_MAX_S = 0.001, 60.0
"""The plausible lengths of the period that a traffic report covers."""


class ReportIntake:
    """The entry point for the load reports of one leadership term. It adds keys to the loops' work queues."""

    def __init__(self, state: StoreState, planning: ControlLoopRunner, history: MetricsHistory | None) -> None:
        self._state = state
        self._planning = planning
        self._autoscaler = planning.loop(AutoscaleLoop)
        self._canaries = planning.loop(CanaryLoop)
        self._busy_tasks = planning.loop(Replicated).busy_tasks
        self.pacer = ReportPacer()
        self.record_gateway_load: Callable[[NodeId, float], bool] = lambda _node, _load: False
        """Takes a gateway's requests per second plus its requests in flight, and returns whether it is busy."""
        history = history or MetricsHistory()
        self._canaries.get_baseline_error_ratio = partial(compute_baseline_error_ratio, history)
        self.recorder = HistoryRecorder(state, history, self.get_node_services)
        self.traffic = TrafficHistory()
        self.task_reports = TaskReports(state)
        self.task_usage: dict[NodeId, TaskUsage] = {}
        self._node_services: dict[NodeId, frozenset[ServiceId]] = {}
        """A cache of the services that have an unfinished task on each node."""

    # -- inputs

    def record_traffic(self, node: NodeId, report: TrafficReport, now: float) -> TrafficReportReply:
        """Process a gateway's report. Raises InvalidArgument, without using any row, if the rows can't be decoded."""
        watched = self._select_valid(unpack_traffic(report.services))
        others = self._select_valid(unpack_traffic(report.other_services))
        self._busy_tasks[node] = report.busy_tasks[:ROWS_MAX]
        if report.lost_s >= DURATION_MIN_S:
            self.recorder.record_loss(min(report.lost_s, DURATION_MAX_S), now)
        load = 0.0
        for duration_s, rows in ((report.other_duration_s, others), (report.duration_s, watched)):
            if _is_plausible(duration_s):
                self.recorder.record_traffic(duration_s, rows, now)
                self.traffic.record_responses(self._state, rows, now)
                load += sum(row.arrivals + row.request_seconds for row in rows) / duration_s
        if _is_plausible(report.duration_s):
            self.pacer.record_report(node, len(watched), now)
            # A report without rows shows that the gateway had no traffic for the watched services.
            due = self._autoscaler.record_traffic(node, report.duration_s, watched, now)
            self._planning.enqueue_keys(self._autoscaler, due)
            due = self._canaries.record_traffic(node, report.duration_s, watched, now, self.pacer.interval_s)
            self._planning.enqueue_keys(self._canaries, due)
        return TrafficReportReply(interval_s=self.pacer.interval_s, is_busy=self.record_gateway_load(node, load))

    def record_wake(self, node: NodeId, request: WakeServices, now: float) -> None:
        """Process the services for which a gateway holds clients, and those for which a client waited too long."""
        services = self._state.services
        waiting = [each for each in dict.fromkeys(request.service_ids) if each in services]
        timed_out = [each for each in dict.fromkeys(request.timed_out) if each in services]
        self._planning.enqueue_keys(self._autoscaler, self._autoscaler.record_wake(waiting, timed_out, now))

    def record_heartbeat(self, node: NodeId, heartbeat: Heartbeat, now: float) -> None:
        """Process a heartbeat's measurements and status reports. Invalid ones are ignored, so the node stays up."""
        self._planning.enqueue_keys(self._canaries, self._canaries.record_contact(node, now))
        self.task_reports.record_results(node, heartbeat.status_results or (), now)
        if heartbeat.memory_kills is not None:
            self.task_reports.record_memory_kills(node, heartbeat.memory_kills, now)
        if heartbeat.usage is not None and (rows := self._decode_usage(node, heartbeat.usage)) is not None:
            self.task_usage[node] = TaskUsage(
                cpu_cores=sum(row.cpu_cores for row in rows),
                memory_bytes=min(1 << 62, round(sum(row.memory_bytes for row in rows))),
            )
            self.recorder.record_usage(node, rows, now)
            self._planning.enqueue_keys(self._autoscaler, self._autoscaler.record_usage(node, rows, now))
        # Skip repetitions, because a value that rises above 0 makes the autoscaler check every service.
        for value in {(each.task_id, each.name): each for each in heartbeat.metrics[:METRIC_COMMANDS_MAX]}.values():
            task = self._state.tasks.get(value.task_id)
            if (
                task is None
                or task.node_id != node
                or task.status.state > TaskState.RUNNING
                or not math.isfinite(value.value)
            ):
                continue
            service = self._state.services.get(task.service_id)
            if service is not None and value.name in service.spec.metrics:
                self.recorder.record_metric(service.id, value.name, None if value.error else value.value, now)
                self._planning.enqueue_keys(self._autoscaler, self._autoscaler.record_metric(service.id, value, now))

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        obj = event.object
        self.task_reports.on_store_event(event)
        if isinstance(obj, Task):
            self.recorder.on_task_change(event.old, event.new)
            if obj.node_id is not None:
                self._node_services.pop(obj.node_id, None)
        elif isinstance(event.old, Service) and isinstance(event.new, Service):
            self.traffic.on_service_change(event.old, event.new)
        elif event.new is None:
            self._node_services.pop(NodeId(obj.id), None)
            self.task_usage.pop(NodeId(obj.id), None)
            self._busy_tasks.pop(NodeId(obj.id), None)
            self.traffic.remove_service(ServiceId(obj.id))

    # -- validation

    def _select_valid(self, rows: list[ServiceTraffic]) -> list[ServiceTraffic]:
        """Return a report's valid rows, at most one per service."""
        services = self._state.services
        valid = {
            row.service_id: row
            for row in rows
            if row.service_id in services and row.responses.errors <= row.responses.total
        }
        return list(valid.values())

    def _decode_usage(self, node: NodeId, data: bytes) -> list[ServiceUsage] | None:
        """Return a node's valid rows, at most one per service, or None if the rows can't be decoded."""
        try:
            rows = unpack_usage(data)
        except InvalidArgument:
            return None
        if not rows:
            return rows
        running, services = self.get_node_services(node), self._state.services
        valid = {
            row.service_id: row
            for row in rows
            if row.service_id in running and row.service_id in services and row.young_tasks <= row.tasks
        }
        return list(valid.values())

    def get_node_services(self, node: NodeId) -> frozenset[ServiceId]:
        found = self._node_services.get(node)
        if found is None:
            tasks = self._state.tasks.get_node_tasks(node).values().iter_task_summaries()
            found = self._node_services[node] = frozenset(
                service_id for task, service_id, _ in tasks if task.status.state <= TaskState.RUNNING
            )
        return found


def _is_plausible(duration_s: float) -> bool:
    return DURATION_MIN_S <= duration_s <= DURATION_MAX_S
