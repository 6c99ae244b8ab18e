"""Gives a task's user the files that root owns in a volume. Version 0.5.0 and earlier could run the task as root.

This isn't in the list of steps, because the old task may write such files until it is replaced, and a restore of a
snapshot recreates them. The process driver calls it just before it starts a task, when the previous one has exited.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from swarmbus.kit.runtime.files import make_directory


def upgrade(volume: Path, uid: int, state_dir: Path) -> None:
    """Raises OSError. A record ensures that a large volume is searched only once."""
    record = state_dir / "worker" / "adopted-volumes" / volume.name
    if volume.stat().st_uid and record.exists():
        return
    for _, directories, files, parent in os.fwalk(volume, topdown=False):
        for name in (*directories, *files):
            with suppress(FileNotFoundError):  # Another task of the application may be running.
                if os.lstat(name, dir_fd=parent).st_uid == 0:
                    os.chown(name, uid, uid, dir_fd=parent, follow_symlinks=False)
    if volume.stat().st_uid == 0:
        os.chown(volume, uid, uid)
    with suppress(OSError):  # A full disk must not keep the task from starting.
        make_directory(record.parent)
        record.touch()
