"""Decides how much disk space a build gets, and which build caches a node retains."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from swarmbus.agent.core.cleanup import Retention
from swarmbus.kit.model.status.disk_space import FULL_BYTES, FULL_FRACTION
from swarmbus.kit.model.workloads.build_tasks import get_cache_stack

DISK_BYTES_MIN, DISK_BYTES_MAX = 128 << 20, 32 << 30
FIRST_DEPLOYMENT_S: Final = 3600.0
"""How long a cache is retained for a stack that doesn't exist yet."""


class BuildCache(NamedTuple):
    idle_s: float
    name: str
    used_bytes: int


def get_reserved_bytes(disk_bytes: int) -> int:
    """Return the free space that builds leave on the node's disk. It is at least twice that of a full disk."""
    return int(max(min(1 << 30, disk_bytes / 4), 2 * min(FULL_FRACTION * disk_bytes, FULL_BYTES)))


def choose_disk_limit(disk_bytes: int, free_bytes: int) -> int:
    """Return the space that a build can use. ``free_bytes`` includes the space that its cache takes."""
    spare = max(0, free_bytes - get_reserved_bytes(disk_bytes))
    return min(DISK_BYTES_MAX, spare * 3 // 4) >> 20 << 20


def can_reuse_cache(limit: int, size: int, used_bytes: int) -> bool:
    """Return whether a file system of this size leaves a build enough space. It can shrink to the limit, but not grow."""
    return limit / 2 <= size <= limit * 4 and used_bytes <= min(size, limit) / 2


def select_cache_removals(
    caches: Iterable[BuildCache], disk_bytes: int, retention: Retention, earlier_stacks: Collection[str]
) -> Iterator[str]:
    """Yield the caches of removed stacks, and the least recently used ones that exceed the shared limit."""
    left = max(disk_bytes / 10, min(disk_bytes / 4, 5 << 30))  # One cache with a compiler takes 2.5 GB.
    for cache in sorted(caches):
        stack = get_cache_stack(cache.name)
        is_missing = retention.stacks is not None and stack not in retention.stacks
        is_removed = is_missing and (stack in earlier_stacks or cache.idle_s > FIRST_DEPLOYMENT_S)
        if retention.is_urgent or is_removed or cache.used_bytes > left:
            yield cache.name
        else:
            left -= cache.used_bytes
