"""Reads a volume that tasks are changing. The job may be root, so no function follows a link."""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmbus.addons.file_trees import PATH_ONLY, proc_fd_path
from swarmbus.agent.drivers.file_trees import open_directory, walk_tree
from swarmbus.features.volume_backups.core.instants import Entry, Scan
from swarmbus.kit.portable import read_birth_time_ns

_DEPTH_MAX: Final = 256
"""Each level keeps two descriptors open."""
GONE: Final = (FileNotFoundError, NotADirectoryError)
"""The errors for a path that a task has removed or replaced."""


def to_entry(status: os.stat_result) -> Entry:
    return Entry(status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def scan_volume(volume: Path, before: Mapping[str, Entry]) -> Scan:
    """Return a volume's entries. ``before`` is the previous scan, if there is one. Raises OSError."""
    root = to_entry(volume.stat())
    # The change time of the volume's own directory also follows the bookmarks that its jobs store.
    scan = Scan({"": root._replace(size=0, changed_ns=root.modified_ns)}, {}, {})
    for path, directory, name, status in walk_tree(volume, depth_max=_DEPTH_MAX):
        entry, old = to_entry(status), before.get(path)
        scan.entries[path] = old if old is not None and old == entry else entry
        if status.st_size > status.st_blocks * 512:
            scan.hole_bytes[path] = status.st_size - status.st_blocks * 512
        if before and old != entry:
            with suppress(OSError):
                if born_ns := read_birth_time_ns(directory, name):
                    scan.births_ns[path] = born_ns
    return scan


@contextmanager
def open_entry(volume: Path, path: str) -> Iterator[int]:
    """Yield an ``O_PATH`` descriptor, which opens neither a device nor a pipe. Raises OSError."""
    parent, name = posixpath.split(path)
    with open_directory(volume, parent) as directory:
        descriptor = os.open(name or ".", PATH_ONLY, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def open_regular_file(volume: Path, path: str, files: ExitStack) -> int | None:
    """Return a descriptor that is readable until ``files`` is closed, or None if the path isn't a regular file."""
    with suppress(*GONE), open_entry(volume, path) as entry:
        if stat.S_ISREG(os.fstat(entry).st_mode):
            descriptor = os.open(proc_fd_path(entry), os.O_RDONLY | os.O_NONBLOCK)
            files.callback(os.close, descriptor)
            return descriptor
    return None


def find_entry(volume: Path, path: str) -> Entry | None:
    with suppress(*GONE), open_entry(volume, path) as descriptor:
        return to_entry(os.fstat(descriptor))
    return None


def list_directory(volume: Path, path: str) -> list[str]:
    """Return the paths of a directory's entries, or nothing if it is gone."""
    with suppress(*GONE), open_directory(volume, path) as directory:
        return [posixpath.join(path, name) for name in os.listdir(directory)]
    return []
