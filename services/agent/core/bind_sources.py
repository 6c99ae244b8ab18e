"""Decides whether the source of a bind mount is the one that earlier tasks used. Does no I/O.

An unmounted disk leaves nothing, an empty mount point, or older files of the parent file system. A task would take each
of them for its data. The node rejects tasks until the source is back, or until a user touches what is there instead.

Invariant: a record is keyed by its path, and outlasts tasks and services.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.value import Value

_VOLATILE_MOUNT_POINTS: Final = frozenset({"/run", "/dev", "/dev/shm"})  # noqa: S108 - only compared
"""Every boot empties these file systems, so they have no data to protect."""


class SourceState(Value, frozen=True, kw_only=True):
    """The state of a path on this node."""

    identity: str = ""
    """The IDs of the file system and the inode, or empty if the path is missing."""
    mount_point: str = ""
    is_directory: bool = True
    entries: int = 0
    """The number of entries other than ``lost+found``, up to a limit."""
    modified_at: float = 0.0


MISSING: Final = SourceState()


class SourceRecord(Value, frozen=True, kw_only=True):
    """The history of a path on this node. Without any field set, its first task has yet to create it."""

    accepted: SourceState | None = None
    """The source that the last task got."""
    used_at: float | None = None
    """The time of a use for which the node hasn't seen the source, as before an upgrade or on another node."""
    rejected: SourceState | None = None
    """The state of the path when the node last rejected a task."""

    @property
    def is_used(self) -> bool:
        if self.accepted is None:
            return self.used_at is not None
        return self.accepted.mount_point not in _VOLATILE_MOUNT_POINTS


def check_source(record: SourceRecord, found: SourceState) -> SourceRecord:
    """Return a path's new record. If it has ``rejected`` set, no task may use the path."""
    if record.is_used and not _is_usable(record, found):
        return replace(record, rejected=found)
    return SourceRecord() if found == MISSING else SourceRecord(accepted=found)


def is_same_source(accepted: SourceState, found: SourceState) -> bool:
    """Return whether two states are those of one directory. Some file systems, such as XFS, can change IDs at boot."""
    return found.identity == accepted.identity or replace(found, identity=accepted.identity) == accepted


def _is_usable(record: SourceRecord, found: SourceState) -> bool:
    accepted, rejected = record.accepted, record.rejected
    if found == MISSING:
        return False
    if not found.is_directory or (accepted is not None and is_same_source(accepted, found)):
        return True
    # A user has touched the directory. A program that writes to a mount point would also change its entries.
    if rejected is not None and rejected.entries == found.entries and rejected.modified_at != found.modified_at:
        return True
    if accepted is None:
        return found.entries > 0 or found.modified_at >= (record.used_at or 0.0)
    is_unmounted = found.mount_point != accepted.mount_point and accepted.mount_point.startswith(
        found.mount_point.rstrip("/") + "/"
    )
    return found.entries > 0 and not is_unmounted
