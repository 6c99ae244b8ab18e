"""Measures and frees the process driver's caches, and the copies of applications that finished tasks leave.

Invariant: a finished task loses only the files that are identical to its application's. Everything that the task wrote
stays until the task is removed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

from swarmbus.agent.drivers.api import DriverContext, Retention, StorageUsage
from swarmbus.agent.drivers.process.app_cache import AppCache
from swarmbus.agent.drivers.process.builds.disks import BuildDisks
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord, read_prepared_record
from swarmbus.agent.drivers.process.runtime_cache import RuntimeCache
from swarmbus.agent.drivers.space_meter import BLOCK_BYTES, SpaceMeter
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.files import read_chunks


class ProcessStorage:
    """Its methods block."""

    def __init__(self, context: DriverContext, no_sandbox: str) -> None:
        self._context = context
        self._worker_dir = context.state_dir.absolute() / "worker"
        self._tasks_dir = self._worker_dir / "process"
        self.builds = BuildDisks(self._worker_dir, context.clock, context.log)
        self.apps = AppCache(context.state_dir / "worker" / "programs", self._iter_used_names)
        self.runtimes = RuntimeCache(context.state_dir / "worker" / "runtimes", self._iter_used_names, no_sandbox)

    def measure(self, retention: Retention) -> tuple[StorageUsage, ...]:
        meter, found = SpaceMeter(), list[StorageUsage]()
        for kind, name, cache in (("applications", "programs", self.apps), ("runtimes", "runtimes", self.runtimes)):
            path, unneeded = self._worker_dir / name, cache.plan_removals(retention).directories
            retained = meter.measure(cache.list_paths(cache.list_names() - unneeded))
            freeable = meter.measure(cache.list_paths(unneeded))
            used = retained + freeable + meter.measure([path])
            found.append(StorageUsage(kind=kind, path=str(path), used_bytes=used, freeable_bytes=freeable))
        found += self.builds.measure(meter)
        copies = self._iter_unneeded_copies(retention)
        freeable = sum(status.st_blocks * BLOCK_BYTES for _, _, status in copies if status.st_nlink == 1)
        used = meter.measure([self._tasks_dir])
        tasks = StorageUsage(kind="task_files", path=str(self._tasks_dir), used_bytes=used, freeable_bytes=freeable)
        return (*found, tasks)

    def free(self, retention: Retention) -> None:
        self.builds.free(retention)
        for directory, name, _ in self._iter_unneeded_copies(retention):
            with suppress(OSError):
                os.unlink(name, dir_fd=directory)
        self.apps.free(retention)
        self.runtimes.free(retention)

    def _iter_tasks(self) -> Iterator[tuple[TaskId, PreparedTaskRecord]]:
        for each in self._tasks_dir.glob("*"):
            if (prepared := read_prepared_record(each)) is not None:
                yield TaskId(each.name), prepared

    def _has_exited(self, task_id: TaskId) -> bool:
        """Return whether a task will never start again, and taskd has no process of it."""
        started = self._worker_dir / "tasks" / task_id
        return self._context.is_task_finished(task_id) and ((started / "exit.json").exists() or not started.exists())

    def _iter_used_names(self) -> Iterator[str]:
        for task_id, prepared in self._iter_tasks():
            if not self._has_exited(task_id):
                yield from (prepared.program, prepared.python, *prepared.runtimes.values())

    def _iter_unneeded_copies(self, retention: Retention) -> Iterator[tuple[int, str, os.stat_result]]:
        """Yield the copies that finished tasks have of unneeded applications, or of all if the cleanup is urgent."""
        trees = self.apps.list_names() if retention.is_urgent else self.apps.plan_removals(retention).directories
        for task_id, prepared in self._iter_tasks() if trees else ():
            if prepared.program in trees and self._has_exited(task_id):
                tree = self.apps.cached_directory_path(prepared.program)
                with suppress(OSError):  # The task may be removed meanwhile.
                    yield from _iter_identical_files(self._tasks_dir / task_id / "work", tree)


def _iter_identical_files(work_dir: Path, tree: Path) -> Iterator[tuple[int, str, os.stat_result]]:
    """Yield each unchanged file's directory descriptor, name, and status. Links, such as to volumes, aren't followed."""
    for path, directories, files, descriptor in os.fwalk(work_dir):
        original = tree / Path(path).relative_to(work_dir)
        with os.scandir(original) as entries:
            known = {each.name for each in entries if each.is_dir(follow_symlinks=False)}
        directories[:] = known.intersection(directories)
        names = set(files)
        for name in files:
            with suppress(OSError):
                status = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
                if not _has_journal(name, names) and _is_identical(descriptor, status, original / name):
                    yield descriptor, name, status


def _has_journal(name: str, names: Collection[str]) -> bool:
    """Return whether a file is a database whose changes are in another file, which is useless without it."""
    return any(f"{name}{suffix}" in names for suffix in ("-wal", ".wal", "-journal"))


def _is_identical(directory: int, status: os.stat_result, original: Path) -> bool:
    expected = original.lstat()
    if not (stat.S_ISREG(status.st_mode) and stat.S_ISREG(expected.st_mode)) or status.st_size != expected.st_size:
        return False
    if os.path.samestat(status, expected):
        return True
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with open(os.open(original.name, flags, dir_fd=directory), "rb") as copy, original.open("rb") as source:
        return all(left == right for left, right in zip_longest(read_chunks(copy), read_chunks(source)))
