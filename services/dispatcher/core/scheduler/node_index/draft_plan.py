"""Holds the tentative node assignments while the scheduler places the tasks of one service and spec version (a group).

The spread, preference, and binpack strategies use it to reserve capacity on nodes, which are identified by row number.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits
from swarmbus.dispatcher.core.scheduler.node_index.buckets import NodeLoadBuckets
from swarmbus.dispatcher.core.scheduler.node_index.free_resources import FreeResourceIndex
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.kit.model.states import PlacementStrategy


class PlacementDraft:
    """The placements chosen so far for one group of tasks. Each is applied to the node index immediately."""

    __slots__ = ("_needs", "fleet", "group", "levels", "penalties", "taken")

    def __init__(self, fleet: NodeIndex, group: SchedulingGroup, penalties: dict[int, int]) -> None:
        self.fleet = fleet
        self.group = group
        self.penalties = penalties
        """The number of recent task failures on each node that is failing, by row. These nodes are chosen last."""
        self.taken: dict[int, int] = {}
        """The number of tasks placed so far on each node, by row."""
        self.levels: NodeLoadBuckets = (
            fleet.get_nodes_by_load() if group.strategy is PlacementStrategy.LOAD else fleet.totals
        )
        """The task counts or load levels that break ties between nodes with the same number of the service's tasks."""
        self._needs: list[tuple[FreeResourceIndex, int, int]] = [
            (fleet.get_free_resource_index(need.resource), need.amount, need.size) for need in group.needs
        ]

    @property
    def at_most_once(self) -> bool:
        """Whether each node can run at most one task of the group, because the tasks use host ports."""
        return bool(self.group.host_ports)

    def nodes_that_may_fit(self, rows: Bits) -> Bits:
        """Return the nodes that may fit a task, judging by the size class of their free resources.

        The result includes every node that has capacity, and possibly some that don't.
        """
        for dimension, _, size in self._needs:
            rows &= dimension.nodes_with_min_size_class(size)
        return rows

    def nodes_that_certainly_fit(self, rows: Bits) -> Bits:
        """Return the nodes that certainly fit a task, judging by the size class of their free resources."""
        for dimension, _, size in self._needs:
            rows &= dimension.nodes_with_min_size_class(size + 1)
        return rows

    def has_capacity(self, row: int) -> bool:
        """Return whether a row has capacity for another task, using exact amounts."""
        return all(dimension.free[row] >= amount for dimension, amount, _ in self._needs)

    def count_tasks_that_fit(self, row: int, wanted: int) -> int:
        """Return the number of additional tasks that fit on a row, up to ``wanted``."""
        for dimension, amount, _ in self._needs:
            wanted = min(wanted, dimension.free[row] // amount)
        if self.at_most_once:
            wanted = min(wanted, 1 - self.taken.get(row, 0))
        if wanted > 0 and self.group.max_replicas:
            wanted = min(wanted, self.group.max_replicas - self.count_service_tasks_on_node(row))
        return max(wanted, 0)

    def count_tasks_that_fit_per_node(self, rows: list[int], wanted: list[int]) -> list[int]:
        """Return ``count_tasks_that_fit`` for many nodes.

        This draft must not have placed tasks on these nodes yet, and the group must allow several tasks per node.
        """
        for dimension, amount, _ in self._needs:
            free = dimension.free
            wanted = [
                count if free[row] >= count * amount else free[row] // amount
                for row, count in zip(rows, wanted, strict=True)
            ]
        if self.group.max_replicas:
            limit = self.group.max_replicas
            wanted = [
                min(count, limit - self.count_service_tasks_on_node(row))
                for row, count in zip(rows, wanted, strict=True)
            ]
        return [max(count, 0) for count in wanted]

    def count_service_tasks_on_node(self, row: int) -> int:
        account = self.fleet.accounts.get(self.group.service)
        return 0 if account is None else account.tasks.get(row, 0)

    def place_on_node(self, row: int, tasks: int = 1) -> None:
        self.fleet.reserve_task_resources(self.group, row, tasks)
        self.fleet.increment_task_count(self.group, row, tasks)
        self.taken[row] = self.taken.get(row, 0) + tasks

    def place_one_each(self, rows: list[int], bits: Bits, level: int, before: int) -> None:
        """Place one task on each node in ``rows``.

        The nodes must all be at the tiebreaker level ``level``, and each must have ``before`` tasks of the service.
        """
        total = level if self.levels is self.fleet.totals else None
        self.fleet.place_one_each(self.group, rows, bits, total, before)
        taken = self.taken
        if taken:
            for row in rows:
                taken[row] = taken.get(row, 0) + 1
        else:
            taken.update(dict.fromkeys(rows, 1))

    def place_on_nodes(self, rows: list[int], tasks: list[int]) -> None:
        self.fleet.place_tasks_on_nodes(self.group, rows, tasks)
        for row, count in zip(rows, tasks, strict=True):
            self.taken[row] = self.taken.get(row, 0) + count
