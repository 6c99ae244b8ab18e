"""Replaces tasks that exited, or whose node is down, drained, or removed, according to their restart policy.

A replacement task first has the desired state READY, in which its node prepares it but doesn't start it. It starts when
the restart delay has passed and the old task has stopped. If the old task doesn't stop, the replacement starts after
one more minute. These times are derived from the stored tasks in the slot, so a new leader computes the same times.

A task on an unreachable node isn't replaced if that node has its volumes. No other node could run it, and the task may
still be running.

A drain is planned, so it interrupts as little as it can, in the order that ``drain_order.py`` gives. A running job gets time to finish. A running task of a
start-first service gets a second task in its slot, as in an update or a rebalancing move, and stops when that one runs.
If the node is activated in the meantime, the loops for those two cases finish the move.

The loop's work queue is keyed by task ID.

Differences from SwarmKit:

- A task whose node failed is replaced without the restart delay, which exists to slow down crash loops.
- A job's task on a failed node is replaced later than other tasks, so that its work isn't done twice.
- SwarmKit stops all tasks of a drained node immediately.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf
from operator import attrgetter

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import (
    is_pinning_setting_changed,
    is_tied_to_volume,
    is_waiting_for_pinned_node,
    starts_first,
)
from swarmbus.dispatcher.core.orchestrator.drain_order import DRAIN_WAIT_S, PLACEMENT_WAIT_S, DrainOrder
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    IndependentTaskWrites,
    Key,
    PlannerView,
    ReconcilePlan,
    SlotKey,
    can_node_keep_tasks,
    get_slot_key,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.dependencies import describe_unmet_dependencies
from swarmbus.dispatcher.core.tasks.lifecycle import (
    DRAINED_REASON,
    NewId,
    exited_on_its_own,
    find_predecessor,
    get_restart_policy,
    get_target_task_state,
    is_in_future,
    is_job_task,
    is_on_unusable_node,
    is_staged,
    may_have_started,
    may_restart,
    needs_no_stop,
    next_restart_attempt,
    restart_delay,
    with_desired_state,
)
from swarmbus.dispatcher.core.tasks.replacement import (
    build_replacement_task,
    is_canary,
    is_node_lost,
    list_slot_siblings,
    may_still_be_running,
    plan_task_replacement,
)
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_task_live, is_task_serving
from swarmbus.kit.model.networking.ingress import has_fixed_host_port
from swarmbus.kit.model.objects import Cluster, LocalVolume, Node, Service, Task
from swarmbus.kit.model.specs import Resources, is_job
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import get_task_node, get_task_spec

STOP_WAIT_S = 60.0
"""The maximum time that a replacement waits for its predecessor to stop, after the restart delay."""
JOBS_WAIT_S = 45.0
"""The extra time before a job's task on a down node is replaced.

If the node was only paused or partitioned, the task can still complete.
"""
_move_settings = attrgetter("spec.task.container.mounts", "spec.update.order")


class TaskRestartLoop:
    name = "restart"
    tables = frozenset({Table.TASK, Table.NODE, Table.LOCAL_VOLUME, Table.SERVICE, Table.CLUSTER})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id
        self._waiting: dict[tuple[ServiceId, SlotKey], dict[TaskId, None]] = {}
        """The tasks that wait to start. During a canary release, a slot can have one of each version."""
        self._moving: dict[tuple[ServiceId, SlotKey], dict[TaskId, None]] = {}
        """The tasks on drained nodes that are planned again when their slot changes."""
        self._drain_order = DrainOrder()
        self._switched_at: dict[TaskId, float] = {}
        """For each waiting task that was staged, when this leader stopped the old task, or 0 until the next pass."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = []
        for batch in iter_batches(view.tasks.values()):
            yield
            for task in batch:
                if task.desired_state is TaskState.READY:
                    self._waiting.setdefault(_service_and_slot_key(task), {})[task.id] = None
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
            return [*_tasks_affected_by_spec_change(view, event), *_list_tasks_left_by_canary(view, event)]
        if isinstance(obj, Cluster):
            unusable = (node.id for node in view.nodes.values() if not can_node_keep_tasks(node))
            waiting = (task for node in unusable for task in view.tasks_of_node(node).values() if is_task_active(task))
            return [task.id for task in waiting] if is_pinning_setting_changed(event.old, obj) else ()
        if isinstance(obj, Node) and (event.new is None or not can_node_keep_tasks(obj)):
            concerned = [task.id for task in view.tasks_of_node(obj.id).values() if is_task_active(task)]
            slot_keys = map(_service_and_slot_key, view.tasks_of_node(obj.id).values())
            return concerned + [*self._waiting.get(slot_key, ()) for slot_key in slot_keys]
        return ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        """Return the tasks that have terminated, or are waiting to start or to be replaced."""
        slot_key = _service_and_slot_key(task)
        if new is None or new.desired_state is not TaskState.READY:
            self._switched_at.pop(task.id, None)
        elif old is not None and is_staged(old):
            self._switched_at[task.id] = 0.0
        queued = self._drain_order.pop_affected_tasks(task)
        return *queued, *self._moving.pop(slot_key, ()), *self._track_waiting_task(slot_key, task, new)

    def _track_waiting_task(self, slot_key: tuple[ServiceId, SlotKey], task: Task, new: Task | None) -> Iterable[Key]:
        if new is not None and task.desired_state is TaskState.READY:
            self._waiting.setdefault(slot_key, {})[task.id] = None
            return (task.id,)
        waiting = self._waiting.get(slot_key, {})
        waiting.pop(task.id, None)
        if not waiting:
            self._waiting.pop(slot_key, None)
        keys = tuple(waiting) if new is None or task.status.state.terminal else ()
        if new is None or not is_task_active(task):
            return keys
        return (task.id, *keys) if task.status.state.terminal else keys

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep | IndependentTaskWrites] = []
        wakes: dict[Key, float] = {}
        self._drain_order.start_pass()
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
                    if release_at < inf:
                        wakes |= {key: release_at}
                    continue
                if not task.status.state.terminal:
                    steps.append(
                        AtomicWriteStep(key=key, puts=(with_desired_state(task, get_target_task_state(service)),))
                    )
                    continue
            if lost and now < (until := self._get_move_time(view, service, task, now)):
                if until < inf:
                    wakes |= {key: until}
                continue
            if lost and _can_start_replacement_first(view, service, task, now):
                self._moving.setdefault(_service_and_slot_key(task), {})[task.id] = None
                move = self._plan_move(view, service, task, now)
                steps += move.steps
                wakes |= move.wakes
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

    def _get_move_time(self, view: PlannerView, service: Service, task: Task, now: float) -> float:
        """Return when a task must leave its unusable node."""
        return job_reschedule_time(view, task, now) or self._drain_order.request_turn(view, service, task, now)

    def _plan_move(self, view: PlannerView, service: Service, task: Task, now: float) -> ReconcilePlan:
        """Start a replacement for a task on a drained node, or stop the task if it no longer has to wait for one."""
        siblings = list_slot_siblings(view, task)
        position = [each.id for each in siblings].index(task.id)
        # Of two tasks on drained nodes, only the older one gives way. Otherwise, each would stop for the other.
        others = [each for each in siblings[:position] if not is_on_unusable_node(view, each)]
        others += (
            each for each in siblings[position + 1 :] if each.node_id is None or not is_node_lost(view, each.node_id)
        )
        # An update's task that still waits for a dependency may never start, so it doesn't count as a replacement.
        live = [
            each
            for each in others
            if _is_running_or_due_to_run(each) and not is_staged(each)
            if each.status.state is not TaskState.NEW or not _waits_for_dependency(view, service, each)
        ]
        if not live:
            fresh, last = build_replacement_task(view, service, task, self._new_id, now), siblings[-1]
            if exited_on_its_own(last):  # The previous replacement failed, so the restart delay applies.
                attempt = next_restart_attempt(get_restart_policy(view, last), last)
                fresh = replace(fresh, desired_state=TaskState.READY, attempt=attempt)
            return ReconcilePlan(steps=(AtomicWriteStep(key=task.id, puts=(fresh,)),))
        if not any(each.status.state is TaskState.RUNNING for each in live):
            if any(each.status.state >= TaskState.ASSIGNED for each in live):
                return ReconcilePlan()
            since, status = live[-1].meta.created_at or now, live[-1].status
            until = since + (PLACEMENT_WAIT_S if status.state is TaskState.PENDING and status.error else DRAIN_WAIT_S)
            if now < until and not is_in_future(since, now):
                return ReconcilePlan(wakes={task.id: until})
        stopped = with_desired_state(task, TaskState.SHUTDOWN, DRAINED_REASON)
        return ReconcilePlan(steps=(AtomicWriteStep(key=task.id, puts=(stopped,)),))

    def _earliest_start_time(self, view: PlannerView, task: Task, now: float) -> float:
        """Return when a waiting task can start. The time is in the past if nothing delays it."""
        since = task.meta.created_at or now
        if self._switched_at.get(task.id) == 0:
            self._switched_at[task.id] = now
        if is_in_future(since, now):
            return 0.0
        before = [other for other in list_slot_siblings(view, task) if other.id != task.id]
        if any(_shares_claims(view, task, other) for other in before):
            return inf
        last, delay_s = find_predecessor(list_slot_siblings(view, task), task), 0.0
        if last is not None and last.spec_version == task.spec_version and not _was_evicted(view, last):
            # An update has already waited before it staged another task after a rejected one.
            is_update_retry = last.status.state is TaskState.REJECTED and not task.attempt
            delay_s = 0.0 if is_update_retry else restart_delay(get_restart_policy(view, last), last)
        # Extend the delay only if an earlier task in the slot is being stopped. An earlier task that is still active
        # belongs to an overlapping run of a job, and doesn't need to exit first.
        stops = [other for other in before if may_still_be_running(view, other) and not is_task_active(other)]
        if any(other.spec_version != task.spec_version for other in stops):
            # A staged task was created long before the switch. Until that write is stored, its metadata lacks the time.
            stored_at = 0.0 if is_in_future(task.meta.updated_at, now) else task.meta.updated_at
            since = max(since, stored_at, self._switched_at.get(task.id, 0.0))
        return since + delay_s + (STOP_WAIT_S if stops else 0.0)


def _shares_claims(view: PlannerView, task: Task, other: Task) -> bool:
    """Return whether a task may have been staged on the host port, volume, or reservation of a stopping task."""
    if is_task_active(other) or needs_no_stop(other):
        return False
    template = get_task_spec(view, task)
    if template is None or task.node_id != other.node_id or task.status.state < TaskState.ASSIGNED:
        return False
    has_port = has_fixed_host_port(template.endpoint)
    has_reservation = template.task.resources.reservations != Resources()
    return has_port or bool(task.volumes) or (has_reservation and task.spec_version != other.spec_version)


def _waits_for_dependency(view: PlannerView, service: Service, task: Task) -> bool:
    is_new = task.spec_version == service.spec_version and is_being_updated(service)
    return is_new and bool(describe_unmet_dependencies(view, service))


def _is_running_or_due_to_run(task: Task) -> bool:
    """Return whether a task occupies its slot. A task that is rejected early does so until its restart delay ends."""
    return task.desired_state is TaskState.READY or (is_task_live(task))


def _can_start_replacement_first(view: PlannerView, service: Service, task: Task, now: float) -> bool:
    """Return whether a task that must leave its node can keep running until its replacement runs."""
    template = get_task_spec(view, task)
    return (
        starts_first(service.spec, service.spec.update)
        and bool(task.slot)
        and is_task_serving(task)
        and not is_node_lost(view, task.node_id)
        and not any(is_tied_to_volume(view, service, task.slot, each) for each in (service.spec, template) if each)
        and may_restart(view, task, (), now)
    )


def job_reschedule_time(view: PlannerView, task: Task, now: float) -> float:
    """Return the time at which a job's unfinished task on a down or drained node is replaced, or 0 for other tasks.

    The start of a drain isn't stored, so its wait counts from the node's last change.
    """
    node = get_task_node(view, task)
    if node is None or task.desired_state is not TaskState.COMPLETE or task.status.state.terminal:
        return 0.0
    is_down, is_drained = node.status.state is NodeState.DOWN, node.spec.availability is Availability.DRAIN
    if is_down is is_drained or not is_job_task(view, task) or (is_drained and not may_have_started(task)):
        return 0.0
    since, wait_s = (node.status.since, JOBS_WAIT_S) if is_down else (node.meta.updated_at, DRAIN_WAIT_S)
    return 0.0 if is_in_future(since, now) else since + wait_s


def _tasks_affected_by_spec_change(view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
    """Return a service's tasks on unusable nodes if its mounts or update order changed, which decide how they move."""
    old, new = event.old, event.new
    if not isinstance(old, Service) or not isinstance(new, Service) or _move_settings(old) == _move_settings(new):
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


def _service_and_slot_key(task: Task) -> tuple[ServiceId, SlotKey]:
    return task.service_id, get_slot_key(task)


def _was_evicted(view: PlannerView, task: Task) -> bool:
    """Return whether a task was stopped or lost its node instead of exiting. Its replacement has no restart delay."""
    return bool(task.reason) or not exited_on_its_own(task) or is_on_unusable_node(view, task)


def _is_completed_job_task(service: Service, task: Task) -> bool:
    """Return whether a job's task has completed. Completed tasks are left unchanged."""
    return is_job(service.spec) and task.status.state is TaskState.COMPLETE
