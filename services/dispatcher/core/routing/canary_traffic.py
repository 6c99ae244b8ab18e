"""Determines which tasks must not receive a full share of their service's traffic because of a canary release.

The route table and the overlay table both use these rules.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import PublishMode, TaskState, UpdateState
from swarmbus.kit.model.workloads.canary import with_stable_spec
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date
from swarmbus.kit.state.view import StoreView


class CanaryTasks(NamedTuple):
    current: frozenset[TaskId] = frozenset()
    """The tasks that run the new version of the release in progress."""
    withdrawn: frozenset[TaskId] = frozenset()
    """The tasks of a version that was rolled back, and whose slot runs the restored version.

    A later write stops them. Until then, they would get as much traffic as any other task.
    """


def find_canary_tasks(view: StoreView, service: Service, tasks: Collection[Task]) -> CanaryTasks:
    """Find the canary tasks among ``tasks``, which must include all of the service's running tasks."""
    has_canary, status = get_canary_status(service) is not None, service.update_status
    if status is None or not (has_canary or status.state is UpdateState.ROLLBACK_STARTED):
        return CanaryTasks()
    current = _find_up_to_date_tasks(view, service, tasks) if has_canary else frozenset()
    stable = _find_up_to_date_tasks(view, with_stable_spec(service), tasks) - current
    serving = {
        get_slot_key(task)
        for task in tasks
        if task.id in stable and task.status.state is TaskState.RUNNING and is_task_active(task)
    }
    others = (task for task in tasks if task.id not in stable and task.id not in current)
    return CanaryTasks(current, frozenset(task.id for task in others if get_slot_key(task) in serving))


def is_hidden_canary_task(view: StoreView, task: Task) -> bool:
    """Return whether a task is a canary task that receives traffic only from gateways."""
    service = view.services.get(task.service_id)
    if service is None or get_canary_status(service) is None or not has_gateway_port(service):
        return False
    return is_task_up_to_date(task, service, view.spec(service.id, task.spec_version))


def has_gateway_port(service: Service) -> bool:
    """Return whether gateways divide a service's traffic. If so, canary tasks receive only that traffic."""
    return any(port.publish_mode is PublishMode.INGRESS for port in service.spec.endpoint.ports)


def _find_up_to_date_tasks(view: StoreView, service: Service, tasks: Collection[Task]) -> frozenset[TaskId]:
    by_version = {task.spec_version: task for task in tasks}
    versions = {
        version
        for version, task in by_version.items()
        if is_task_up_to_date(task, service, view.spec(service.id, version))
    }
    return frozenset(task.id for task in tasks if task.spec_version in versions)
