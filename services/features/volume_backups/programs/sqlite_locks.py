"""Keeps the files of a SQLite database still, with the file locks of a reader. It never runs SQLite.

The locks are those of https://sqlite.org/lockingv3.html and https://sqlite.org/walformat.html:

- With a rollback journal, a shared lock on the database makes commits wait.
- With a write-ahead log (WAL), commits continue. A lock on reader slot 0 keeps checkpoints from writing to the
  database, and one on slot 1 keeps the log from restarting, so its committed frames don't change.

The kernel releases the locks if the job dies. The caller still verifies its copy, because a program can disable locking.
"""

from __future__ import annotations

import fcntl
import os
import struct
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.volume_backups.programs.database_files import SQLITE_HEADER
from swarmbus.features.volume_backups.programs.volume_scans import open_regular_file
from swarmbus.kit.portable import F_OFD_SETLK
from swarmbus.kit.runtime.clock import poll_blocking

JOURNAL, WAL, WAL_INDEX = SUFFIXES = ("-journal", "-wal", "-shm")
_PENDING_BYTE: Final = (1 << 30, 1)
_SHARED_BYTES: Final = ((1 << 30) + 2, 510)
_READER_SLOTS: Final = (123, 2)
_FLOCK: Final = struct.Struct("hhqqi4x")
_INDEX_HEADER: Final = struct.Struct("=12x?xHI28x")
"""``isInit``, ``szPage``, and ``mxFrame``. The WAL index starts with two copies, which differ during a commit."""
_WAL_HEADER_BYTES, _FRAME_HEADER_BYTES = 32, 24
_LOCK_POLL_S: Final = 0.0002
"""A busy writer releases its lock only briefly."""


class LockedDatabase(NamedTuple):
    path: str
    inode: int
    wal_index: int | None
    """A descriptor, if the database has a WAL. Otherwise, its writers are waiting."""

    def read_wal_size(self) -> int | None:
        """Return the size of the WAL's committed part, or None if that is unknown."""
        size = _INDEX_HEADER.size
        headers = b"" if self.wal_index is None else os.pread(self.wal_index, 2 * size, 0)
        if len(headers) < 2 * size:
            return None
        is_valid, page_bytes, frames = _INDEX_HEADER.unpack(headers[:size])
        if not is_valid or headers[:size] != headers[size:]:
            return None
        frame_bytes = _FRAME_HEADER_BYTES + (1 << 16 if page_bytes == 1 else page_bytes)
        return _WAL_HEADER_BYTES + frames * frame_bytes if frames else 0


def find_database(volume: Path, path: str) -> str | None:
    """Return the path of the database that a file is or belongs to."""
    database = next((path.removesuffix(each) for each in SUFFIXES if path.endswith(each)), path)
    with ExitStack() as files:
        descriptor = open_regular_file(volume, database, files)
        is_database = descriptor is not None and os.pread(descriptor, len(SQLITE_HEADER), 0) == SQLITE_HEADER
    return database if is_database else None


def lock_database(volume: Path, path: str, files: ExitStack, timeout_s: float) -> LockedDatabase | None:
    """Lock a database until ``files`` is closed. Return None if it is gone, or a writer keeps it locked."""
    database = open_regular_file(volume, path, files)
    # A writer that waits for readers holds the pending byte, so that no more of them start.
    if database is None or not (
        _lock(database, _PENDING_BYTE, timeout_s) and _lock(database, _SHARED_BYTES, timeout_s)
    ):
        return None
    fcntl.fcntl(database, F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, *_PENDING_BYTE, 0))
    # The shared lock also keeps the last connection from deleting the WAL and its index.
    index = open_regular_file(volume, path + WAL_INDEX, files)
    if index is not None and not _lock(index, _READER_SLOTS, timeout_s):
        return None
    return LockedDatabase(path, os.fstat(database).st_ino, index)


def _lock(descriptor: int, region: tuple[int, int], timeout_s: float) -> bool:
    """Take a read lock. Unlike a POSIX lock, it survives when the job closes another descriptor of the file."""
    for _ in poll_blocking(timeout_s, _LOCK_POLL_S):
        with suppress(BlockingIOError):
            fcntl.fcntl(descriptor, F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, *region, 0))
            return True
    return False
