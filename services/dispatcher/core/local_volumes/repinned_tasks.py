"""Replaces a task that is assigned to a node but isn't running yet, when its volume is pinned to another node.

Such a task would start on the unpinned copy, for example after its restart delay, and its writes would disappear at the
next restart. ``pinning.py`` checks this whenever a volume or one of its tasks changes.

A running task moves too if another node has its application's first data, and it has none of its own.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_slot_pinned_volumes,
    get_or_build_copy,
)
from swarmbus.dispatcher.core.local_volumes.app_directories import stop_and_replace
from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
)
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_schedulable, list_unmet_constraints
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_key, is_app_directory
from swarmbus.kit.state.view import get_node_name, get_task_spec


def replace_repinned_task(
    view: PlannerView, task: Task, pinned: LocalVolume, new_id: NewId, now: float
) -> tuple[Task, ...]:
    """Return the stopped task and its replacement, or nothing if the task can start. A job's task isn't replaced."""
    last = TaskState.RUNNING if is_app_directory(pinned.held) else TaskState.STARTING
    if not is_task_active(task) or task.node_id is None or not TaskState.ASSIGNED <= task.status.state <= last:
        return ()
    service, template = view.services.get(task.service_id), get_task_spec(view, task)
    if service is None or template is None or is_job(service.spec):
        return ()
    volumes = find_slot_pinned_volumes(view, service, task.slot, template)
    # Only the first of a task's volumes that are elsewhere replaces the task, so that it gets one replacement.
    if next((each.id for each in volumes if each.node_id != task.node_id), None) != pinned.id:
        return ()
    reason = f"volume {pinned.name} was pinned to node {get_node_name(view, pinned.node_id)}"
    if task.status.state is TaskState.RUNNING:
        node, has_copy = (
            view.nodes.get(pinned.node_id),
            get_or_build_copy(view, task.node_id, get_volume_key(pinned.held)).held.made_at,
        )
        can_move = node is not None and is_node_schedulable(node) and not list_unmet_constraints(node, service.spec)
        return stop_and_replace(view, service, task, reason, new_id, now) if can_move and not has_copy else ()
    fresh = build_replacement_task(view, service, task, new_id, now, desired=TaskState.READY)
    return with_desired_state(task, TaskState.SHUTDOWN, reason), fresh
