"""Replaces a task that is assigned to a node but isn't running yet, when its volume is pinned to another node.

Such a task would start on the unpinned copy, for example after its restart delay, and its writes would disappear at the
next restart. ``pinning.py`` checks this whenever a volume or one of its tasks changes.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_slot_pinned_volumes,
)
from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
)
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.view import get_node_name, get_task_spec


def replace_repinned_task(
    view: PlannerView, task: Task, pinned: LocalVolume, new_id: NewId, now: float
) -> tuple[Task, ...]:
    """Return the stopped task and its replacement, or nothing if the task can start. A job's task isn't replaced."""
    if not is_task_active(task) or not TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING:
        return ()
    service, template = view.services.get(task.service_id), get_task_spec(view, task)
    if service is None or template is None or is_job(service.spec):
        return ()
    volumes = find_slot_pinned_volumes(view, service, task.slot, template)
    # Only the first of a task's volumes that are elsewhere replaces the task, so that it gets one replacement.
    if next((each.id for each in volumes if each.node_id != task.node_id), None) != pinned.id:
        return ()
    reason = f"volume {pinned.name} was pinned to node {get_node_name(view, pinned.node_id)}"
    fresh = build_replacement_task(view, service, task, new_id, now, desired=TaskState.READY)
    return with_desired_state(task, TaskState.SHUTDOWN, reason), fresh
