"""Tracks the free amount of one resource on each node, and indexes the nodes by that amount.

Amounts are rounded down to size classes, of which there are four per power of two. ``at_least[c]`` is the set of nodes
whose free amount is in class c or higher.

For a request in class c, the nodes in ``at_least[c]`` may fit it, and those in ``at_least[c + 1]`` certainly do. Only
the nodes in the difference are checked individually. A node changes sets only when its free amount crosses a class
boundary.

Invariant: the sets always match the amounts in ``free``.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import (
    BLOCK,
    Bits,
    bitset_to_indexes,
    group_indexes_by_value,
    indexes_to_bitset,
    join_block_bitsets,
)

_EXACT = 8
"""Each amount below this has its own class."""


def size_class(amount: int) -> int:
    """Return the size class of an amount. Zero and negative amounts are in class 0."""
    if amount < _EXACT:
        return max(0, amount)
    shift = amount.bit_length() - 3
    return (shift << 2) + (amount >> shift)


def size_class_minimum(cls: int) -> int:
    """Return the smallest amount of a class."""
    if cls < _EXACT:
        return cls
    shift = (cls >> 2) - 1
    return (cls - (shift << 2)) << shift


class FreeResourceIndex:
    """The free amount of one resource, such as memory, on each node. Nodes are identified by row number."""

    __slots__ = ("_floor", "at_least", "capacity", "free", "total_free")

    def __init__(self, size: int) -> None:
        self.free: list[int] = [0] * size
        """The free amount per row. It is negative if more is reserved than the node has."""
        self.total_free = 0
        self.capacity: list[int] = [0] * size
        self.at_least: list[Bits] = [0]
        """For each size class, the nodes in that class or a higher one. The set for class 0 is unused and empty."""
        self._floor: list[int] = [0] * size
        """The smallest amount in each row's current class."""

    def grow(self, size: int) -> None:
        for column in (self.free, self.capacity, self._floor):
            column.extend([0] * (size - len(column)))

    def set_node_capacity(self, row: int, capacity: int) -> None:
        """Set a row's total capacity. Existing reservations are preserved."""
        self.set_free_amount(row, self.free[row] + capacity - self.capacity[row])
        self.capacity[row] = capacity

    def set_all_capacities(self, capacities: list[int]) -> Slices[None]:
        """Set the total capacity of every node. Call this only before anything is reserved."""
        classes: list[int] = []
        self.free, self.capacity, self._floor = [], [], []
        for first in range(0, len(capacities), BLOCK):
            yield
            block = capacities[first : first + BLOCK]
            self.total_free += sum(block)
            class_of = {capacity: size_class(capacity) for capacity in set(block)}
            floor_of = {capacity: size_class_minimum(cls) for capacity, cls in class_of.items()}
            classes += [class_of[capacity] for capacity in block]
            self._floor += [floor_of[capacity] for capacity in block]
            self.free += block
            self.capacity += block
        by_class = yield from group_indexes_by_value(classes)
        yield
        bits = 0
        self.at_least = [0] * (max(by_class, default=0) + 1)
        for cls in range(len(self.at_least) - 1, 0, -1):
            if cls in by_class:
                bits |= join_block_bitsets(by_class[cls])
            self.at_least[cls] = bits

    def set_free_amount(self, row: int, amount: int) -> None:
        before = self.free[row]
        self.free[row] = amount
        self.total_free += amount - before
        floor = self._floor[row]
        if floor <= amount <= before:
            return
        old, new = size_class(floor), size_class(amount)
        if old != new:
            self._move_between_size_classes(1 << row, old, new)
            self._floor[row] = size_class_minimum(new)

    def reserve_amounts(self, rows: Sequence[int], amounts: Sequence[int]) -> None:
        """Reserve an amount on each of many rows. Rows that change class are moved in bulk."""
        self.total_free -= sum(amounts)
        free, floors = self.free, self._floor
        crossing: dict[tuple[int, int], list[int]] = {}
        for row, amount in zip(rows, amounts, strict=True):
            left = free[row] - amount
            free[row] = left
            if left < floors[row]:
                crossing.setdefault((floors[row], size_class(left)), []).append(row)
        for (floor, new), moved in crossing.items():
            self._move_between_size_classes(indexes_to_bitset(moved), size_class(floor), new)
            least = size_class_minimum(new)
            for row in moved:
                floors[row] = least

    def nodes_with_min_size_class(self, cls: int) -> Bits:
        """Return the rows whose free amount is of this class or larger."""
        return self.at_least[cls] if cls < len(self.at_least) else 0

    def nodes_with_free_amount(self, amount: int) -> Bits:
        """Return the rows on which at least this amount is free."""
        cls = size_class(amount)
        certain = self.nodes_with_min_size_class(cls + 1)
        between = self.nodes_with_min_size_class(cls) ^ certain
        free = self.free
        return certain | indexes_to_bitset(row for row in bitset_to_indexes(between) if free[row] >= amount)

    def _move_between_size_classes(self, bits: Bits, old: int, new: int) -> None:
        at_least = self.at_least
        while len(at_least) <= new:
            at_least.append(0)
        low, high = (old, new) if old < new else (new, old)
        for cls in range(low + 1, high + 1):
            at_least[cls] ^= bits
