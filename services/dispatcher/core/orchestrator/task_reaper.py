"""The task reaper deletes terminated tasks that are no longer needed, and limits each slot's task history.

The history limit counts all tasks in a slot, including running ones. If a service limits its restart attempts, enough
tasks are retained to count those attempts.

The loop's work queue has two kinds of keys: task IDs, and (service ID, slot) pairs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import cast

from swarmbus.dispatcher.core.orchestrator.rotation_crashes import CRASHES_MAX, tolerates_crashes
from swarmbus.dispatcher.core.orchestrator.update_progress import counts_as_failure
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import (
    exited_on_its_own,
    find_predecessor,
    get_task_history_limit,
    needs_no_stop,
    with_desired_state,
    with_task_state,
)
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active, is_update_in_progress
from swarmbus.kit.model.objects import Cluster, Service, Task, get_job_iteration
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.completion import Completion, find_last_stopped_run, get_permitted_completion
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction_checks import is_being_updated

NEVER_ASSIGNED_MESSAGE = "shut down before it was assigned to a node"


class TaskReaper:
    name = "reap"
    tables = frozenset({Table.TASK, Table.SERVICE, Table.CLUSTER})

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        """Return every slot with more than one task, and every task that must be removed or has no service."""
        keys: list[Key] = []
        for service in view.services:
            for batch in iter_batches(view.get_tasks_by_slot(service)):
                yield
                keys += [(service, slot) for slot in batch if view.has_multiple_tasks(service, slot)]
        for tasks in iter_batches(view.tasks.values()):
            yield
            keys += [task.id for task in tasks if _needs_reaping(view, task)]
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return all tasks of a removed service, or the slots whose history may now be longer than needed."""
        old, new = event.old, event.new
        if isinstance(old, Service) and new is None:
            # Sort the tasks by node, so that each node gets a few large updates.
            tasks = sorted(view.tasks_of_service(old.id).values(), key=lambda task: task.node_id or "")
            return [task.id for task in tasks]
        if isinstance(old, Service) and isinstance(new, Service):
            if all(not is_active(old) or is_active(new) for is_active in (is_update_in_progress, is_being_updated)):
                return ()
            limit = max(1, get_task_history_limit(view))
            return [(new.id, slot) for slot, held in view.get_tasks_by_slot(new.id).items() if len(held) > limit]
        if isinstance(new, Cluster) and (
            not isinstance(old, Cluster) or _get_task_history_limit(old) != _get_task_history_limit(new)
        ):
            return [(service, slot) for service in view.services for slot in view.get_tasks_by_slot(service)]
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the slot if its history may need trimming, and the task if it may need reaping."""
        if new is None:
            return ()
        slot_key = (task.service_id, get_slot_key(task))
        keys: list[Key] = []
        is_released = old is not None and _is_waiting_to_start(old) and not _is_waiting_to_start(task)
        if (old is None or is_released or needs_no_stop(task)) and view.has_multiple_tasks(*slot_key):
            keys.append(slot_key)
        if _needs_reaping(view, task):
            keys.append(task.id)
        return keys

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            if isinstance(key, tuple):
                steps += self._trim_slot_history(view, ServiceId(key[0]), cast("SlotKey", key[1]), key)
                continue
            task = view.tasks.get(TaskId(key))
            if task is None or not _needs_reaping(view, task):
                continue
            if _was_never_assigned(task) and task.service_id in view.services:
                steps.append(
                    AtomicWriteStep(
                        key=key, puts=(with_task_state(task, TaskState.SHUTDOWN, now, NEVER_ASSIGNED_MESSAGE),)
                    )
                )
            elif needs_no_stop(task):
                steps.append(AtomicWriteStep(key=key, removes=(task,)))
            elif task.desired_state < TaskState.REMOVE:
                steps.append(AtomicWriteStep(key=key, puts=(with_desired_state(task, TaskState.REMOVE),)))
        return ReconcilePlan(steps=steps)

    def _trim_slot_history(
        self, view: PlannerView, service_id: ServiceId, slot: SlotKey, key: Key
    ) -> Iterable[AtomicWriteStep]:
        service = view.services.get(service_id)
        if service is None:
            return
        attempts = service.spec.task.restart.max_attempts
        tasks = list(view.get_slot_tasks(service_id, slot))
        if is_job(service.spec):
            # Apply the task history limit only to the job's current run, so that its restarted tasks don't accumulate.
            # JobLoop removes the tasks of earlier runs.
            tasks = [task for task in tasks if task.job_iteration == get_job_iteration(service)]
        elif attempts > 0:
            # During an update, an old task can run alongside the new one. Don't count it as a restart attempt.
            tasks = [task for task in tasks if not is_task_active(task) or task.spec_version == service.spec_version]
        limit = attempts + 1 if attempts > 0 else get_task_history_limit(view)
        surplus = len(tasks) - limit
        if limit < 0 or surplus <= 0:
            return
        protected = _tasks_needed_by_other_loops(service, tasks)
        # Retain terminated tasks that haven't been marked for shutdown yet, because the restart loop must replace them
        # first.
        spare = [
            task for task in tasks if needs_no_stop(task) and not is_task_active(task) and task.id not in protected
        ]
        for task in sorted(spare, key=lambda task: (get_task_finish_time(task), task.id))[:surplus]:
            yield AtomicWriteStep(key=key, removes=(task,))


def _get_task_history_limit(cluster: Cluster) -> int:
    return cluster.spec.orchestration.task_history_retention_limit


def _needs_reaping(view: PlannerView, task: Task) -> bool:
    """Return whether the reaper must handle a task.

    That is the case if the task has stopped and is marked for removal, if its service was removed, or if it was shut
    down before it was assigned.
    """
    if task.desired_state >= TaskState.REMOVE:
        return needs_no_stop(task)
    return task.service_id not in view.services or _was_never_assigned(task)


def _tasks_needed_by_other_loops(service: Service, tasks: Sequence[Task]) -> set[TaskId]:
    """Return the tasks in a slot that other loops need, regardless of the history limit.

    - The predecessor of a replacement that hasn't started yet, because it determines the restart delay.
    - The last task of a finished slot, because it shows that the slot must not be restarted.
    - A task of the current version that failed while an older one runs, because it determines when the update retries.
    - The last task that failed during the update in progress, because the update counts its failures from the tasks.
      The transaction that stores the failure and the replacement would otherwise delete that task too. A rotation
      needs the last few.
    - Tasks that exited on their own, because they are counted as restart attempts.
    - A job's completed tasks, because they show that the work is done.
    - The tasks that show whether another service runs to completion.
    """
    waiting = filter(_is_waiting_to_start, tasks)
    needed = {before.id for task in waiting if (before := find_predecessor(tasks, task)) is not None}
    if is_job(service.spec):
        needed.update(task.id for task in tasks if task.status.state is TaskState.COMPLETE)
    elif get_permitted_completion(service.spec) is not Completion.NEVER:
        needed.update(task.id for task in _list_signs_of_completion(service, tasks))
    if is_update_in_progress(service):
        current = (task for task in tasks if task.spec_version == service.spec_version)
        count = CRASHES_MAX if tolerates_crashes(service) else 1
        needed.update([task.id for task in current if counts_as_failure(service, task)][-count:])
    attempts = service.spec.task.restart.max_attempts
    if attempts > 0:
        needed.update([task.id for task in tasks if exited_on_its_own(task)][-attempts:])
    if not any(is_task_active(task) and task.spec_version == service.spec_version for task in tasks):
        needed.update(task.id for task in tasks[-1:])
        needed.update([task.id for task in tasks if task.spec_version == service.spec_version][-1:])
    return needed


def _list_signs_of_completion(service: Service, tasks: Sequence[Task]) -> Iterable[Task]:
    """Yield a slot's last completed task, unless another version has run without failing since.

    An update also needs the last run of the previous version, to judge an exit with code 0.
    """
    histories = [(tasks, False)]
    if is_being_updated(service):
        histories.append(([task for task in tasks if task.spec_version != service.spec_version], True))
    for history, needs_last in histories:
        last = find_last_stopped_run([task for task in history if task.status.state.terminal])
        if last is not None:
            same = (task for task in history if task.spec_version == last.spec_version)
            completed = [task for task in same if task.status.state is TaskState.COMPLETE]
            yield from completed[-1:] or ([last] if needs_last else [])


def _is_waiting_to_start(task: Task) -> bool:
    """Return whether a task is a replacement that can't start yet."""
    return task.desired_state is TaskState.READY


def _was_never_assigned(task: Task) -> bool:
    """Return whether a task was shut down before it was assigned, so that no node will report its status."""
    return task.desired_state is TaskState.SHUTDOWN and task.status.state < TaskState.ASSIGNED
