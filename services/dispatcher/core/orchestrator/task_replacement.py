"""Builds the store writes that replace a task that exited, lost its node, or was evicted. Several loops use them.

Invariant: a task gets at most one replacement, which is created in the same transaction that shuts down the task.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    SlotKey,
    get_slot_key,
    is_node_up,
)
from swarmbus.dispatcher.core.tasks import (
    NewId,
    get_job_iteration,
    get_restart_policy,
    is_global,
    is_task_active,
    may_restart,
    new_task,
    next_restart_attempt,
    restart_delay,
    was_stopped_by_node,
    with_desired_state,
)
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.canary import is_canary_task, is_update_held, with_stable_spec
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code, is_same_work, is_task_up_to_date
from swarmbus.kit.state.view import StoreView


def plan_task_replacement(
    view: PlannerView, service: Service, task: Task, new_id: NewId, now: float, *, lost: bool, reason: str = ""
) -> AtomicWriteStep:
    """Return the step that shuts down a task and, if its restart policy allows, creates a replacement.

    ``lost`` means that the task didn't exit on its own. The replacement then starts as soon as the task has stopped,
    without the restart delay.
    """
    ended = with_desired_state(task, TaskState.SHUTDOWN, reason)
    siblings = list_slot_siblings(view, task)
    has_other_active_task = any(
        other.id != task.id and is_task_active(other) and other.job_iteration == task.job_iteration
        for other in siblings
    )
    if (
        has_other_active_task
        or task.job_iteration != get_job_iteration(service)
        or not may_restart(view, ended, siblings, now)
    ):
        return AtomicWriteStep(key=task.id, puts=(ended,))
    if is_global(service.spec) and lost:
        # Create no replacement. The loops for global services and jobs create a new task when the node returns.
        return AtomicWriteStep(key=task.id, puts=(ended,))
    lost = lost or was_stopped_by_node(task)
    policy = get_restart_policy(view, task)
    delay_s = 0.0 if lost else restart_delay(policy, task)
    stops = any(
        may_still_be_running(view, each) and (each.id == task.id or not is_task_active(each)) for each in siblings
    )
    can_start_now = delay_s == 0 and not stops
    service = _service_for_replacement(view, service, task)
    # The attempt count restarts when the template has changed.
    is_same = is_task_up_to_date(task, service, view.spec(task.service_id, task.spec_version))
    attempt = next_restart_attempt(policy, task) if is_same else 0
    attempt = min(attempt, task.attempt) if lost else attempt
    desired = None if can_start_now else TaskState.READY
    fresh = new_task(view, service, get_slot_key(task), new_id(), now, desired=desired, attempt=attempt)
    return AtomicWriteStep(key=task.id, puts=(ended, fresh))


def build_replacement_task(
    view: PlannerView, service: Service, task: Task, new_id: NewId, now: float, *, desired: TaskState | None = None
) -> Task:
    """Return the replacement for a task that is stopped without having failed. It keeps the attempt count."""
    was = _service_for_replacement(view, service, task)
    return new_task(view, was, get_slot_key(task), new_id(), now, desired=desired, attempt=task.attempt)


def list_slot_siblings(view: PlannerView, task: Task) -> Sequence[Task]:
    """Return the tasks in a task's slot, oldest first.

    During a canary release, the stable and canary tasks of a slot are replaced independently, so only those on the
    task's side are returned.
    """
    tasks, service = view.get_slot_tasks(task.service_id, get_slot_key(task)), view.services.get(task.service_id)
    if service is None or get_canary_status(service) is None:
        return tasks
    return [each for each in tasks if is_canary(view, service, each) == is_canary(view, service, task)]


def is_canary(view: PlannerView, service: Service, task: Task) -> bool:
    return is_canary_task(task, service, view.spec(task.service_id, task.spec_version))


def _service_for_replacement(view: PlannerView, service: Service, task: Task) -> Service:
    """Return the service with the spec that a task's replacement must use.

    While an update is paused, a task of the previous spec is replaced with that spec, so that the update doesn't spread
    to more slots. The same applies to the stable tasks of a canary release.
    """
    if get_canary_status(service) is not None:
        return service if is_canary(view, service, task) else with_stable_spec(service)
    before, template = service.previous_spec, view.spec(service.id, task.spec_version)
    if not is_update_held(service) or before is None or template is None or not is_same_code(template, before):
        return service
    is_moved = task.spec_version == service.previous_spec_version and is_same_work(before, service.spec)
    if is_same_code(before, service.spec) and not is_moved:
        return service  # Only the secrets have changed, and every new task gets their current versions.
    return replace(service, spec=before, spec_version=service.previous_spec_version)


def build_task_for_empty_slot(view: PlannerView, service: Service, slot: SlotKey, new_id: NewId, now: float) -> Task:
    """Return a new task for a slot that has no active task. During a canary release, it has the stable version.

    If an earlier task in the slot may still be running, the new task gets the desired state READY, which delays its
    start.
    """
    still = any(
        may_still_be_running(view, task) and not is_task_active(task) for task in view.get_slot_tasks(service.id, slot)
    )
    return new_task(view, with_stable_spec(service), slot, new_id(), now, desired=TaskState.READY if still else None)


def plan_task_eviction(
    view: PlannerView, key: Key, task: Task, new_id: NewId, now: float, reason: str
) -> AtomicWriteStep:
    """Return the step that evicts a task from its node and records the reason. ``key`` is the calling loop's key."""
    service = view.services.get(task.service_id)
    if service is None:
        return AtomicWriteStep(key=key, puts=(with_desired_state(task, TaskState.SHUTDOWN, reason),))
    return AtomicWriteStep(
        key=key, puts=plan_task_replacement(view, service, task, new_id, now, lost=True, reason=reason).puts
    )


def may_still_be_running(view: StoreView, task: Task) -> bool:
    """Return whether a task that was shut down may still be running on a node that can report when it stops."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING and not is_node_lost(view, task.node_id)


def is_node_lost(view: StoreView, node_id: NodeId | None) -> bool:
    """Return whether the node is down, removed, or unset, so that it can't report that a task stopped."""
    return node_id is None or not is_node_up(view.nodes.get(node_id))
