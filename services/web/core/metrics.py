"""Builds the cluster's Prometheus metrics, using SwarmKit's metric names where they exist."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from swarmbus.kit.messages.control import TaskCount
from swarmbus.kit.messages.supervise import MetricFamily, MetricSample
from swarmbus.kit.messages.task_reports import TaskReport
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import NodeState, Role, TaskState
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.web.core.dashboard_state import is_reachable_manager

_WHOLE_NUMBER = re.compile(r"-?[0-9]{1,19}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterMetricsInput:
    node_id: str
    cluster_id: str
    nodes: tuple[Node, ...]
    services: tuple[Service, ...]
    tasks: tuple[TaskCount, ...]
    secrets: int
    configs: int
    reports: tuple[TaskReport, ...] = ()


def build_metric_families(inventory: ClusterMetricsInput) -> list[MetricFamily]:
    own = next((node for node in inventory.nodes if node.id == inventory.node_id), None)
    is_manager = own is not None and own.role is Role.MANAGER
    leads = own is not None and own.manager_status is not None and own.manager_status.leader
    tasks: Counter[TaskState] = Counter()
    for count in inventory.tasks:
        tasks[count.state] += count.tasks
    present = [node for node in inventory.nodes if not node.status.archived]
    nodes = Counter(node.status.state for node in present)
    running = {each.service_id: each.tasks for each in inventory.tasks if each.state is TaskState.RUNNING}
    replicated = (each for each in inventory.services if isinstance(each.spec.mode, Replicated))
    return [
        _build_gauge_family("swarm_manager_leader", "Whether this manager is the leader", {(): leads}),
        _build_gauge_family(
            "swarm_manager_nodes", "Nodes by state", {(s.name.lower(),): nodes[s] for s in NodeState}, "state"
        ),
        _build_gauge_family(
            "swarmbus_nodes_archived",
            "Workers that were archived after a long absence; no other metric counts them",
            {(): len(inventory.nodes) - len(present)},
        ),
        _build_gauge_family(
            "swarm_manager_tasks_total",
            "Tasks by observed state",
            {(s.name.lower(),): tasks[s] for s in TaskState if s is not TaskState.REMOVE},
            "state",
        ),
        _build_gauge_family("swarm_manager_services_total", "Services", {(): len(inventory.services)}),
        _build_gauge_family("swarm_manager_secrets_total", "Secrets", {(): inventory.secrets}),
        _build_gauge_family("swarm_manager_configs_total", "Configs", {(): inventory.configs}),
        _build_gauge_family(
            "swarm_node_info", "This node", {(inventory.cluster_id, inventory.node_id): 1}, "swarm_id", "node_id"
        ),
        _build_gauge_family("swarm_node_manager", "Whether this node is a manager", {(): is_manager}),
        _build_gauge_family(
            "swarmbus_managers_reachable",
            "Managers that their peers can reach",
            {(): sum(map(is_reachable_manager, inventory.nodes))},
        ),
        _build_gauge_family(
            "swarmbus_service_tasks_running",
            "Running tasks by service",
            {(each.spec.annotations.name,): running.get(each.id, 0) for each in inventory.services},
            "service",
        ),
        _build_gauge_family(
            "swarmbus_service_tasks_desired",
            "Desired tasks by replicated service; 0 while a service is asleep",
            {(each.name,): get_desired_replicas(each) for each in replicated},
            "service",
        ),
        _build_gauge_family(
            "swarmbus_certificate_expiry_seconds",
            "Expiry time of a node's certificate, in seconds since the epoch",
            {(node.description.hostname,): round(node.certificate.not_after) for node in present},
            "node",
        ),
        _build_gauge_family(
            "swarmbus_task_fact",
            "Whole numbers in the current status reports of tasks, such as a database's connections",
            _select_numeric_facts(inventory.reports),
            "service",
            "task",
            "fact",
        ),
    ]


def _select_numeric_facts(reports: tuple[TaskReport, ...]) -> dict[tuple[str, ...], int]:
    return {
        (each.service_name, each.task_id, name): int(text)
        for each in reports
        for name, text in each.report.facts.items()
        if not each.is_stale and _WHOLE_NUMBER.fullmatch(text)
    }


def _build_gauge_family(name: str, text: str, values: Mapping[tuple[str, ...], int], *labels: str) -> MetricFamily:
    samples = tuple(MetricSample(value=value, labels=each) for each, value in values.items())
    return MetricFamily(name=name, text=text, kind="gauge", labels=labels, samples=samples)
