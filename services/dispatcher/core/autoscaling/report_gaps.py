"""Finds the nodes whose missing reports could hide a service's load. Such a service doesn't scale in or sleep.

A node that is down counts only until the other nodes report its load, because otherwise one failed host would stop
scale-in indefinitely. A drained or restarting node always counts, because it still serves published ports.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf

from swarmbus.dispatcher.core.autoscaling.law import STABLE_S
from swarmbus.dispatcher.core.autoscaling.measurements import (
    INTERVAL_MAX_S,
    QUIET_INTERVAL_S,
    LoadTracker,
    compute_report_timeout_s,
)
from swarmbus.dispatcher.core.base.pacing import get_heartbeat_period_s
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up, is_task_active
from swarmbus.kit.model.objects import Node, Task, format_node_name
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints


class ReportGap(FrozenStruct):
    cause: str
    """A clause that names the node."""
    restarts_delay: bool
    """Whether so much load may have been missed that the scale-down delay starts again."""


class ReportGapFinder:
    def __init__(self, tracker: LoadTracker) -> None:
        self._tracker = tracker
        self.timeout_s = compute_report_timeout_s(QUIET_INTERVAL_S)
        """The time after which any node's report is overdue, even if the node is idle."""
        self._nodes: dict[NodeId, Node] = {}
        self._started_at = inf
        self._now = 0.0
        self._gateways: dict[NodeId, float] = {}
        self._overdue_at: dict[NodeId, float] = {}
        """When each gateway's load was last missing. It is ordered by that time."""
        self._agents: dict[NodeId, float] = {}
        self._gateway_gaps: dict[tuple[str, ...], ReportGap | None] = {}
        self._lost: dict[NodeId, tuple[Node, float]] = {}
        """The nodes that recently went down or were removed, and when. A time is infinite until the next refresh."""

    def update_node(self, node_id: NodeId, node: Node | None) -> None:
        """Record a node's state. A node that joined but never registered has no hostname, and serves nothing."""
        if is_node_up(node) and (node.description.hostname or is_node_ready(node)):
            self._nodes[node_id] = node
        else:
            if (lost := self._nodes.pop(node_id, None)) is not None and self._tracker.loads:
                self._lost[node_id] = lost, inf
            self._overdue_at.pop(node_id, None)
            self._tracker.remove_node(node_id)

    def expect_reports(self, now: float) -> None:
        """Record that nodes start to report now, because no service was autoscaled before."""
        self._started_at = now

    def refresh(self, view: PlannerView, now: float) -> None:
        """Find the overdue reports, and discard their load."""
        self.timeout_s = compute_report_timeout_s(max(get_heartbeat_period_s(view), QUIET_INTERVAL_S))
        self._now = now
        oldest = now - INTERVAL_MAX_S - STABLE_S
        self._lost = {node.id: (node, min(at, now)) for node, at in self._lost.values() if at >= oldest}
        self._gateways = self._tracker.expire_traffic(self._nodes, now)
        self._agents = self._tracker.expire_usage(self._nodes, self.timeout_s, now)
        self._gateway_gaps = {}
        for node in self._gateways:
            self._overdue_at.pop(node, None)
            self._overdue_at[node] = now

    def find_gateway_gap(self, port_constraints: Collection[tuple[str, ...]]) -> ReportGap | None:
        """Return the most serious gap on the nodes that serve a service's ports, given each port's node constraints."""
        if not self._gateways:
            return None
        for constraints in port_constraints:
            if constraints not in self._gateway_gaps:
                self._gateway_gaps[constraints] = self._find_port_gap(constraints)
        gaps = (gap for each in port_constraints if (gap := self._gateway_gaps[each]) is not None)
        return max(gaps, key=lambda gap: gap.restarts_delay, default=None)

    def had_gateway_gap(self, port_constraints: Collection[tuple[str, ...]], since: float) -> bool:
        """Return whether the load of a node that serves one of a service's ports was missing after a time."""
        for node, overdue_at in reversed(self._overdue_at.items()):
            if overdue_at <= since:
                break
            if _serves_any_port(self._nodes[node], port_constraints):
                return True
        return False

    def find_lost_node_gap(
        self, port_constraints: Collection[tuple[str, ...]], measured_tasks: Collection[Task], averaged_s: float
    ) -> ReportGap | None:
        """Return a gap until the other nodes have reported a lost node's load for a whole averaging window."""
        hosts = {task.node_id for task in measured_tasks} if self._lost else set()
        for node, lost_at in self._lost.values():
            is_recent = self._now - lost_at <= INTERVAL_MAX_S + averaged_s
            if is_recent and (node.id in hosts or _serves_any_port(node, port_constraints)):
                return ReportGap(cause=f"node {format_node_name(node)} was just lost", restarts_delay=False)
        return None

    def find_usage_gap(self, view: PlannerView, service_id: ServiceId) -> ReportGap | None:
        """Return a gap on a node that runs one of a service's tasks."""
        if not self._agents:
            return None
        for task in view.tasks_of_service(service_id).values():
            node = task.node_id
            if node in self._agents and task.status.state is TaskState.RUNNING and is_task_active(task):
                return self._describe_gap(node, self._agents[node], "CPU and memory usage")
        return None

    def _find_port_gap(self, constraints: tuple[str, ...]) -> ReportGap | None:
        parsed = parse_constraints(constraints)
        serving = [
            (reported_at, node)
            for node, reported_at in self._gateways.items()
            if node in self._nodes and satisfies_all_constraints(self._nodes[node], parsed)
        ]
        gaps = (self._describe_gap(node, reported_at, "traffic") for reported_at, node in sorted(serving))
        return max(gaps, key=lambda gap: gap.restarts_delay, default=None)

    def _describe_gap(self, node: NodeId, reported_at: float, subject: str) -> ReportGap:
        known = self._nodes.get(node)
        expected_at = self._started_at
        if reported_at == -inf and known is not None and known.status.since <= self._now:
            expected_at = max(expected_at, known.status.since)
        is_long = self._now - max(reported_at, expected_at) > self.timeout_s
        if is_long:
            state = f"doesn't report {subject}" if reported_at == -inf else f"has stopped reporting {subject}"
        else:
            state = f"hasn't reported its latest {subject} yet"
        return ReportGap(cause=f"node {self._get_name(node)} {state}", restarts_delay=is_long)

    def _get_name(self, node: NodeId) -> str:
        return (self._nodes[node].name if node in self._nodes else "") or node


def _serves_any_port(node: Node, port_constraints: Collection[tuple[str, ...]]) -> bool:
    return any(satisfies_all_constraints(node, parse_constraints(each)) for each in port_constraints)
