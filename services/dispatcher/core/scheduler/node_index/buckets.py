"""Groups nodes by a small integer, such as their task count, so that the scheduler can quickly find the lowest.

That integer is called the node's level. A node is identified by its row, which is its position in the node index.

``up_to[l]`` is the set of rows at level l or lower. Because the sets are cumulative, adding a task to a node flips one
bit in one set, and a binary search finds the lowest level among any set of candidates.

Invariant: ``up_to[-1]`` contains all members, and no row has a higher level.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, bitset_to_indexes, indexes_to_bitset
from swarmbus.kit.model.grouping import group_values


class NodeLoadBuckets:
    """The level, such as the task count, of each node in a set of member nodes."""

    __slots__ = ("_lowest", "at", "members", "up_to")

    def __init__(self) -> None:
        self.at: list[int] = []
        self.members: Bits = 0
        self.up_to: list[Bits] = [0]
        self._lowest = 0
        """A lower limit on the members' levels, used as the starting point for searches."""

    def grow(self, size: int) -> None:
        self.at.extend([0] * (size - len(self.at)))

    def add_node(self, row: int, level: int = 0) -> None:
        bit = 1 << row
        self._add_buckets_up_to(level)
        self.members |= bit
        self.at[row] = level
        for each in range(level, len(self.up_to)):
            self.up_to[each] |= bit
        self._lowest = min(self._lowest, level)

    def initialize_nodes(self, rows: Bits) -> None:
        """Initialize the members to these rows, all at level 0."""
        self.members = rows
        self.up_to = [self.members]
        self._lowest = 0

    def leave(self, row: int) -> None:
        bit = 1 << row
        self.members ^= bit
        for each in range(self.at[row], len(self.up_to)):
            self.up_to[each] ^= bit
        self.at[row] = 0
        if not self.members:
            self._lowest = 0

    def move(self, row: int, level: int) -> None:
        before = self.at[row]
        if level == before:
            return
        bit = 1 << row
        self._add_buckets_up_to(level)
        self.at[row] = level
        low, high = (before, level) if before < level else (level, before)
        for each in range(low, high):
            self.up_to[each] ^= bit
        if level < self._lowest:
            self._lowest = level

    def increment_node_levels(self, rows: list[int], bits: Bits, level: int) -> None:
        """Raise members that are all at ``level`` by one. ``bits`` is the set of ``rows``."""
        self._add_buckets_up_to(level + 1)
        self.up_to[level] ^= bits
        above = level + 1
        for row in rows:
            self.at[row] = above

    def set_node_levels(self, rows: Sequence[int], levels: Sequence[int]) -> None:
        """Move many members to new levels. Rebuild all sets if that is cheaper."""
        if 4 * len(rows) < self.members.bit_count():
            for row, level in zip(rows, levels, strict=True):
                self.move(row, level)
            return
        for row, level in zip(rows, levels, strict=True):
            self.at[row] = level
        by_level = group_values((self.at[row], row) for row in bitset_to_indexes(self.members))
        bits = 0
        self.up_to = []
        for level in range(max(by_level) + 1):
            if level in by_level:
                bits |= indexes_to_bitset(by_level[level])
            self.up_to.append(bits)
        self._lowest = min(by_level)

    def find_least_loaded(self, candidates: Bits) -> tuple[int, Bits]:
        """Return the lowest level that has a candidate, and the candidates at that level.

        ``candidates`` must contain at least one member.
        """
        up_to = self.up_to
        low = self._lowest
        while not up_to[low]:
            low += 1
        self._lowest = low
        found = up_to[low] & candidates
        if found:
            return low, found
        low += 1
        high = len(up_to) - 1
        while low < high:
            middle = (low + high) >> 1
            if up_to[middle] & candidates:
                high = middle
            else:
                low = middle + 1
        return low, up_to[low] & candidates

    def _add_buckets_up_to(self, level: int) -> None:
        while len(self.up_to) <= level:
            self.up_to.append(self.members)
