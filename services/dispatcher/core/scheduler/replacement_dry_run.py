"""Checks whether a replacement task could be scheduled after the old task stops and frees its resources.

The update loop checks this before it creates a task, and assigns staged tasks in the same way.

The check simulates the change in the scheduler's node index: it releases the old task's resources, places the new task,
and reverts both afterward.

Tasks that are already pending take precedence over the new task. While the scheduler has other tasks to place, the
result is unknown. Capacity that was just freed is reserved for the tasks that are waiting for it.

Invariant: ``undo`` restores the node index to its original state.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.dispatcher.core.local_volumes.bind_directories import list_task_directories
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, SlotKey
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits, indexes_to_bitset
from swarmbus.dispatcher.core.scheduler.node_index.rejection_reasons import (
    count_rejections,
    format_unschedulable_message,
)
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement, Reservation
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.dispatcher.core.scheduler.pending_tasks import group_key
from swarmbus.dispatcher.core.scheduler.preemption import find_evictions, remaining_eviction_budget
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.scheduler.scheduling_pass import (
    ASSIGNED,
    build_assigned_status,
    build_assigned_task,
    place_near_directories,
)
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.workloads.manager_tasks import is_manager_task

TRIES_MAX = 256
"""The maximum number of trial replacements per pass. The remaining tasks are tried in the next pass."""


class TaskReplacementDryRun:
    """Simulates replacing a service's tasks in the node index. Call ``undo`` before anything else reads the index."""

    def __init__(
        self, scheduler: SchedulerState, view: PlannerView, service: Service, now: float, *, is_first: bool
    ) -> None:
        """Set ``is_first`` to False if an earlier trial for another service relies on capacity that isn't reserved yet."""
        self._scheduler = scheduler
        self._view = view
        self._now = now
        self._bypasses_scheduler = is_manager_task(service.spec.task)
        self._group = scheduler.get_task_group(view, (service.id, service.spec_version))
        self._improved = scheduler.fleet.improved
        self._available_rows = ~self._improved if scheduler.queue.has_blocked_groups else ALL
        self._removed: list[tuple[TaskId, NodeId, Reservation]] = []
        self._added: list[TaskId] = []
        self._tries = 0
        self._is_first = is_first
        self.has_claims = False
        """Whether a trial succeeded by relying on capacity that is free or will be freed."""
        self._is_full = False
        """Whether the last trial found no node, so that a new task can fit only by using capacity that an old task
        frees.
        """
        self.rejection_reason = ""
        """The reason that the first unplaceable new task fits on no node."""

    @property
    def is_conclusive(self) -> bool:
        """Whether a result of False from ``can_replace`` is conclusive.

        It isn't conclusive while other tasks must be placed first, or after ``TRIES_MAX`` trials.
        """
        others = self._scheduler.queue.has_ready_groups or self._scheduler.waiting.has_ready_preassigned
        return self._is_first and self._tries < TRIES_MAX and not others

    def can_replace(self, slot: SlotKey, old: Sequence[Task]) -> bool:
        """Return whether a slot's new task fits after the old ones stop. If so, later trials include that placement."""
        if self._bypasses_scheduler:
            return True
        return not old or self._has_same_requirements(old) or self.can_schedule(slot, old)

    def can_schedule(self, slot: SlotKey, old: Sequence[Task]) -> bool:
        """Return whether the scheduler is known to find a node after the old tasks stop, by preemption if needed."""
        fits_after_release = self.is_conclusive and self._fits_after_release(slot, old)
        self.has_claims = self.has_claims or fits_after_release
        return fits_after_release

    def has_needs(self, task: Task) -> bool:
        """Return whether a task competes with others for resources, host ports, volumes, or a limit per node."""
        group = self._scheduler.get_task_group(self._view, group_key(task))
        return group is not None and bool(group.needs or group.host_ports or group.volumes or group.max_replicas)

    def assign_alongside(self, task: Task, holders: Sequence[Task]) -> Task | None:
        """Return a pending task assigned to a node as if ``holders`` had stopped, or None if it doesn't fit.

        The holders keep their reservations in later trials, so no other slot relies on them. Call this before
        ``can_replace``.
        """
        scheduler = self._scheduler
        group = scheduler.get_task_group(self._view, group_key(task))
        assert group is not None, "a template is retained while a task refers to it"
        held = [
            (each.id, scheduler.fleet.node_ids[entry.row], entry)
            for each in holders
            if (entry := scheduler.reservations.entries.get(each.id)) is not None
        ]
        has_claims = self.has_needs(task)
        placement = self._find_placement(task, group, held) if self.is_conclusive or not has_claims else None
        if placement is None:
            for _, node, entry in held:
                is_allowed = task.node_id in {None, node} and scheduler.fleet.ready >> entry.row & 1
                if is_allowed and entry.group.signature == group.signature:
                    placement = Placement(node, entry.assigned, entry.volumes)
        if placement is None:
            return None
        is_same_node = any(node == placement.node for _, node, _ in held)
        scheduler.reservations.reserve_for_task(task.id, group, placement, counted=not is_same_node)
        self._added.append(task.id)
        self.has_claims = self.has_claims or has_claims
        return build_assigned_task(task, placement, build_assigned_status(self._now, ASSIGNED))

    def _find_placement(
        self, task: Task, group: SchedulingGroup, held: Sequence[tuple[TaskId, NodeId, Reservation]]
    ) -> Placement | None:
        own_rows = indexes_to_bitset(entry.row for _, _, entry in held)
        free_rows = self._available_rows & ~self._scheduler.evictions.nodes_held_for_higher_priority(group.priority)
        # Another node must not attach a cluster volume while the holder uses it, unless the volume can be shared.
        shares_volumes = bool(group.volumes) and any(entry.volumes for _, _, entry in held)
        for holder, _, _ in held:
            self._scheduler.reservations.release(holder)
        placement = self._try_placement(task, group, own_rows if shares_volumes else own_rows | free_rows)
        self._restore_reservations(held)
        return self._try_placement(task, group, free_rows) if placement is None and shares_volumes else placement

    def _try_placement(self, task: Task, group: SchedulingGroup, within: Bits) -> Placement | None:
        scheduler, reservations = self._scheduler, self._scheduler.reservations
        if task.node_id is not None:
            row = scheduler.fleet.row_of.get(task.node_id)
            pairs = ((task.id, task.node_id),) if row is not None and within >> row & 1 else ()
            placed = [placement for _, placement in reservations.reserve_preassigned_nodes(group, pairs)]
        elif list_task_directories(self._view, task):
            placed = list(place_near_directories(scheduler, self._view, (task,), self._now, within))
        else:
            placed = list(reservations.place_tasks(group, (task.id,), self._now, within))
        reservations.release(task.id)
        return next(iter(placed), None)

    def _has_same_requirements(self, old: Sequence[Task]) -> bool:
        """Return whether the new task has the same requirements as an old one, so that it can use the same node."""
        entries = [self._scheduler.reservations.entries.get(task.id) for task in old]
        return any(
            entry is not None
            and self._group is not None
            and entry.group.signature == self._group.signature
            and bool(self._scheduler.fleet.ready >> entry.row & 1)
            for entry in entries
        )

    def _fits_after_release(self, slot: SlotKey, old: Sequence[Task]) -> bool:
        group = self._group
        if group is None:
            return True
        entries = [
            (task.id, entry) for task in old if (entry := self._scheduler.reservations.entries.get(task.id)) is not None
        ]
        if self._is_full and not any(self._may_fit_after(entry) for _, entry in entries):
            return False
        self._tries += 1
        removed = [(task, self._scheduler.fleet.node_ids[entry.row], entry) for task, entry in entries]
        for task, _ in entries:
            self._scheduler.reservations.release(task)
        trial = TaskId(f"trial {self._tries}")
        if isinstance(slot, str):
            is_placed = (
                next(self._scheduler.reservations.reserve_preassigned_nodes(group, ((trial, slot),)))[1] is not None
            )
        else:
            is_placed = bool(self._scheduler.reservations.place_tasks(group, (trial,), self._now, self._available_rows))
            self._is_full = not is_placed
        if is_placed:
            self._added.append(trial)
            self._removed += removed
            return True
        budget = 0 if isinstance(slot, str) else remaining_eviction_budget(self._scheduler, self._view)
        evictions = (
            run_to_completion(find_evictions(self._scheduler, self._view, group, 1, budget)) if budget > 0 else ()
        )
        if not evictions:
            self.rejection_reason = self.rejection_reason or self._describe_why_unschedulable(slot)
        self._restore_reservations(removed)
        return bool(evictions)

    def _may_fit_after(self, entry: Reservation) -> bool:
        """Return whether a node might have capacity for a new task after an old one stops."""
        assert self._group is not None
        dimension, old = self._scheduler.fleet.get_free_resource_index, entry.group
        return all(
            dimension(need.resource).free[entry.row] + old.required_amount(need.resource) >= need.amount
            for need in self._group.needs
        )

    def _describe_why_unschedulable(self, slot: SlotKey) -> str:
        fleet = self._scheduler.fleet
        assert self._group is not None
        row = fleet.row_of.get(slot) if isinstance(slot, str) else None
        return format_unschedulable_message(
            count_rejections(fleet, self._group, ALL if row is None else 1 << row), self._group
        )

    def undo(self) -> None:
        for task in self._added:
            self._scheduler.reservations.release(task)
        self._restore_reservations(self._removed)
        self._added, self._removed = [], []
        # Restore the flag that makes the scheduler retry pending tasks. The trial placements may have set it, but they
        # freed no real capacity.
        self._scheduler.fleet.improved = self._improved

    def _restore_reservations(self, removed: Sequence[tuple[TaskId, NodeId, Reservation]]) -> None:
        for task, node, entry in removed:
            placement = Placement(node, entry.assigned, entry.volumes)
            self._scheduler.reservations.reserve_for_task(task, entry.group, placement, counted=entry.counted)
