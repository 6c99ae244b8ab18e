"""Chooses the metric commands (``--metric``) that a node runs. The dispatcher sends them in each heartbeat's reply.

A service's commands run in one task: the running task in the lowest slot, or on the node with the lowest ID for a global
service. Canary tasks are skipped.

A task runs only the commands of a spec that it matches. During an update, an old task therefore runs the commands of
the previous spec. It may have privileges that the new spec lacks, and a user who may edit the new spec must not be able
to run commands with those.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain, zip_longest

from swarmbus.kit.messages.service_load import METRIC_COMMANDS_MAX, MetricCommand
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.workloads.canary import is_canary_task
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code, is_task_up_to_date
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.view import StoreView

COMMANDS_BYTES_MAX = 1 << 20
"""The maximum total size of a node's commands. A heartbeat whose reply is too large would end the node's session."""


def choose_metric_commands(view: StoreState, node: NodeId, local: Iterable[ServiceId]) -> tuple[MetricCommand, ...]:
    """Return a node's commands. ``local`` has the services with an unfinished task on the node."""
    services = view.services
    candidates: dict[ServiceId, list[Task]] = {
        each: [] for each in sorted(local) if (service := services.get(each)) is not None and service.spec.metrics
    }
    if candidates:
        for task in view.tasks.get_node_tasks(node).values():
            if task.service_id in candidates:
                candidates[task.service_id].append(task)
    return _limit_commands([_choose_commands(view, services[service], tasks) for service, tasks in candidates.items()])


def _limit_commands(by_service: list[list[MetricCommand]]) -> tuple[MetricCommand, ...]:
    """Return the commands that fit within a node's limits. Each service's first command has priority over any second."""
    chosen: list[MetricCommand] = []
    bytes_left = COMMANDS_BYTES_MAX
    for command in filter(None, chain.from_iterable(zip_longest(*by_service))):
        size = len(command.command.encode())
        if size <= bytes_left and len(chosen) < METRIC_COMMANDS_MAX:
            chosen.append(command)
            bytes_left -= size
    return tuple(chosen)


def _choose_commands(view: StoreView, service: Service, local_tasks: list[Task]) -> list[MetricCommand]:
    by_version: dict[int, Mapping[str, str]] = {}

    def get_commands(task: Task) -> Mapping[str, str]:
        if not _is_serving(view, task):
            return {}
        if task.spec_version not in by_version:
            by_version[task.spec_version] = _get_commands_of_version(view, service, task)
        return by_version[task.spec_version]

    # Each metric is placed separately, because a metric that an update adds exists only in the new tasks.
    chosen = []
    ranked = sorted(local_tasks, key=_rank_task)
    for name in service.spec.metrics:
        best = next((task for task in ranked if name in get_commands(task)), None)
        if best is None:
            continue
        rank = _rank_task(best)
        if not any(
            _rank_task(task) < rank and name in get_commands(task)
            for task in view.tasks_of_service(service.id).values()
        ):
            chosen.append(MetricCommand(task_id=best.id, name=name, command=get_commands(best)[name]))
    return chosen


def _get_commands_of_version(view: StoreView, service: Service, task: Task) -> Mapping[str, str]:
    template, previous = view.spec(service.id, task.spec_version), service.previous_spec
    if is_task_up_to_date(task, service, template):
        return {} if is_canary_task(task, service, template) else service.spec.metrics
    return (
        previous.metrics if template is not None and previous is not None and is_same_code(template, previous) else {}
    )


def _is_serving(view: StoreView, task: Task) -> bool:
    if not is_task_running(task) or task.node_id is None:
        return False
    node = view.nodes.get(task.node_id)
    return node is not None and node.status.state in {NodeState.READY, NodeState.UNKNOWN}


def _rank_task(task: Task) -> tuple[int, str, str]:
    return task.slot, task.node_id or "", task.id
