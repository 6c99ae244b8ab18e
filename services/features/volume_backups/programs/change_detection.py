"""Detects that a volume is unchanged since its last upload, without contacting the destination.

Invariants:

- The fingerprint is taken before the upload, so a change during the upload causes another one.
- The record of an upload is invalidated before the next one starts, so a run after a failure never skips.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.files import sync_file_system, write_atomic

FULL_READ_INTERVAL_S: Final = 86400.0
_LISTING_LIFETIME_S: Final = 900.0
_TICK_S: Final = 0.02
_COARSE_TICK_S: Final = 2.0
"""The resolution of timestamps on a file system that stores no fractions of a second."""


class UploadRecord(Value):
    """This node's last upload of a volume to one repository."""

    read_all_at: float = 0.0
    """When an upload last read every file."""
    lost_snapshot: str = ""
    """The value of ``BackupRun.lost_snapshot`` in that upload."""
    at: float = 0.0
    fingerprint: str = ""
    """Covers the data and the job's settings."""
    token: str = ""
    """The snapshot's token. The record applies only while the volume's newest bookmark has that token."""
    saved: SavedVolume | None = None
    backups: tuple[Snapshot, ...] = ()
    """The repository's backups after the upload."""
    warnings: tuple[str, ...] = ()

    def is_full_read_due(self, now: float) -> bool:
        return not 0 <= now - self.read_all_at < FULL_READ_INTERVAL_S

    def invalidate(self) -> UploadRecord:
        return UploadRecord(read_all_at=self.read_all_at, lost_snapshot=self.lost_snapshot)

    def has_recent_listing(self, now: float) -> bool:
        return bool(self.backups) and 0 <= now - self.at < _LISTING_LIFETIME_S


def read_upload_record(path: Path) -> UploadRecord:
    with suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=UploadRecord)
    return UploadRecord()


def write_upload_record(path: Path, record: UploadRecord) -> None:
    write_atomic(path, msgspec.json.encode(record))


def settle_timestamps(top: Path) -> None:
    """Ensure that any later write changes a fingerprint that was just taken. Raises OSError.

    A write doesn't change a file's timestamps within the same clock tick, or in a memory-mapped page that is dirty.
    """
    time.sleep(_TICK_S if top.stat().st_ctime_ns % 10**9 else _COARSE_TICK_S)  # noqa: TID251 - waits for the clock
    sync_file_system(top)
