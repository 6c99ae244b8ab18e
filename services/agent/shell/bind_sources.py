"""Inspects the sources of bind mounts, and stores their records in ``worker/bind-sources.json``.

``core.bind_sources`` has the rules.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import struct
from contextlib import suppress
from itertools import islice
from pathlib import Path
from stat import S_ISDIR

import msgspec

from swarmbus.agent.core.bind_sources import MISSING, SourceRecord, SourceState
from swarmbus.agent.drivers.host_volumes import read_mount_points
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.log import Log

RECORDS_MAX = 10_000
"""The paths that were checked least recently are evicted first."""
ENTRIES_MAX = 1000
_XFS_IOC_FSGEOMETRY_V1, _XFS_GEOMETRY = 0x80705864, struct.Struct("64x16s32x")
_HANDLE_HEADER, _HANDLE_BYTES_MAX = struct.Struct("Ii"), 128


class SourceRecords:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._records: dict[str, SourceRecord] = {}
        self._is_saved = True
        self._lock = asyncio.Lock()

    def load(self) -> None:
        self._records = read_json_or_none(self._file, dict[str, SourceRecord]) or {}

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
    except FileNotFoundError, NotADirectoryError:
        parent = os.path.dirname(os.path.realpath(path))
        return (inspect_source(parent) or MISSING).as_missing()
    except OSError, ValueError:
        return None
    resolved, mount_points = Path(path).resolve(), read_mount_points()
    mount_point = next((str(each) for each in (resolved, *resolved.parents) if str(each) in mount_points), "/")
    stable_id = _read_stable_id(resolved, mount_points.get(mount_point, ""), file_system.f_fsid)
    return SourceState(
        identity=f"{stable_id or file_system.f_fsid}:{status.st_ino}",
        is_identity_stable=bool(stable_id),
        mount_point=mount_point,
        file_system=file_system.f_fsid,
        is_directory=S_ISDIR(status.st_mode),
        entries=_count_entries(path),
        modified_at=status.st_mtime,
    )


def _read_stable_id(path: Path, kind: str, fsid: int) -> str:
    """Return an ID that survives a reboot and that a new file system doesn't have, or an empty string."""
    with suppress(OSError, ImportError):
        if kind == "xfs":
            return _read_xfs_uuid(path)
        if kind in {"nfs", "nfs4"}:
            return _read_file_handle(path)
    return str(fsid) if kind in {"ext2", "ext3", "ext4", "btrfs"} else ""  # These derive the ID from their UUID.


def _read_xfs_uuid(directory: Path) -> str:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        geometry = fcntl.ioctl(descriptor, _XFS_IOC_FSGEOMETRY_V1, bytes(_XFS_GEOMETRY.size))
    finally:
        os.close(descriptor)
    return bytes.hex(*_XFS_GEOMETRY.unpack(geometry))


def _read_file_handle(path: Path) -> str:
    """Return a path's handle. For NFS, it contains the server's persistent ID of the export and the file."""
    import ctypes  # noqa: PLC0415 - some builds of Python lack it

    size = _HANDLE_HEADER.size
    handle = ctypes.create_string_buffer(_HANDLE_HEADER.pack(_HANDLE_BYTES_MAX, 0), size + _HANDLE_BYTES_MAX)
    mount_id = ctypes.c_int()
    if ctypes.CDLL(None).name_to_handle_at(-1, os.fsencode(path), handle, ctypes.byref(mount_id), 0):
        return ""
    length, _ = _HANDLE_HEADER.unpack_from(handle.raw)
    return handle.raw[size : size + length].hex()


def _count_entries(path: str) -> int:
    """Count a file, or a directory that the agent can't list, as one entry."""
    with suppress(OSError), os.scandir(path) as entries:
        return sum(each.name != "lost+found" for each in islice(entries, ENTRIES_MAX))
    return 1
