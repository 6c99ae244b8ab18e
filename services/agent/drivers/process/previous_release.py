"""Carries over what an application writes in a private directory, as it does under a 0.5.0 leader. Functions block."""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

from swarmbus.agent.drivers.file_trees import copy_entry, open_directory, walk_tree
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord, read_prepared_record
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX, PATHS_MAX


def _iter_written(task_dir: Path, is_data: Callable[[str], bool]) -> Iterator[tuple[str, int, str]]:
    since = (task_dir / "prepared.json").stat().st_mtime  # It is written after the application's files.
    tree = (
        task_dir.parent.parent / "programs" / "trees" / (read_prepared_record(task_dir) or PreparedTaskRecord()).program
    )
    for path, directory, name, status in walk_tree(task_dir / "work", is_entered=lambda path: is_data(f"{path}/")):
        if stat.S_ISLNK(status.st_mode):
            is_own = f"{NAME_SUFFIX}/" not in os.readlink(name, dir_fd=directory)  # That link leads to the volume.
        else:
            is_own = stat.S_ISREG(status.st_mode) and (status.st_uid != 0 or status.st_nlink == 1)
        # An extracted or moved file can have an old modification time.
        is_new = status.st_ctime > since and (status.st_mtime > since or not os.path.lexists(tree / path))
        if is_own and is_new and is_data(path):
            yield path, directory, name


def list_written(task_dir: Path, is_data: Callable[[str], bool]) -> list[str]:
    return [path for path, _, _ in islice(_iter_written(task_dir, is_data), PATHS_MAX)]


def export_written(task_dir: Path, is_data: Callable[[str], bool], target: Path) -> None:
    for path, directory, name in _iter_written(task_dir, is_data):
        with open_directory(target, posixpath.dirname(path), creates=True) as new:
            copy_entry(directory, name, new)


def import_written(task_dir: Path, source: Path) -> None:
    top = (task_dir / "work").stat()
    for path, directory, name, status in walk_tree(source):
        if not stat.S_ISDIR(status.st_mode):
            owner = top.st_uid, top.st_gid
            with open_directory(task_dir / "work", posixpath.dirname(path), creates=True, owner=owner) as new:
                copy_entry(directory, name, new, owner)
                os.utime(name, dir_fd=new, follow_symlinks=False)
