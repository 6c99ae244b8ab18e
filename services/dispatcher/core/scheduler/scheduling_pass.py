"""One run of the scheduler over the pending tasks, called a pass, and the limits on the work in a pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import list_reserved_nodes, max_concurrent_tasks
from swarmbus.dispatcher.core.local_volumes.bind_directories import DIRECTORIES, list_task_directories
from swarmbus.dispatcher.core.local_volumes.placement import is_backup_on_paused_node
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    IndependentTaskWrites,
    Key,
    PlannerView,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits
from swarmbus.dispatcher.core.scheduler.node_index.queue import GroupClass, compute_equivalence_key, is_scarce
from swarmbus.dispatcher.core.scheduler.node_index.rejection_reasons import (
    NO_SUITABLE_NODE,
    count_rejections,
    format_unschedulable_message,
)
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement
from swarmbus.dispatcher.core.scheduler.node_index.task_group import GroupKey, SchedulingGroup
from swarmbus.dispatcher.core.scheduler.pending_tasks import group_key
from swarmbus.dispatcher.core.scheduler.preemption import find_evictions, remaining_eviction_budget
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.scheduler.site_avoidance import AVOIDS_SITES, list_avoided_nodes
from swarmbus.dispatcher.core.tasks.lifecycle import IDLE_REASON, PENDING
from swarmbus.dispatcher.core.tasks.lifecycle import with_desired_state as wanted_state
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active, is_task_serving
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.specs import is_global
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.storage.app_directories import get_app_directory

ASSIGNED = "scheduler assigned task to node"
CONFIRMED = "scheduler confirmed task can run on preassigned node"
ALL = "*"
"""The work queue key that schedules all task groups that are ready to be tried."""
EXPLAIN = "?"
"""The work queue key that refreshes the status messages that explain why tasks are pending."""
WORK_MAX = 1984
"""The maximum work per pass, in units of about two microseconds.

The work is limited because a pass's assignments are written only after it finishes.
"""
PLACEMENT_BATCH_SIZE = 496
"""The number of tasks to place between yields."""
GROUP_WORK = 8
"""The work units that it costs to find the first placement for a group of tasks. Each further task costs one unit."""
ROWS_PER_WORK_UNIT = 100
"""Placing a group's tasks on many nodes costs one extra work unit for every this many nodes in the cluster."""
TASKS_PER_TURN = 10
"""The number of tasks that each group places per turn when groups take turns because resources are scarce."""


class SchedulingPass:
    """One scheduler pass, with its decisions so far and the number of work units that it has left."""

    def __init__(self, scheduler: SchedulerState, view: PlannerView, now: float) -> None:
        self._scheduler = scheduler
        self._view = view
        self.now = now
        self._assigned = build_assigned_status(now, ASSIGNED)
        """The status of every task that this pass assigns. Sharing one object lets their writes be packed together."""
        self._confirmed = build_assigned_status(now, CONFIRMED)
        self._left = WORK_MAX
        self._pending_reasons: dict[GroupClass, str] = {}
        """For each set of requirements, the reason that tasks with those requirements couldn't be placed.

        A pass frees no resources, so the reason stays valid for the rest of the pass.
        """
        self._unplaced: dict[GroupKey, Iterator[TaskId]] = {}
        self._incomplete_groups: list[SchedulingGroup] = []
        """The groups that still have unplaced tasks."""
        self.steps: list[AtomicWriteStep | IndependentTaskWrites] = []
        self.wakes: dict[Key, float] = {}

    # -- preassigned tasks

    def schedule_preassigned_tasks(self) -> Slices[None]:
        """Try to schedule tasks on their preassigned nodes."""
        by_group: dict[GroupKey, list[tuple[TaskId, NodeId]]] = {}
        for task_id, node in self._scheduler.waiting.pop_ready_preassigned(WORK_MAX):
            task = self._view.tasks.get(task_id)
            if task is not None:
                by_group.setdefault(group_key(task), []).append((task_id, node))
                self._left -= 1
        for key, pairs in by_group.items():
            group = self._scheduler.get_task_group(self._view, key)
            if group is not None:
                yield from self._schedule_preassigned_group(group, pairs)

    def _schedule_preassigned_group(self, group: SchedulingGroup, pairs: list[tuple[TaskId, NodeId]]) -> Slices[None]:
        paused = _to_bits(
            self._scheduler,
            (node for task, node in pairs if is_backup_on_paused_node(self._view, self._view.tasks[task])),
        )
        for task_id, placement in self._scheduler.reservations.reserve_preassigned_nodes(group, pairs, paused):
            yield
            task = self._view.tasks[task_id]
            if placement is not None:
                self.steps.append(
                    AtomicWriteStep(key=task_id, puts=(build_assigned_task(task, placement, self._confirmed),))
                )
                continue
            assert task.node_id is not None
            row = self._scheduler.fleet.row_of.get(task.node_id)
            node_bit = 0 if row is None else 1 << row
            reason = (
                format_unschedulable_message(count_rejections(self._scheduler.fleet, group, node_bit), group)
                if node_bit
                else NO_SUITABLE_NODE
            )
            if task.status.error != reason:
                self.steps.append(AtomicWriteStep(key=task_id, puts=(_with_pending_reason(task, reason),)))

    # -- tasks that can run on any node

    def place_ready_groups(self) -> Slices[None]:
        """Place the ready groups by priority. If resources are scarce, groups of equal priority take turns."""
        for band in (
            yield from self._scheduler.queue.list_ready_by_priority(
                WORK_MAX // GROUP_WORK, self._scheduler.created_this_pass
            )
        ):
            turns = deque(band)
            is_scarce = len(band) > 1 and self._is_capacity_scarce(band)
            while turns:
                group = turns.popleft()
                if self._left <= 0 and group.key not in self._scheduler.created_this_pass:
                    continue
                yield
                has_more = yield from self._place_group(group, TASKS_PER_TURN if is_scarce else PLACEMENT_BATCH_SIZE)
                if has_more and is_scarce:
                    turns.append(group)
                elif has_more:
                    turns.appendleft(group)

    def _is_capacity_scarce(self, band: Sequence[SchedulingGroup]) -> bool:
        if any(self._scheduler.queue.is_blocked(group) for group in band):
            return True
        return is_scarce(self._scheduler.fleet, ((group, self._scheduler.waiting.count(group.key)) for group in band))

    def _place_group(self, group: SchedulingGroup, limit: int) -> Slices[bool]:
        """Place up to ``limit`` tasks of a group. Return True if it has more tasks that may fit."""
        cls = compute_equivalence_key(self._scheduler.fleet, group)
        ids = [] if cls in self._pending_reasons else self._take_unplaced_task_ids(group, limit)
        tasks = self._view.get_tasks(ids)
        within = ~self._scheduler.evictions.nodes_held_for_higher_priority(group.priority)
        if tasks:
            within &= ~_to_bits(self._scheduler, list_reserved_nodes(self._view, tasks[0]))
            within &= ~_to_bits(self._scheduler, list_avoided_nodes(self._view, *group.key))
        placements = self._place_tasks(group, tasks, within) if tasks else []
        self._left -= GROUP_WORK + len(placements)
        if len(placements) >= TASKS_PER_TURN:
            self._left -= self._scheduler.fleet.size // ROWS_PER_WORK_UNIT
        if placements:
            status, pairs = self._assigned, zip(tasks, placements, strict=False)
            if group.has_individual_assignments:
                puts = [build_assigned_task(task, placement, status) for task, placement in pairs]
            else:
                puts = [replace(task, status=status, node_id=placement.node) for task, placement in pairs]
            self.steps.append(
                IndependentTaskWrites(key=group.key, puts=puts, is_placing=not group.has_individual_assignments)
            )
        if len(placements) < len(tasks):
            self._pending_reasons[cls] = self._explain_pending(group)
        if cls in self._pending_reasons:
            self._scheduler.queue.mark_blocked(group)
            self._incomplete_groups.append(group)
            yield from self._record_pending_reason(group, self._pending_reasons[cls])
            return False
        if len(ids) < limit:
            self._scheduler.queue.remove(group.key)
            return False
        return True

    def _explain_pending(self, group: SchedulingGroup) -> str:
        more = [AVOIDS_SITES] if list_avoided_nodes(self._view, *group.key) else []
        return format_unschedulable_message(count_rejections(self._scheduler.fleet, group), group, *more)

    def _place_tasks(self, group: SchedulingGroup, tasks: Sequence[Task], within: Bits) -> Sequence[Placement]:
        """Place tasks in order. A service that wakes prefers its last node, which already has its image."""
        has_record = DIRECTORIES.find(self._view, group.name.lower()) is not None
        has_mounts = (has_record or len(tasks) == 1) and any(list_task_directories(self._view, task) for task in tasks)
        if has_mounts:
            return list(place_near_directories(self._scheduler, self._view, tasks, self.now, within))
        ids = [task.id for task in tasks]
        reservations, last_node = self._scheduler.reservations, _find_node_before_sleep(self._view, group.service)
        preferred = _to_bits(self._scheduler, [last_node] if last_node else ()) or self._locate_application(tasks[0])
        first = reservations.place_tasks(group, ids[:1], self.now, within & preferred) if preferred else ()
        if not first:
            return reservations.place_tasks(group, ids, self.now, within)
        return (*first, *(reservations.place_tasks(group, ids[1:], self.now, within) if len(ids) > 1 else ()))

    def _locate_application(self, task: Task) -> Bits:
        """Return the nodes that a service's only task shares with its application, so that first data needs no move."""
        view, service = self._view, self._view.services.get(task.service_id)
        if service is None or not (name := get_app_directory(service.spec.task)):
            return 0
        is_move = any(
            is_task_serving(x) and x.spec_version == task.spec_version
            for x in view.get_slot_tasks(service.id, task.slot)
        )
        if is_move or task.attempt > 2 or is_global(service.spec) or max_concurrent_tasks(service.spec) > 1:
            return 0
        siblings = (each.id for each in view.services.values() if get_app_directory(each.spec.task) == name)
        tasks = (*view.get_slot_tasks(each, 1) for each in siblings)
        entries = filter(None, (self._scheduler.reservations.entries.get(each.id) for each in tasks))
        return sum({1 << each.row for each in entries})

    def _take_unplaced_task_ids(self, group: SchedulingGroup, limit: int) -> list[TaskId]:
        """Return a group's next unplaced tasks. Each is returned once per pass."""
        unplaced = self._unplaced.get(group.key)
        if unplaced is None:
            unplaced = self._unplaced[group.key] = self._iter_unplaced_tasks(group)
        return list(islice(unplaced, limit))

    def _iter_unplaced_tasks(self, group: SchedulingGroup) -> Iterator[TaskId]:
        return self._scheduler.reservations.entries.iter_missing_keys(self._scheduler.waiting.of(group.key))

    # -- preemption

    def preempt(self) -> Slices[None]:
        """Preempt lower-priority tasks for groups with unplaced tasks, within the cluster's eviction limit."""
        for group in self._incomplete_groups:
            budget = remaining_eviction_budget(self._scheduler, self._view)
            if budget <= 0:
                return
            yield from self._preempt_for_group(group, budget)

    def _preempt_for_group(self, group: SchedulingGroup, budget: int) -> Slices[None]:
        in_progress = self._scheduler.evictions
        wanted = sum(1 for _ in self._iter_unplaced_tasks(group)) - in_progress.count_for_group(group)
        for eviction in (yield from find_evictions(self._scheduler, self._view, group, wanted, budget)):
            tasks = [self._view.tasks[tenant.task] for tenant in eviction.victims]
            in_progress.add(group, eviction.row, [task.id for task in tasks])
            reason = format_reason(Reason(code=ReasonCode.PREEMPTED, subject=group.name or group.service))
            self.steps += (
                AtomicWriteStep(key=group.key, puts=(wanted_state(task, TaskState.SHUTDOWN, reason),)) for task in tasks
            )

    # -- explanations for pending tasks

    def refresh_pending_reasons(self) -> Slices[None]:
        """Refresh the status messages that explain why tasks are pending, subject to a rate limit."""
        later = self._scheduler.explanations.try_start_refresh(self.now)
        if later is not None:
            self._schedule_reason_refresh(later)
            return
        for groups in self._scheduler.queue.iter_blocked_groups():
            reason = self._explain_pending(groups[0])
            for group in groups:
                yield from self._record_pending_reason(group, reason)

    def _record_pending_reason(self, group: SchedulingGroup, reason: str) -> Slices[None]:
        """Record in a group's pending tasks why they are pending. If a reason was set recently, replace it later."""
        explanations, key = self._scheduler.explanations, group.key
        is_early, has_changed = self.now < explanations.next_update_time(key), False
        unplaced = self._iter_unplaced_tasks(group)
        while ids := list(islice(unplaced, PLACEMENT_BATCH_SIZE)):
            yield
            changed = [task for task in self._view.get_tasks(ids) if task.status.error != reason]
            has_changed = has_changed or bool(changed)
            for task in changed:
                if not (is_early and task.status.error):
                    self.steps.append(AtomicWriteStep(key=key, puts=(_with_pending_reason(task, reason),)))
        if has_changed and is_early:
            self._schedule_reason_refresh(explanations.next_update_time(key))
        elif has_changed:
            explanations.record_update(key, self.now)

    def _schedule_reason_refresh(self, at: float) -> None:
        self.wakes[EXPLAIN] = min(at, self.wakes.get(EXPLAIN, at))


def place_near_directories(
    scheduler: SchedulerState, view: PlannerView, tasks: Sequence[Task], now: float, within: Bits
) -> Iterator[Placement]:
    """Place a service's tasks on the nodes that last had their bind mounts, or else on the next ones.

    When every suitable node has rejected a slot's task, the search starts again.
    """
    place = scheduler.reservations.place_tasks
    for task in tasks:
        group = scheduler.get_task_group(view, group_key(task))
        assert group is not None, "a template is retained while a task refers to it"
        last = _to_bits(scheduler, (each.use.node_id for each in list_task_directories(view, task)))
        tried = scheduler.tried_nodes.get(group.key, {}).get(task.slot, set())
        untried = ~_to_bits(scheduler, tried)
        for rows in (last & untried, untried, last, ~untried):
            if rows and (placed := place(group, (task.id,), now, within & rows)):
                break
        else:
            return
        if placed[0].node in tried:
            tried.clear()
        yield placed[0]


def _to_bits(scheduler: SchedulerState, nodes: Iterable[NodeId]) -> Bits:
    row_of = scheduler.fleet.row_of
    return sum(1 << row_of[node] for node in set(nodes) if node in row_of)


def _find_node_before_sleep(view: PlannerView, service_id: ServiceId) -> NodeId | None:
    """Return the node of a service's last task, if the service is waking and none of its new tasks has a node yet."""
    service = view.services.get(service_id)
    if service is None or service.spec.autoscale is None:
        return None
    last: Task | None = None
    for slot in view.get_tasks_by_slot(service_id).values():
        for task in slot.values():
            if task.node_id is None:
                continue
            if is_task_active(task):
                return None
            if last is None or task.meta.created_at > last.meta.created_at:
                last = task
    return last.node_id if last is not None and last.reason == IDLE_REASON else None


def build_assigned_status(now: float, message: str) -> TaskStatus:
    """Return the status for newly assigned tasks, which have no earlier observed state."""
    return TaskStatus(state=TaskState.ASSIGNED, timestamp=now, message=message, applied_at=now)


def build_assigned_task(task: Task, placement: Placement, status: TaskStatus) -> Task:
    if placement.volumes:
        task = replace(task, volumes=placement.volumes)
    return replace(task, status=status, node_id=placement.node, generic=placement.generic)


def _with_pending_reason(task: Task, reason: str) -> Task:
    # Thousands of tasks can be pending, and a write with a typed reason can't be packed.
    return replace(task, status=replace(task.status, message=PENDING, error=reason, reason=None))
