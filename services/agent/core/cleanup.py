"""Decides which cached files a node deletes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The images that a cleanup must retain, named as in task specs."""

    is_known: bool = False
    """Whether the leader's list is up to date. If it isn't, any image may be needed."""
    current: frozenset[str] = frozenset()
    """The images of this node's unfinished tasks, and all that can start a task without a rollback."""
    rollback: frozenset[str] = frozenset()
    """The images that only a rollback needs."""
    stored: frozenset[str] = frozenset()
    """The rollback images that are known to be complete in an image store, so that they can be unpacked again."""
    is_urgent: bool = False
    """Whether to free everything possible, because a disk is low or a user requested it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageUsage:
    """The disk space that one kind of data takes."""

    kind: str
    """A category of ``swarmctl node df``, such as ``images`` or ``engine_images``."""
    path: str
    """The directory that has the data, which identifies the disk."""
    used_bytes: int
    freeable_bytes: int = 0
