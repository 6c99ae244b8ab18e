"""Decides which cached files a node deletes, and sums up what uses its disks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.messages.host_usage import DiskCategory, DiskUsage

KINDS: Final = ("images", "applications", "runtimes", "engine_images", "volumes", "task_files", "logs", "cluster_state")
CHANGE_FRACTION: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The images that a cleanup must retain, named as in task specs."""

    is_known: bool = False
    """Whether the leader's list is up to date. If it isn't, any image may be needed."""
    current: frozenset[str] = frozenset()
    """The images of this node's unfinished tasks, and every image that can start a task without a rollback."""
    rollback: frozenset[str] = frozenset()
    """The images that only a rollback needs."""
    stored: frozenset[str] = frozenset()
    """The needed images that are known to be complete in an image store, so that they can be unpacked again."""
    stacks: frozenset[str] | None = None
    """The stacks that have services, if the leader has listed them."""
    is_urgent: bool = False
    """Whether to free everything possible, because a disk is low or a user requested it."""

    @property
    def unpacked(self) -> frozenset[str]:
        """The images whose unpacked files must stay."""
        return self.current | (self.rollback - self.stored if self.is_urgent else self.rollback)


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageUsage:
    """The disk space that one kind of data takes."""

    kind: str
    """A category of ``swarmctl node df``, such as ``images`` or ``engine_images``."""
    path: str
    """The directory that has the data, which identifies the disk."""
    used_bytes: int
    freeable_bytes: int = 0


@dataclass(frozen=True, slots=True)
class CacheRemovals:
    directories: frozenset[str] = frozenset()
    records: frozenset[str] = frozenset()


def plan_cache_removals(
    retention: Retention, names: set[str], records: Mapping[str, Collection[str]], retained: set[str], used: set[str]
) -> CacheRemovals:
    """Select what to remove from a cache that has the directories ``names``, of which tasks use ``used``.

    ``records`` has the directories of each image, and ``retained`` has the keys of those that must stay. A directory
    without a record, such as one that a full disk had no space for, may speed up a rollback. Only an urgent cleanup
    removes it.
    """
    if not retention.is_known:
        return CacheRemovals()
    needed = {*records.get(key, ()) for key in retained}
    candidates = names if retention.is_urgent else names & {*each for each in records.values()}
    only_used = used - needed
    return CacheRemovals(
        frozenset(candidates - needed - used),
        frozenset(key for key in records.keys() - retained if only_used.isdisjoint(records[key])),
    )


def sum_categories(disk: DiskUsage, usages: Iterable[StorageUsage]) -> DiskUsage:
    """Return a disk with its categories. The last one, ``other``, has the rest of the used space."""
    used, freeable = Counter(dict.fromkeys(KINDS, 0)), Counter[str]()
    for each in usages:
        used[each.kind] += each.used_bytes
        freeable[each.kind] += each.freeable_bytes
    used["other"] += max(0, disk.size_bytes - disk.free_bytes - disk.reserved_bytes - used.total())
    categories = (
        DiskCategory(kind=kind, used_bytes=size, freeable_bytes=freeable[kind]) for kind, size in used.items()
    )
    return replace(disk, categories=tuple(categories))


def has_usage_changed(disk: DiskUsage, before: Iterable[DiskUsage]) -> bool:
    """Return whether a disk's free space or inodes differ from an earlier reading by more than ``CHANGE_FRACTION``."""
    return not any(
        each.path == disk.path
        and abs(each.free_bytes - disk.free_bytes) <= CHANGE_FRACTION * disk.size_bytes
        and abs(each.free_inodes - disk.free_inodes) <= CHANGE_FRACTION * disk.inodes
        for each in before
    )
