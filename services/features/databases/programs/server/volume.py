"""Locks a server's volume, and fills it so that a kill at any point is safe.

Invariants:

- The data directory appears in one rename, after its contents are verified and on disk.
- Nothing here deletes or changes an existing data directory.
- Every process of a server inherits the volume's lock, so the lock is free only if none of them is left.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import Origin
from swarmbus.kit.errors import DataLoss, FailedPrecondition, Unavailable
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.runtime.clock import poll_blocking
from swarmbus.kit.runtime.files import sync_directory, sync_file_system

STAGING_PREFIX: Final = "staging-"
_LOCK_TIMEOUT_S: Final = 5.0
_LOCK_INTERVAL_S: Final = 0.1


def lock_volume(volume: Path, mode: int = fcntl.LOCK_EX) -> int:
    """Lock a volume, which may be read-only, and return the descriptor that holds the lock. Raises Unavailable."""
    descriptor = os.open(volume, os.O_RDONLY | os.O_DIRECTORY)
    # The processes of a killed server take a moment to exit.
    for _ in poll_blocking(_LOCK_TIMEOUT_S, _LOCK_INTERVAL_S):
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
            return descriptor
    os.close(descriptor)
    raise Unavailable(f"another server is still using the volume at {volume}; stop that server first")


def find_origin_to_fill(task: ServerTask) -> Origin | None:
    """Return the origin to fill the locked volume from, or None if it has data. Deletes what a killed attempt left."""
    for leftover in task.volume.glob(f"{STAGING_PREFIX}*"):
        shutil.rmtree(leftover)
    if task.data.exists():
        return None
    name = task.settings.name
    if others := sorted({each.name for each in task.volume.iterdir()} - {"lost+found"}):
        raise FailedPrecondition(
            f"the volume of database {name} has no directory {task.data.name!r}, but has other files, such as "
            f"{others[0]!r}; the server doesn't start on them"
        )
    if task.input.origin is None:
        raise DataLoss(
            f"the volume of database {name} is empty, although the database has run before, so the server doesn't "
            f"start; bring back the node or the volume with the data, or run `swarmctl db restore {name} --as NEW_NAME`"
        )
    return task.input.origin


@contextmanager
def stage_data(task: ServerTask) -> Iterator[Path]:
    """Yield a path that doesn't exist yet, and make it the data directory if the block succeeds.

    The path's parent is for temporary files.
    """
    # The name is unique, so that a process that survived an earlier attempt can't write to this one.
    staging = Path(tempfile.mkdtemp(prefix=STAGING_PREFIX, dir=task.volume))
    try:
        yield staging / "data"
        sync_file_system(staging)
        (staging / "data").rename(task.data)
        sync_directory(task.volume)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def require_free_space(task: ServerTask, needed_bytes: int, action: str) -> None:
    free_bytes = task.measure_disk().free_bytes
    if free_bytes < needed_bytes:
        raise FailedPrecondition(
            f"cannot {action} database {task.settings.name}: it needs {format_size(needed_bytes)} of disk space, but "
            f"its node has {format_size(free_bytes)} free; free space there, or use another node"
        )


def measure_directory(directory: Path) -> int:
    """Return the size of the files in a directory that may be in use."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total
