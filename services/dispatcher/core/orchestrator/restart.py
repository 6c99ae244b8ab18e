"""Replaces tasks that exited, or whose node is down, drained, or removed, according to their restart policy.

A replacement task first has the desired state READY, in which its node prepares it but doesn't start it. It starts when
the restart delay has passed and the old task has stopped. If the old task doesn't stop, the replacement starts after
one more minute. These times are derived from the stored tasks in the slot, so a new leader computes the same times.

A task on an unreachable node isn't replaced if that node has its volumes. No other node could run it, and the task may
still be running.

The loop's work queue is keyed by task ID.

Differences from SwarmKit:

- A task whose node failed is replaced without the restart delay, which exists to slow down crash loops.
- A job's task on a failed node is replaced later than other tasks, so that its work isn't done twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmbus.dispatcher.core.orchestrator.task_replacement import (
    is_canary,
    list_slot_siblings,
    may_still_be_running,
    plan_task_replacement,
)
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    can_node_keep_tasks,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks import (
    NewId,
    exited_on_its_own,
    get_restart_policy,
    get_target_task_state,
    is_in_future,
    is_job,
    is_job_task,
    is_on_unusable_node,
    is_task_active,
    restart_delay,
    with_desired_state,
)
from swarmbus.dispatcher.core.volume_affinity import is_pinning_setting_changed, is_waiting_for_pinned_node
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Cluster, LocalVolume, Node, Service, Task
from swarmbus.kit.model.specs import Mount
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

STOP_WAIT_S = 60.0
"""The maximum time that a replacement waits for its predecessor to stop, after the restart delay."""
JOBS_WAIT_S = 45.0
"""The extra time before a job's task on a down node is replaced.

If the node was only paused or partitioned, the task can still complete.
"""


class TaskRestartLoop:
    name = "restart"
    tables = frozenset({Table.TASK, Table.NODE, Table.LOCAL_VOLUME, Table.SERVICE, Table.CLUSTER})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self._waiting: dict[tuple[ServiceId, SlotKey], TaskId] = {}

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        self._waiting = {}
        keys: list[Key] = []
        for batch in iter_batches(view.tasks.values()):
            yield
            ready = (task for task in batch if task.desired_state is TaskState.READY)
            self._waiting.update({(task.service_id, get_slot_key(task)): task.id for task in ready})
            keys += [task.id for task in batch if is_task_active(task)]
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the tasks of a node that is no longer usable or no longer has their pinned volume."""
        obj = event.object
        if isinstance(obj, LocalVolume):
            was_pinned = isinstance(event.old, LocalVolume) and event.old.kept
            if not was_pinned or (isinstance(event.new, LocalVolume) and event.new.kept):
                return ()
            return [task.id for task in view.tasks_of_node(obj.node_id).values() if is_task_active(task)]
        if isinstance(obj, Service):
            return [*_tasks_affected_by_mount_change(view, event), *_list_tasks_left_by_canary(view, event)]
        if isinstance(obj, Cluster):
            unusable = (node.id for node in view.nodes.values() if not can_node_keep_tasks(node))
            waiting = (task for node in unusable for task in view.tasks_of_node(node).values() if is_task_active(task))
            return [task.id for task in waiting] if is_pinning_setting_changed(event.old, obj) else ()
        if isinstance(obj, Node) and (event.new is None or not can_node_keep_tasks(obj)):
            concerned = [task.id for task in view.tasks_of_node(obj.id).values() if is_task_active(task)]
            predecessors = view.tasks_of_node(obj.id).values()
            return concerned + [
                self._waiting[slot_key]
                for slot_key in map(_service_and_slot_key, predecessors)
                if slot_key in self._waiting
            ]
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the tasks that have terminated or are waiting to start."""
        slot_key = _service_and_slot_key(task)
        if new is not None and task.desired_state is TaskState.READY:
            self._waiting[slot_key] = task.id
            return (task.id,)
        waiting = self._waiting.get(slot_key)
        if waiting == task.id:
            del self._waiting[slot_key]
            waiting = None
        is_finished = new is None or task.status.state.terminal
        keys = () if waiting is None or not is_finished else (waiting,)
        if new is None or not is_task_active(task):
            return keys
        return (task.id, *keys) if task.status.state.terminal else keys

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            yield
            task = view.tasks.get(TaskId(str(key)))
            service = None if task is None else view.services.get(task.service_id)
            if task is None or service is None or not is_task_active(task) or _is_completed_job_task(service, task):
                continue
            lost = is_on_unusable_node(view, task) and not is_waiting_for_pinned_node(view, task)
            if task.desired_state is TaskState.READY and not lost:
                release_at = self._earliest_start_time(view, task, now)
                if now < release_at:
                    wakes[key] = release_at
                    continue
                if not task.status.state.terminal:
                    steps.append(
                        AtomicWriteStep(key=key, puts=(with_desired_state(task, get_target_task_state(service)),))
                    )
                    continue
            if lost and now < (until := job_reschedule_time(view, task, now)):
                wakes[key] = until
                continue
            if (
                task.status.state.terminal
                and task.desired_state is TaskState.RUNNING
                and is_canary(view, service, task)
            ):
                continue  # The canary loop first decides whether this exit fails the release.
            if lost or task.status.state.terminal:
                steps.append(plan_task_replacement(view, service, task, self._new_id, now, lost=lost))
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _earliest_start_time(self, view: PlannerView, task: Task, now: float) -> float:
        """Return when a waiting task can start. The time is in the past if nothing delays it."""
        since = task.meta.created_at or now
        if is_in_future(since, now):
            return 0.0
        before = [other for other in list_slot_siblings(view, task) if other.id != task.id]
        delay_s = 0.0
        if before and before[-1].spec_version == task.spec_version and not _was_evicted(view, before[-1]):
            delay_s = restart_delay(get_restart_policy(view, before[-1]), before[-1])
        # Extend the delay only if an earlier task in the slot is being stopped. An earlier task that is still active
        # belongs to an overlapping run of a job, and doesn't need to exit first.
        stops = any(may_still_be_running(view, other) and not is_task_active(other) for other in before)
        return since + delay_s + (STOP_WAIT_S if stops else 0.0)


def job_reschedule_time(view: PlannerView, task: Task, now: float) -> float:
    """Return the time at which a job's task on a down node is replaced, if the node hasn't returned by then.

    Returns 0 for all other tasks.
    """
    node = None if task.node_id is None else view.nodes.get(task.node_id)
    if node is None or node.status.state is not NodeState.DOWN or node.spec.availability is Availability.DRAIN:
        return 0.0
    if task.desired_state is not TaskState.COMPLETE or task.status.state.terminal or not is_job_task(view, task):
        return 0.0
    return 0.0 if is_in_future(node.status.since, now) else node.status.since + JOBS_WAIT_S


def _tasks_affected_by_mount_change(view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
    """Return a service's tasks on unusable nodes if its mounts changed, because the change may have unpinned them."""
    old, new = event.old, event.new
    if (
        not isinstance(old, Service)
        or not isinstance(new, Service)
        or _get_service_mounts(old) == _get_service_mounts(new)
    ):
        return ()
    return [task.id for task in view.tasks_of_service(new.id).values() if is_on_unusable_node(view, task)]


def _list_tasks_left_by_canary(view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
    """Return the exited tasks of a service whose canary release has changed, because they may have been skipped."""
    old, new = event.old, event.new
    if not isinstance(old, Service) or not isinstance(new, Service):
        return ()
    if get_canary_status(old) in {None, get_canary_status(new)}:
        return ()
    tasks = view.tasks_of_service(new.id).values()
    return [task.id for task in tasks if is_task_active(task) and task.status.state.terminal]


def _get_service_mounts(service: Service) -> tuple[Mount, ...]:
    return service.spec.task.container.mounts


def _service_and_slot_key(task: Task) -> tuple[ServiceId, SlotKey]:
    return task.service_id, get_slot_key(task)


def _was_evicted(view: PlannerView, task: Task) -> bool:
    """Return whether a task was stopped or lost its node instead of exiting. Its replacement has no restart delay."""
    return bool(task.reason) or not exited_on_its_own(task) or is_on_unusable_node(view, task)


def _is_completed_job_task(service: Service, task: Task) -> bool:
    """Return whether a job's task has completed. Completed tasks are left unchanged."""
    return is_job(service.spec) and task.status.state is TaskState.COMPLETE
