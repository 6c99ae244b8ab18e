"""Distributes new tasks among nodes or groups of nodes (buckets) as evenly as possible, by the water-filling algorithm.

A bucket is a node, or a branch of the placement preference tree, such as a zone.
"""

from __future__ import annotations

from collections.abc import Sequence


def distribute_tasks_evenly(have: Sequence[int], ties: Sequence[int], wanted: int) -> list[int]:
    """Return each bucket's share of ``wanted`` new tasks, given the buckets' current task counts in ``have``.

    Tasks that can't be divided evenly go to the emptiest buckets, starting with the smallest value in ``ties``.
    """
    level, remainder = compute_fill_level(have, wanted)
    shares = [max(level - each, 0) for each in have]
    if remainder:
        lowest = [index for index, each in enumerate(have) if each <= level]
        lowest.sort(key=lambda index: ties[index])
        for index in lowest[:remainder]:
            shares[index] += 1
    return shares


def compute_fill_level(have: Sequence[int], wanted: int) -> tuple[int, int]:
    """Return the task count that ``wanted`` new tasks raise all emptier buckets to, and the number of tasks left over."""
    ordered = sorted(have)
    for count, height in enumerate(ordered[1:], start=1):
        step = (height - ordered[count - 1]) * count
        if step >= wanted:
            return ordered[count - 1] + wanted // count, wanted % count
        wanted -= step
    return ordered[-1] + wanted // len(ordered), wanted % len(ordered)
