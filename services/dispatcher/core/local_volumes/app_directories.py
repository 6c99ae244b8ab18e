"""The leader's part in applications' directories (``kit/model/storage/app_directories.py``).

A node decides which tasks must make way in a directory. The leader replaces them, so that their connections drain, and
gateways hold the clients until the next task runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from swarmbus.dispatcher.core.base.stack_history import has_failed_deployment
from swarmbus.dispatcher.core.local_volumes.affinity import find_pinned_node, is_tied_to_volume
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, get_slot_key
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_active, is_update_in_progress
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import AppDirectoryReport, AppRole, get_app_directory
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.state.view import StoreView, get_task_spec

HOLD_S: Final = 300.0
"""How long a client waits for the next version. That covers a stop, a migration, a failed start, and the rollback."""
MISPLACED_REASON: Final = "the application's files are changing"


def get_app_role(view: StoreView, service: Service) -> AppRole:
    """A job that hangs or retries after its release has failed must not keep the previous version down."""
    if not is_job(service.spec) or not get_app_directory(service.spec.task):
        return AppRole.SERVICE
    is_own = is_unscheduled_job(service.spec) and ONE_OFF_LABEL not in service.spec.annotations.labels
    is_due = is_own and not has_failed_deployment(view, service)
    return AppRole.JOB if is_due else AppRole.TRANSIENT


def replace_misplaced_tasks(
    view: PlannerView, node_id: NodeId, reports: Iterable[AppDirectoryReport], new_id: NewId, now: float
) -> Iterator[tuple[Task, ...]]:
    own = view.tasks_of_node(node_id)
    for task in filter(None, map(own.get, sorted({*each.misplaced_tasks for each in reports}))):
        service, template = view.services.get(task.service_id), get_task_spec(view, task)
        if service is None or template is None or is_job(service.spec) or not is_task_active(task):
            continue
        if get_app_directory(template.task):
            yield stop_and_replace(view, service, task, MISPLACED_REASON, new_id, now)


def stop_and_replace(
    view: PlannerView, service: Service, task: Task, reason: str, new_id: NewId, now: float
) -> tuple[Task, ...]:
    """Return a stopped task with its replacement, unless an update has already created one."""
    stopped = with_desired_state(task, TaskState.SHUTDOWN, reason)
    if sum(map(is_task_active, view.get_slot_tasks(service.id, get_slot_key(task)))) > 1:
        return (stopped,)
    return stopped, build_replacement_task(view, service, task, new_id, now)


def holds_clients(view: StoreView, service: Service) -> bool:
    """Return whether an application with data is between two tasks on purpose, as opposed to being down."""
    if not get_app_directory(service.spec.task) or not is_tied_to_volume(view, service, 1, service.spec):
        return False
    if (node_id := find_pinned_node(view, service, 1)) is not None and not is_node_up(view.nodes.get(node_id)):
        return False
    if is_update_in_progress(service):
        return True
    tasks = view.tasks_of_service(service.id).values()
    last = max(
        (each for each in tasks if not is_task_active(each)), key=lambda each: each.meta.created_at, default=None
    )
    is_starting = any(is_task_active(each) and each.status.state < TaskState.RUNNING for each in tasks)
    return is_starting and last is not None and last.status.state not in {TaskState.FAILED, TaskState.REJECTED}
