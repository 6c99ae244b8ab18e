"""Background jobs that measure or remove whole directories on the node.

Tasks control the contents of these directories, so a tree may be arbitrarily deep or large, and symbolic links are
never followed. Each job is a generator that yields after each directory entry. ``run_throttled`` runs these steps in a
thread in small batches, with pauses that limit the load on the host.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count, islice
from pathlib import Path
from tempfile import mkdtemp

from msgspec import Struct

from swarmbus.kit.runtime.clock import Clock

STEPS_PER_BATCH = 256
ENTRIES_MAX = 1_000_000
"""Only this many entries count toward a directory's reported size."""


class DirectoryUsage(Struct):
    """The total size and latest modification time of the entries that have been scanned so far in a directory tree."""

    size_bytes: int = 0
    written_at: float = 0.0
    """The latest modification time of any entry, or 0 for an empty directory."""


async def run_throttled(steps: Iterator[None], clock: Clock, *, share: float) -> None:
    """Run all steps of a job in batches, and pause between batches so that the job is active for only ``share`` of the
    time.
    """
    loop = asyncio.get_running_loop()
    while True:
        started_at = clock.monotonic()
        taken = await loop.run_in_executor(None, _run_step_batch, steps)
        if taken < STEPS_PER_BATCH:
            return
        await asyncio.sleep((clock.monotonic() - started_at) * (1 / share - 1))


def _run_step_batch(steps: Iterator[None]) -> int:
    return sum(1 for _ in islice(steps, STEPS_PER_BATCH))


def measure_disk_usage(directory: Path, extent: DirectoryUsage) -> Iterator[None]:
    """Sum the disk usage of the files in a directory tree, with one step per entry."""
    pending, remaining = [str(directory)], ENTRIES_MAX
    while pending and remaining:
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in islice(entries, remaining):
                remaining -= 1
                yield
                with suppress(OSError):
                    found = entry.stat(follow_symlinks=False)
                    extent.written_at = max(extent.written_at, found.st_mtime)
                    if stat.S_ISDIR(found.st_mode):
                        pending.append(entry.path)
                    else:
                        extent.size_bytes += found.st_blocks * 512


def remove_tree_incrementally(directory: Path) -> Iterator[None]:
    """Remove a directory tree, with one step per entry. Raises OSError.

    Subdirectories are moved into one staging directory before they are emptied, so that a tree of any depth needs only
    a fixed number of descriptors.
    """
    # Use mkdtemp, so that the staging directory's name can't collide with an existing entry.
    staging_path = mkdtemp(dir=directory)
    with _force_open_directory(str(directory)) as top, _force_open_directory(staging_path) as staging_fd:
        numbers = count()
        yield from _empty_directory(top, staging_fd, numbers, excluded=os.path.basename(staging_path))
        while names := _list_entry_names_batch(staging_fd):
            for name in names:
                with _force_open_directory(name, staging_fd) as directory_fd:
                    yield from _empty_directory(directory_fd, staging_fd, numbers)
                os.rmdir(name, dir_fd=staging_fd)
    os.rmdir(staging_path)
    directory.rmdir()


def _empty_directory(directory_fd: int, staging_fd: int, numbers: Iterator[int], excluded: str = "") -> Iterator[None]:
    """Delete a directory's files, and move its subdirectories to the staging directory."""
    while names := [name for name in _list_entry_names_batch(directory_fd) if name != excluded]:
        for name in names:
            yield
            if stat.S_ISDIR(os.stat(name, dir_fd=directory_fd, follow_symlinks=False).st_mode):
                _move_to_staging_directory(name, directory_fd, str(next(numbers)), staging_fd)
            else:
                os.unlink(name, dir_fd=directory_fd)


def _list_entry_names_batch(directory_fd: int) -> list[str]:
    with os.scandir(directory_fd) as entries:
        return [entry.name for entry in islice(entries, STEPS_PER_BATCH)]


@contextmanager
def _force_open_directory(name: str, directory_fd: int | None = None) -> Iterator[int]:
    """Open a directory, even if its owner has removed their own permissions."""
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
    try:
        descriptor = os.open(name, flags, dir_fd=directory_fd)
    except PermissionError:
        os.chmod(name, 0o700, dir_fd=directory_fd)
        descriptor = os.open(name, flags, dir_fd=directory_fd)
    try:
        # Add execute permission to the directory. Without that permission, a non-root user can list the entries but
        # can't remove them.
        if not os.fstat(descriptor).st_mode & stat.S_IXUSR:
            os.fchmod(descriptor, 0o700)
        yield descriptor
    finally:
        os.close(descriptor)


def _move_to_staging_directory(name: str, directory_fd: int, number: str, staging_fd: int) -> None:
    try:
        os.rename(name, number, src_dir_fd=directory_fd, dst_dir_fd=staging_fd)
    except PermissionError:
        os.chmod(name, 0o700, dir_fd=directory_fd)
        os.rename(name, number, src_dir_fd=directory_fd, dst_dir_fd=staging_fd)
