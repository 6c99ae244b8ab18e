"""Compresses an archive's WAL, and deletes its history. Only the archiver's main thread calls this.

Invariants:

- A segment is deleted from the receiver's directory only after its compressed file is durable.
- Deletions need neither a server nor free disk space.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.archive_manifest import BaseBackup, History
from swarmbus.features.databases.programs.archive.files import COMPRESSED, Archive, list_directory, list_segment_files
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.runtime.files import make_directory, remove_path, sync_directory

_COMPRESS_TIMEOUT_S: Final = 120.0


def list_finished_segments(archive: Archive, history: History) -> list[Path]:
    """Return the segments that are ready for compression, oldest first."""
    paths = (Path(entry.path) for entry in list_segment_files(archive.streaming))
    return sorted(path for path in paths if not path.suffix and path.stat().st_size == history.segment_bytes)


def compress_segment(tools: Tools, archive: Archive, path: Path) -> None:
    temporary, directory = archive.server / "compressing", archive.wals / path.name[:16]
    try:
        temporary.touch(0o600)
        with (
            temporary.open("wb") as file,
            tools.start("zstd", "-qc", "-1", "--single-thread", path, output=file) as zstd,
        ):
            if not zstd.wait(_COMPRESS_TIMEOUT_S) or zstd.process.returncode:
                raise Unavailable(f"cannot compress WAL: {zstd.describe_failure()}")
            os.fsync(file.fileno())
        make_directory(directory)
        temporary.replace(directory / f"{path.name}{COMPRESSED}")
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(directory)
    sync_directory(archive.wals)
    path.unlink()


def remove_backup(archive: Archive, backup: BaseBackup) -> bool:
    """Delete a base backup, or return False if a restore is using it."""
    try:
        with suppress(FileNotFoundError), archive.lock_backup(backup, fcntl.LOCK_EX | fcntl.LOCK_NB):
            for path in archive.list_essential_files(backup):  # After a kill, the remains must not count as a backup.
                path.unlink(missing_ok=True)
            shutil.rmtree(archive.base / backup.id)
    except BlockingIOError:
        return False
    return True


def remove_unlisted_backups(archive: Archive, backups: Collection[BaseBackup]) -> None:
    listed_ids = {backup.id for backup in backups}
    for entry in list_directory(archive.base):
        if entry.name not in listed_ids:
            remove_path(Path(entry.path))
    # Barman wrote these for the backups of formats 1 and 2.
    for entry in list_directory(archive.server / "meta"):
        if entry.name.partition("-")[0] not in listed_ids and entry.is_file():
            Path(entry.path).unlink()


def remove_wal_before(archive: Archive, history: History, lsn: int) -> int:
    """Delete the segments before a position, and return their size in bytes."""
    size_bytes = 0
    for directory in archive.list_wal_directories():
        for entry in list_segment_files(directory):
            if history.parse_segment(entry.name) < lsn // history.segment_bytes:
                with suppress(FileNotFoundError):
                    size_bytes += entry.stat(follow_symlinks=False).st_size
                    Path(entry.path).unlink()
        if directory.parent == archive.wals and not list_directory(directory):
            directory.rmdir()
    return size_bytes
