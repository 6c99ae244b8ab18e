"""Builds the store writes that replace a task that exited, lost its node, or was evicted. Several loops use them.

Invariant: a task gets at most one replacement, which is created in the same transaction that shuts down the task.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, SlotKey, get_slot_key
from swarmbus.dispatcher.core.tasks.lifecycle import (
    RECOVERED_S,
    STAGED,
    NewId,
    exited_on_its_own,
    get_restart_policy,
    has_run,
    is_staged,
    may_restart,
    new_task,
    next_restart_attempt,
    restart_delay,
    stop_task,
    was_stopped_by_node,
    with_desired_state,
    without_directory_attempts,
)
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_active, is_task_on_node, is_task_running
from swarmbus.kit.model.objects import Service, SpecVersion, Task, get_job_iteration
from swarmbus.kit.model.specs import ServiceSpec, is_global, is_job
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateState
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.canary import can_abort_update, is_canary_task, is_update_held, with_stable_spec
from swarmbus.kit.model.workloads.completion import Completion, get_completion
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code, is_same_work, is_task_up_to_date
from swarmbus.kit.model.workloads.traffic_holds import is_paused_by_check
from swarmbus.kit.model.workloads.writers import map_written_data
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView, get_task_spec


def plan_task_replacement(
    view: PlannerView, service: Service, task: Task, new_id: NewId, now: float, *, lost: bool, reason: str = ""
) -> AtomicWriteStep:
    """Return the step that shuts down a task and, if its restart policy allows, creates a replacement.

    ``lost`` means that the task didn't exit on its own. The replacement then starts as soon as the task has stopped,
    without the restart delay.
    """
    ended = with_desired_state(task, TaskState.SHUTDOWN, reason)
    siblings = list_slot_siblings(view, task)
    target = _service_for_replacement(view, service, task)
    has_other_active_task = any(
        other.id != task.id
        and is_task_active(other)
        and other.job_iteration == task.job_iteration
        and (is_staged(task) or not _is_unready_update(other, service, target.spec_version))
        for other in siblings
    )
    if has_other_active_task and is_staged(task):
        return AtomicWriteStep(key=task.id, puts=(stop_task(task),))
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
    policy, task = get_restart_policy(view, task), without_directory_attempts(task, siblings)
    delay_s = 0.0 if lost else restart_delay(policy, task)
    stops = any(
        may_still_be_running(view, each) and (each.id == task.id or not is_task_active(each)) for each in siblings
    )
    can_start_now = delay_s == 0 and not stops
    service = target
    # The attempt count restarts when the template has changed.
    is_same = is_task_up_to_date(task, service, get_task_spec(view, task))
    is_scheduled_run = get_completion(service.spec, (task,)) is Completion.PERIODIC and not is_job(service.spec)
    attempt = next_restart_attempt(policy, task) if is_same and not is_scheduled_run else 0
    attempt = min(attempt, task.attempt) if lost else attempt
    desired = None if can_start_now else TaskState.READY
    fresh = new_task(view, service, get_slot_key(task), new_id(), now, desired=desired, attempt=attempt)
    return AtomicWriteStep(key=task.id, puts=(ended, fresh))


def _is_unready_update(task: Task, service: Service, replacement_version: int) -> bool:
    """Return whether an update's task may never start, so that the slot needs a replacement of an earlier version."""
    if task.spec_version == replacement_version:
        return is_staged(task) and task.status.state.terminal
    return is_staged(task) or (task.spec_version == service.spec_version and is_being_prepared(task))


def is_being_prepared(task: Task) -> bool:
    """Return whether a task waits for its dependencies, its volumes, or its image, as opposed to capacity."""
    is_unschedulable = task.status.state is TaskState.PENDING and bool(task.status.error)
    return task.status.state < TaskState.READY and not is_unschedulable


def build_replacement_task(
    view: PlannerView, service: Service, task: Task, new_id: NewId, now: float, *, desired: TaskState | None = None
) -> Task:
    """Return the replacement for a task that is stopped without having failed. It keeps the attempt count."""
    if is_staged(task):
        return new_task(view, service, get_slot_key(task), new_id(), now, desired=STAGED)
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
    return is_canary_task(task, service, get_task_spec(view, task))


def _service_for_replacement(view: PlannerView, service: Service, task: Task) -> Service:
    """Return the service with the spec that a task's replacement must use.

    Until an update reaches a slot, the slot keeps its version, because the new one may lack its image or wait for a
    dependency. The same applies to the stable tasks of a canary release.
    """
    if get_canary_status(service) is not None:
        return service if is_canary(view, service, task) else with_stable_spec(service)
    before, template = service.previous_spec, view.spec(service.id, task.spec_version)
    if template is None or not is_being_updated(service) or task.spec_version == service.spec_version:
        return service
    if is_same_code(template, service.spec):
        # Every new task gets the current versions of its secrets. Only a paused change of placement is held back.
        is_moved = before and task.spec_version == service.previous_spec_version and is_same_work(before, service.spec)
        if not (is_moved and is_update_held(service)):
            return service
    if not is_update_held(service) and not _may_restart_old_version(view, service, task, template):
        return service
    if before is not None and is_same_code(template, before) and view.spec(service.id, service.previous_spec_version):
        return replace(service, spec=before, spec_version=service.previous_spec_version)
    if not has_run(task) and is_update_held(service) and task.status.state.terminal:
        return service
    spec = replace(service.spec, task=template.task, endpoint=template.endpoint)
    return replace(service, spec=spec, spec_version=task.spec_version)


def _may_restart_old_version(view: PlannerView, service: Service, task: Task, template: SpecVersion) -> bool:
    """Return whether an outdated task is restarted with its own version while an update is in progress."""
    assert service.update_status is not None
    if not map_written_data(template).keys() <= map_written_data(service.spec).keys():
        return False  # Another service may be taking over the data, and starts when this task has stopped.
    if any(map(is_staged, list_slot_siblings(view, task))):
        return True
    # The target of a rollback has run, and so has the version that a finished update deploys to the slots it skipped.
    status = service.update_status
    return status.state is UpdateState.UPDATING and status.on_failure is not FailureAction.CONTINUE


def build_task_for_empty_slot(view: PlannerView, service: Service, slot: SlotKey, new_id: NewId, now: float) -> Task:
    """Return a new task for a slot that has no active task. During a canary release or a pause, it has the old version.

    If an earlier task in the slot may still be running, the new task gets the desired state READY, which delays its
    start.
    """
    still = any(
        may_still_be_running(view, task) and not is_task_active(task) for task in view.get_slot_tasks(service.id, slot)
    )
    # A node that returns gets the version of a global service that it had, until the update reaches it.
    ran = [task for task in view.get_slot_tasks(service.id, slot) if has_run(task)] if is_global(service.spec) else []
    target = (
        _service_for_replacement(view, service, ran[-1]) if ran else _service_for_new_slot(view, service, slot, now)
    )
    return new_task(view, target, slot, new_id(), now, desired=TaskState.READY if still else None)


def _service_for_new_slot(view: PlannerView, service: Service, slot: SlotKey, now: float) -> Service:
    """Return the service with the spec that an added slot must use.

    During a pause, that is the previous version if it still runs, or if the new one fails.
    """
    before, is_paused = service.previous_spec, is_update_held(service) and can_abort_update(service)
    if before is None or not is_paused or get_canary_status(service) or is_job(service.spec):
        return with_stable_spec(service)
    old = next(filter(is_task_running, _iter_tasks_with_code(view, service, before)), None)
    is_other_image = before.task.container.image != service.spec.task.container.image
    if is_other_image and _may_have_converted_data(view, service, slot, is_old_running=old is not None):
        return service
    if old is not None:
        return _service_for_replacement(view, service, old)
    if view.spec(service.id, service.previous_spec_version) and _is_new_version_failing(view, service, now):
        return replace(service, spec=before, spec_version=service.previous_spec_version)
    return service


def _iter_tasks_with_code(view: PlannerView, service: Service, spec: ServiceSpec) -> Iterator[Task]:
    versions = {number for number, each in view.get_spec_versions(service.id).items() if is_same_code(each, spec)}
    return (task for task in view.tasks_of_service(service.id).values() if task.spec_version in versions)


def _is_new_version_failing(view: PlannerView, service: Service, now: float) -> bool:
    """Return whether a paused update's version has failed, and hasn't recovered. The pause outlasts a recovery."""
    if is_paused_by_check(service):
        return True
    has_failed = False
    for task in _iter_tasks_with_code(view, service, service.spec):
        ran_s = now - task.status.applied_at if is_task_running(task) else task.status.ran_s
        if ran_s >= RECOVERED_S:
            return False
        has_failed |= exited_on_its_own(task) and task.status.state is not TaskState.COMPLETE
    return has_failed


def _may_have_converted_data(view: PlannerView, service: Service, slot: SlotKey, *, is_old_running: bool) -> bool:
    """Return whether a slot may get data in the new version's format. A running old task vouches for shared data."""
    created = {get_volume_key(each.held) for each in view.local_volumes.values() if each.held.made_at}
    unused = [
        each.mount
        for each in list_slot_volume_mounts(service.spec, service.id, slot)
        if each.is_slots_own and not view.find_pinned_volume(each.key) and each.key not in created
    ]
    written = (each for each in service.spec.task.container.mounts if each.source and not each.read_only)
    return any(each not in unused and ("{{" in each.source or not is_old_running) for each in written)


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
    return is_task_on_node(task) and not is_node_lost(view, task.node_id)


def is_node_lost(view: StoreView, node_id: NodeId | None) -> bool:
    """Return whether the node is down, removed, or unset, so that it can't report that a task stopped."""
    return node_id is None or not is_node_up(view.nodes.get(node_id))
