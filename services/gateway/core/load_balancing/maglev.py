"""Maps clients evenly to backend tasks with Maglev hashing, so that few clients move when a task is added or removed.

Each port's pool builds a table. The same tasks and weights produce the same table on every gateway, so a client reaches
the same task through any node. Reference: Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load
Balancer", NSDI 2016, section 3.4.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

SIZES = (1021, 8191, 65537)
"""Table sizes, all prime. A table has at least 20 entries per task, up to the largest size."""
ENTRIES_PER_TASK = 20


def build_lookup_table(names: Sequence[str], weights: Sequence[float]) -> list[int]:
    """Return the lookup table, in which each entry is the index of a task. Requires at least one task."""
    size = next((size for size in SIZES if size >= ENTRIES_PER_TASK * len(names)), SIZES[-1])
    heaviest = max(weights)
    order = sorted(range(len(names)), key=names.__getitem__)
    position = {index: crc32(names[index].encode()) % size for index in order}
    step = {index: crc32(names[index].encode(), 1) % (size - 1) + 1 for index in order}
    credit = dict.fromkeys(order, 0.0)
    table = [-1] * size
    free = size
    while True:
        for index in order:
            credit[index] += weights[index] / heaviest
            if credit[index] < 1:
                continue
            credit[index] -= 1
            entry = position[index]
            while table[entry] >= 0:
                entry = (entry + step[index]) % size
            table[entry] = index
            position[index] = (entry + step[index]) % size
            free -= 1
            if not free:
                return table


def hash_client_to_index(client: str, size: int) -> int:
    return crc32(client.encode()) % size
