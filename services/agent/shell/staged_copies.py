"""Deletes the staged copies of volumes. Backup jobs create them, and leave them for their next run."""

from __future__ import annotations

import fcntl
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.agent.shell.directory_jobs import remove_tree_incrementally
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.storage import volume_copies

LIFETIME_S: Final = volume_copies.PAUSE_INTERVAL_S + 600


def remove_unused_copies(copies_dir: Path, now: float) -> None:
    """Delete each copy that no job has used for ``LIFETIME_S``, or whose volume is gone. Blocks; raises OSError."""
    for path in copies_dir.glob(f"{volume_copies.STAGING}/*/{volume_copies.STAGING_LOCK}"):
        with suppress(BlockingIOError), path.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if (
                abs(now - path.stat().st_mtime) > LIFETIME_S
                or not path.with_name(volume_copies.STAGING_VOLUME).exists()
            ):
                remove_staged_copy(path.with_name(volume_copies.STAGING_COPY))


def remove_staged_copy(copy: Path) -> None:
    """Delete a copy whose lock the caller holds. Its files keep their modes, because they can be links to live ones."""
    directory = copy.readlink() if copy.is_symlink() else copy
    remove_tree(str(directory))
    if directory.exists():  # Without root, read-only directories remain.
        for _ in remove_tree_incrementally(directory):
            pass
    copy.unlink(missing_ok=True)
