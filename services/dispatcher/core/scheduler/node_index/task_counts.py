"""Counts one service's tasks on each node, which is the first criterion for spreading them.

``nodes_by_task_count`` returns the sets of nodes that have one task, two tasks, and so on. These sets are maintained incrementally
for a service that runs on many nodes, and computed on demand for one that runs on a few.

``branches`` counts the tasks in each branch of the service's placement preference tree, such as each zone. It is
created by the first plan that uses placement preferences.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from msgspec import Struct, field

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, indexes_to_bitset
from swarmbus.kit.model.grouping import group_values

_CACHE_ROWS_MIN = 16
"""The minimum number of nodes that a service must run on for ``nodes_by_task_count`` to be maintained incrementally."""

Path = tuple[str, ...]
"""A node's values for the placement preference labels, in order. It identifies a branch of the preference tree."""


class PreferenceTaskCounts(Struct):
    """A service's task count in each branch of its placement preference tree.

    The counts are valid only for one list of preferences, and until node labels change (``epoch``).
    """

    preferences: tuple[str, ...]
    epoch: int
    path_of: Callable[[int], Path]
    tasks: dict[Path, int] = field(default_factory=dict)

    def add(self, row: int, tasks: int) -> None:
        path = self.path_of(row)
        for depth in range(1, len(path) + 1):
            self.tasks[path[:depth]] = self.tasks.get(path[:depth], 0) + tasks


class ServiceTaskCounts:
    """The number of a service's tasks on each node."""

    __slots__ = ("_levels", "_occupied", "branches", "tasks")

    def __init__(self) -> None:
        self.tasks: dict[int, int] = {}
        """The number of tasks by node row. Nodes that have none are omitted."""
        self._levels: dict[int, Bits] | None = None
        self._occupied: Bits = 0
        self.branches: PreferenceTaskCounts | None = None

    @property
    def nodes_with_tasks(self) -> Bits:
        """The set of nodes that have at least one of the service's tasks."""
        return indexes_to_bitset(self.tasks) if self._levels is None else self._occupied

    def nodes_by_task_count(self) -> Mapping[int, Bits]:
        """Return the rows by their number of tasks."""
        if self._levels is not None:
            return self._levels
        if len(self.tasks) < _CACHE_ROWS_MIN:
            return self._compute_nodes_by_count()
        return self._cache_nodes_by_count()

    @contextmanager
    def caching_nodes_by_count(self) -> Iterator[None]:
        """Cache the result of ``nodes_by_task_count`` for the duration of the context, even for a service on few nodes.

        This speeds up a plan that examines many subsets of the nodes.
        """
        was_cached = self._levels is not None
        self._cache_nodes_by_count()
        yield
        if not was_cached:
            self._levels = None

    def _cache_nodes_by_count(self) -> dict[int, Bits]:
        if self._levels is None:
            self._levels, self._occupied = self._compute_nodes_by_count(), indexes_to_bitset(self.tasks)
        return self._levels

    def nodes_with_min_tasks(self, tasks: int) -> Bits:
        bits = 0
        for count, rows in self.nodes_by_task_count().items():
            if count >= tasks:
                bits |= rows
        return bits

    def add(self, row: int, tasks: int) -> None:
        """Add tasks to a row, or remove them if ``tasks`` is negative."""
        before = self.tasks.get(row, 0)
        after = before + tasks
        if after:
            self.tasks[row] = after
        else:
            self.tasks.pop(row, None)
        if self._levels is not None:
            self._move_nodes_between_counts(1 << row, before, after)
        if self.branches is not None:
            self.branches.add(row, tasks)

    def add_one_each(self, rows: list[int], bits: Bits, before: int) -> None:
        """Add one task to each row. Each must have ``before`` tasks."""
        self.tasks.update(dict.fromkeys(rows, before + 1))
        if self._levels is not None:
            self._move_nodes_between_counts(bits, before, before + 1)
        if self.branches is not None:
            for row in rows:
                self.branches.add(row, 1)

    def add_many(self, rows: list[int], tasks: list[int]) -> None:
        self._levels = None
        for row, count in zip(rows, tasks, strict=True):
            self.add(row, count)

    def _move_nodes_between_counts(self, bits: Bits, before: int, after: int) -> None:
        levels = self._levels
        assert levels is not None
        if before:
            left = levels[before] ^ bits
            if left:
                levels[before] = left
            else:
                del levels[before]
        else:
            self._occupied |= bits
        if after:
            levels[after] = levels.get(after, 0) | bits
        else:
            self._occupied ^= bits

    def _compute_nodes_by_count(self) -> dict[int, Bits]:
        rows = group_values((count, row) for row, count in self.tasks.items())
        return {count: indexes_to_bitset(found) for count, found in rows.items()}
