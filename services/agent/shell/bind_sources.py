"""Inspects the sources of bind mounts, and stores their records in ``worker/bind-sources.json``.

``core.bind_sources`` has the rules.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from itertools import islice
from pathlib import Path
from stat import S_ISDIR

import msgspec

from swarmbus.agent.core.bind_sources import MISSING, SourceRecord, SourceState
from swarmbus.agent.drivers.host_volumes import read_mount_points
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log

RECORDS_MAX = 10_000
"""The paths that were checked least recently are evicted first."""
ENTRIES_MAX = 1000


class SourceRecords:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._records: dict[str, SourceRecord] = {}
        self._is_saved = True
        self._lock = asyncio.Lock()

    def load(self) -> None:
        with suppress(OSError, msgspec.MsgspecError):
            self._records = msgspec.json.decode(self._file.read_bytes(), type=dict[str, SourceRecord])

    def get(self, path: str) -> SourceRecord | None:
        return self._records.get(path)

    def put(self, path: str, record: SourceRecord) -> None:
        if self._records.pop(path, None) != record:
            self._is_saved = False
        self._records[path] = record
        if len(self._records) > RECORDS_MAX:
            del self._records[next(iter(self._records))]

    async def save(self) -> None:
        """Write any changes. After a failure, the next call tries again, because a full disk must not stop tasks."""
        async with self._lock:
            if self._is_saved:
                return
            self._is_saved = True
            try:
                await asyncio.to_thread(write_atomic, self._file, msgspec.json.encode(self._records))
            except OSError as error:
                self._is_saved = False
                Log("tasks").warning("failed to store the records of bind mounts", reason=str(error))


def inspect_source(path: str) -> SourceState | None:
    """Return the state of a path, or None if the agent can't inspect it. The driver then reports any error."""
    try:
        status, file_system = os.stat(path), os.statvfs(path)
    except (FileNotFoundError, NotADirectoryError):
        return MISSING
    except (OSError, ValueError):
        return None
    resolved, mount_points = Path(path).resolve(), read_mount_points()
    return SourceState(
        identity=f"{file_system.f_fsid}:{status.st_ino}",
        mount_point=next((str(each) for each in (resolved, *resolved.parents) if str(each) in mount_points), "/"),
        is_directory=S_ISDIR(status.st_mode),
        entries=_count_entries(path),
        modified_at=status.st_mtime,
    )


def _count_entries(path: str) -> int:
    """Count a file, or a directory that the agent can't list, as one entry."""
    with suppress(OSError), os.scandir(path) as entries:
        return sum(each.name != "lost+found" for each in islice(entries, ENTRIES_MAX))
    return 1
