"""Tracks the resources that each task reserves on its node.

The scheduler reports each task's stored state through ``reserve_for_task`` and ``release``, which are idempotent. It calls
``place_tasks`` to choose nodes for new tasks.

Invariants:

- The resource and task counts in the node index match these reservations exactly.
- Named resources, such as GPUs, stay with the task that they were assigned to.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, repeat

import msgspec

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.filters import (
    can_node_accept_task,
    filter_ready_nodes,
    find_candidate_nodes,
    find_eligible_nodes,
)
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.planner import plan_placement
from swarmbus.dispatcher.core.scheduler.node_index.sharded_table import ShardedTable
from swarmbus.dispatcher.core.scheduler.node_index.task_group import GENERIC, SchedulingGroup
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.specs import GenericResource
from swarmbus.kit.model.storage.volumes import VolumeUse

AssignedResources = tuple[GenericResource, ...]


class Placement(msgspec.Struct, frozen=True, gc=False):
    """A task's node, and its assigned generic resources and cluster volumes."""

    node: NodeId
    generic: AssignedResources = ()
    volumes: tuple[VolumeUse, ...] = ()


class Reservation(msgspec.Struct, frozen=True, gc=False):
    """The resources that one task reserves."""

    group: SchedulingGroup
    row: int
    assigned: AssignedResources = ()
    counted: bool = True
    volumes: tuple[VolumeUse, ...] = ()


class ResourceReservations:
    """The reservations of all tasks."""

    def __init__(self, fleet: NodeIndex) -> None:
        self.fleet = fleet
        self.entries: ShardedTable[TaskId, Reservation] = ShardedTable()
        self._shared_entries: tuple[SchedulingGroup | None, dict[int, Reservation]] = (None, {})
        """A cache of ``Reservation`` objects by row, for the most recently used group.

        Tasks that have no generic resources or volumes of their own share these objects.
        """

    def reserve_for_task(self, task: TaskId, group: SchedulingGroup, placement: Placement, *, counted: bool) -> None:
        """Reserve a task's resources. A stopping task keeps them until it exits, but isn't counted as active."""
        entry = self.entries.get(task)
        if entry is not None and entry.group is group and self._matches_placement(entry, placement):
            if entry.counted != counted:
                self.fleet.increment_task_count(group, entry.row, 1 if counted else -1)
                self.entries.put(task, Reservation(group, entry.row, entry.assigned, counted, entry.volumes))
            return
        if entry is not None:
            self.release(task)
        row = self.fleet.get_or_assign_position(placement.node)
        self.fleet.reserve_task_resources(group, row)
        if counted:
            self.fleet.increment_task_count(group, row)
        for resource in placement.generic:
            self.fleet.get_generic_resource_pool(row, resource.kind).restore_or_release(resource)
            self.fleet.sync_generic_resource(row, resource.kind)
        if placement.volumes:
            self.fleet.storage.record_volume_use(placement.volumes, group.volumes, row)
        self.entries.put(task, Reservation(group, row, placement.generic, counted, placement.volumes))

    def reserve_for_tasks(self, group: SchedulingGroup, tasks: Mapping[NodeId, Sequence[TaskId]]) -> None:
        """Reserve resources for many tasks of a group, given by node.

        The tasks must have no generic resources or volumes assigned, and no reservations yet.
        """
        rows = [self.fleet.get_or_assign_position(node) for node in tasks]
        self.fleet.place_tasks_on_nodes(group, rows, [len(ids) for ids in tasks.values()])
        for entry, ids in zip(self._get_shared_reservations(group, rows), tasks.values(), strict=True):
            self.entries.put_all(zip(ids, repeat(entry)))

    def release(self, task: TaskId) -> bool:
        """Release a task's reservation. Return False if it has none."""
        entry = self.entries.pop(task)
        if entry is None:
            return False
        if entry.counted:
            self.fleet.decrement_task_count(entry.group, entry.row)
        self.fleet.release_task_resources(entry.group, entry.row)
        for resource in entry.assigned:
            self.fleet.get_generic_resource_pool(entry.row, resource.kind).restore_or_release(resource, -1)
            self.fleet.sync_generic_resource(entry.row, resource.kind)
        if entry.volumes:
            improved_rows = self.fleet.storage.record_volume_use(entry.volumes, entry.group.volumes, entry.row, -1)
            self.fleet.improved |= improved_rows & self.fleet.known
        return True

    def place_tasks(
        self, group: SchedulingGroup, tasks: Sequence[TaskId], now: float, within: Bits = ALL
    ) -> Sequence[Placement]:
        """Choose and record placements for tasks. The result is shorter than ``tasks`` if they don't all fit."""
        if group.volumes and len(tasks) > 1 and self.fleet.storage.can_volumes_run_out(group.volumes):
            return list(self._place_individually(group, tasks, now, within))
        planned = plan_placement(self.fleet, group, len(tasks), now, within)
        rows, counts = list(planned.rows), planned.rows.values()
        if group.has_individual_assignments:
            return [
                self._record_reservation(task, group, row)
                for task, row in zip(tasks, _repeat_by_counts(rows, counts), strict=False)
            ]
        self.entries.put_all(
            zip(tasks, _repeat_by_counts(self._get_shared_reservations(group, rows), counts), strict=False)
        )
        node_ids = self.fleet.node_ids
        return _repeat_by_counts([Placement(node_ids[row]) for row in rows], counts)

    def _get_shared_reservations(self, group: SchedulingGroup, rows: Sequence[int]) -> list[Reservation]:
        """Return a shared ``Reservation`` for each node, for tasks that have no generic resources or volumes of their
        own.

        Sharing saves memory, because there can be a million tasks.
        """
        last, shared = self._shared_entries
        if last is not group:
            shared = {}
            self._shared_entries = (group, shared)
        return [shared.get(row) or shared.setdefault(row, Reservation(group, row)) for row in rows]

    def _place_individually(
        self, group: SchedulingGroup, tasks: Sequence[TaskId], now: float, within: Bits
    ) -> Iterator[Placement]:
        """Place tasks one at a time, because each may take a volume that the next one needs."""
        for task in tasks:
            placed = self.place_tasks(group, (task,), now, within)
            if not placed:
                return
            yield from placed

    def reserve_preassigned_nodes(
        self, group: SchedulingGroup, tasks: Iterable[tuple[TaskId, NodeId]], paused: Bits = 0
    ) -> Iterator[tuple[TaskId, Placement | None]]:
        """Reserve the preassigned node of each task. Yield the task with its placement, or None if it doesn't fit.

        The nodes in ``paused`` accept the tasks although they aren't active.
        """
        rows = find_candidate_nodes(self.fleet, group)
        if paused:
            rows |= paused & find_eligible_nodes(self.fleet, group, skip=(filter_ready_nodes,))
        for task, node in tasks:
            row = self.fleet.row_of.get(node)
            if row is None or not rows >> row & 1 or not can_node_accept_task(self.fleet, group, row):
                yield task, None
                continue
            self.fleet.reserve_task_resources(group, row)
            self.fleet.increment_task_count(group, row)
            yield task, self._record_reservation(task, group, row)

    def _record_reservation(self, task: TaskId, group: SchedulingGroup, row: int) -> Placement:
        """Record the reservation of a task that the node index already counts, and assign its generic resources and
        volumes.
        """
        assigned = tuple(self._assign_generic_resources(group, row))
        volumes = self.fleet.storage.assign_volumes(group.volumes, row) if group.volumes else ()
        assert volumes is not None, "the chosen row cannot provide the task's volumes"
        self.entries.put(task, Reservation(group, row, assigned, volumes=volumes))
        return Placement(self.fleet.node_ids[row], assigned, volumes)

    def _assign_generic_resources(self, group: SchedulingGroup, row: int) -> Iterator[GenericResource]:
        for need in group.needs:
            if need.resource.startswith(GENERIC):
                kind = need.resource.removeprefix(GENERIC)
                yield self.fleet.get_generic_resource_pool(row, kind).assign(kind, need.amount)

    def _matches_placement(self, entry: Reservation, placement: Placement) -> bool:
        assigned = (self.fleet.node_ids[entry.row], entry.assigned, entry.volumes)
        return assigned == (placement.node, placement.generic, placement.volumes)


def _repeat_by_counts[ItemT](items: Sequence[ItemT], counts: Collection[int]) -> Sequence[ItemT]:
    """Repeat each item by its count, which is at least 1."""
    if sum(counts) == len(items):
        return items
    return list(chain.from_iterable(map(repeat, items, counts, strict=False)))
