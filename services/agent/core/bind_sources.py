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


class SourceState(Value):
    """The state of a path on this node."""

    identity: str = ""
    """The IDs of the file system and the inode, or empty if the path is missing."""
    is_identity_stable: bool = False
    """Whether the identity is known to be independent of device numbers, which can change at boot."""
    mount_point: str = ""
    file_system: int = 0
    """The file system's ID during this boot. A missing path has the ID and mount point of its nearest parent."""
    is_directory: bool = True
    entries: int = 0
    """The number of entries other than ``lost+found``, up to a limit."""
    modified_at: float = 0.0

    @property
    def is_missing(self) -> bool:
        return not self.identity

    def as_missing(self) -> SourceState:
        return SourceState(mount_point=self.mount_point, file_system=self.file_system)


MISSING: Final = SourceState()


class SourceRecord(Value):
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
    return SourceRecord() if found.is_missing else SourceRecord(accepted=found)


def is_same_source(accepted: SourceState, found: SourceState) -> bool:
    """Return whether two states are those of one directory. Without stable identities, an unchanged state suffices."""
    if found.identity == accepted.identity:
        return True
    if found.is_identity_stable and accepted.is_identity_stable:
        return False
    renumbered = replace(found, identity=accepted.identity, file_system=accepted.file_system)
    return replace(renumbered, is_identity_stable=accepted.is_identity_stable) == accepted


def _is_touched(rejected: SourceState, found: SourceState) -> bool:
    """Return whether a user has touched the rejected directory, or created it where it was missing."""
    if rejected.entries != found.entries:  # A program has written to the mount point.
        return False
    if rejected.is_missing:
        return found.as_missing() == rejected
    return found.identity == rejected.identity and found.modified_at != rejected.modified_at


def _is_usable(record: SourceRecord, found: SourceState) -> bool:
    accepted, rejected = record.accepted, record.rejected
    if found.is_missing:
        return False
    if not found.is_directory or (accepted is not None and is_same_source(accepted, found)):
        return True
    if rejected is not None and _is_touched(rejected, found):
        return True
    if accepted is None:
        return found.entries > 0 or (rejected is None and found.modified_at >= (record.used_at or 0.0))
    is_unmounted = found.mount_point != accepted.mount_point and accepted.mount_point.startswith(
        found.mount_point.rstrip("/") + "/"
    )
    return found.entries > 0 and not is_unmounted
