"""The spread strategy. It picks the node with the fewest tasks of the service.

Ties go to the node with the lowest level, which is its total number of tasks or, for the load strategy, its load. Nodes
on which the service's tasks keep failing come last.

To do this quickly, nodes are bucketed by their number of the service's tasks, and each bucket is filled in order of
increasing level. If all nodes at a level certainly have capacity, they each get a task in one bulk operation.
Otherwise, they are checked individually.
"""

from __future__ import annotations

from heapq import heapify, heappop, heapreplace

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import (
    Bits,
    bitset_to_indexes,
    indexes_to_bitset,
    keep_highest_bits,
)
from swarmbus.dispatcher.core.scheduler.node_index.draft_plan import PlacementDraft
from swarmbus.dispatcher.core.scheduler.node_index.water_filling import compute_fill_level

_BULK_LEVEL_TASKS_MIN = 8
"""The minimum number of remaining tasks for which all nodes at one level get a task in one bulk operation."""
_BULK_FILL_TASKS_PER_ROW = 2
"""If there are more tasks per candidate node than this, nodes get several tasks each in one bulk operation."""


def spread_tasks(draft: PlacementDraft, wanted: int, rows: Bits) -> int:
    """Place up to ``wanted`` tasks on the nodes in ``rows``, and return the number of unplaced tasks.

    The nodes must have passed the filters before ``draft`` was created. This function accounts for the tasks that the
    draft has placed since.
    """
    if not draft.penalties:
        return _spread_evenly(draft, wanted, rows)
    failing = indexes_to_bitset(draft.penalties) & rows
    left = _spread_evenly(draft, wanted, rows ^ failing)
    return _place_by_fewest_failures(draft, left, failing) if left and failing else left


def _spread_evenly(draft: PlacementDraft, left: int, rows: Bits) -> int:
    if (
        left > _BULK_FILL_TASKS_PER_ROW
        and not draft.at_most_once
        and left > _BULK_FILL_TASKS_PER_ROW * rows.bit_count() > 0
    ):
        left = _fill_to_level(draft, left, rows)
        rows = draft.nodes_that_may_fit(rows)
    account = draft.fleet.accounts.get(draft.group.service)
    occupied = 0 if account is None else account.nodes_with_tasks & rows
    left, taken = _place_one_task_per_node(draft, left, rows ^ occupied if occupied else rows, 0)
    if not left or (account is None and not taken):
        return left
    levels: dict[int, Bits] = {1: taken} if taken else {}
    if account is not None and occupied:
        for tasks, held in account.nodes_by_task_count().items():
            found = held & occupied
            if found:
                levels[tasks] = levels.get(tasks, 0) | found
    return _by_service_tasks(draft, left, levels)


def _fill_to_level(draft: PlacementDraft, left: int, rows: Bits) -> int:
    """Fill all nodes in bulk up to a common number of the service's tasks, and return the number of remaining tasks.

    This is only a shortcut. Placing the tasks one by one would reach the same state, because that method never adds a
    task to a node while another node with capacity has fewer. The caller places the remaining tasks from there.
    """
    numbers = bitset_to_indexes(rows)
    account = draft.fleet.accounts.get(draft.group.service)
    have = [0] * len(numbers) if account is None else [account.tasks.get(row, 0) for row in numbers]
    level, _ = compute_fill_level(have, left)
    shares = draft.count_tasks_that_fit_per_node(numbers, [level - tasks for tasks in have])
    draft.place_on_nodes(
        [row for row, share in zip(numbers, shares, strict=True) if share], [share for share in shares if share]
    )
    return left - sum(shares)


def _by_service_tasks(draft: PlacementDraft, left: int, levels: dict[int, Bits]) -> int:
    """Place tasks on the nodes with the fewest tasks of the service first.

    ``levels`` maps each task count to its nodes. A node that gets a task moves to the next higher count.
    """
    limit = draft.group.max_replicas
    while left and levels:
        tasks = min(levels)
        rows = levels.pop(tasks)
        if limit and tasks >= limit:
            break
        if draft.at_most_once:
            rows &= ~indexes_to_bitset(draft.taken)
        left, taken = _place_one_task_per_node(draft, left, draft.nodes_that_may_fit(rows), tasks)
        if taken:
            levels[tasks + 1] = levels.get(tasks + 1, 0) | taken
    return left


def _place_one_task_per_node(draft: PlacementDraft, left: int, rows: Bits, tasks: int) -> tuple[int, Bits]:
    """Place one task per node, starting with the nodes that have the fewest total tasks or the lowest load.

    Returns the number of remaining tasks, and the set of nodes that were used.
    """
    taken: Bits = 0
    while left and rows:
        level, lowest = draft.levels.find_least_loaded(rows)
        row = lowest.bit_length() - 1
        if left < _BULK_LEVEL_TASKS_MIN and draft.has_capacity(row):
            found = 1 << row
            draft.place_on_node(row)
            left -= 1
        elif found := draft.nodes_that_certainly_fit(lowest):
            if found.bit_count() > left:
                found = keep_highest_bits(found, left)
            swept = bitset_to_indexes(found)
            draft.place_one_each(swept, found, level, tasks)
            left -= len(swept)
        else:
            found, rejected = _first_with_capacity(draft, lowest)
            rows ^= rejected
            if found:
                draft.place_on_node(found.bit_length() - 1)
                left -= 1
        taken |= found
        if left:
            rows ^= found
    return left, taken


def _first_with_capacity(draft: PlacementDraft, rows: Bits) -> tuple[Bits, Bits]:
    """Return the first row that has capacity, as a set, and the set of rows that were checked and rejected."""
    rejected: Bits = 0
    while rows:
        row = rows.bit_length() - 1
        bit = 1 << row
        if draft.has_capacity(row):
            return bit, rejected
        rejected |= bit
        rows ^= bit
    return 0, rejected


def _place_by_fewest_failures(draft: PlacementDraft, left: int, rows: Bits) -> int:
    """Place tasks on rows where the group keeps failing: fewest failures first, then in the usual order."""
    penalties, levels = draft.penalties, draft.levels.at
    heap = [
        (penalties[row], draft.count_service_tasks_on_node(row), levels[row], row)
        for row in bitset_to_indexes(rows)
        if draft.count_tasks_that_fit(row, 1)
    ]
    heapify(heap)
    while left and heap:
        failures, tasks, _, row = heap[0]
        draft.place_on_node(row)
        left -= 1
        if draft.count_tasks_that_fit(row, 1):
            heapreplace(heap, (failures, tasks + 1, levels[row], row))
        else:
            heappop(heap)
    return left
