"""Finds the SQLite databases that an application's tasks write outside their volumes. Heartbeats report them.

Invariants:

- A task controls its files, and the agent may be root. The search therefore follows no link, reads only the first bytes
  of regular files, and has a fixed limit.
- A failed search reports nothing, and never affects the task.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from swarmbus.agent.drivers.api import OwnFiles, SupportsOwnFiles
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.task_reports import DATABASES_MAX, HEARTBEAT_DATABASE_TASKS_MAX, UnsavedDatabases
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

FIRST_DELAY_S: Final = 2.0
DELAY_MAX_S: Final = 300.0
"""The delay between the searches in a running task doubles up to this limit."""
ENTRIES_MAX: Final = 20_000
DEPTH_MAX: Final = 8
PATH_LENGTH_MAX: Final = 200
_HEADER: Final = b"SQLite format 3\0"
_SKIPPED_NAMES: Final = frozenset({
    ".git", ".next", ".npm", ".pki", ".venv", "__pycache__", "dist-packages", "node_modules", "site-packages", "venv",
    ".cache", ".coverage", ".mypy_cache", "cache", "cache.db", "cache.sqlite", "cache.sqlite3", "http_cache.sqlite",
})  # fmt: skip  # several items per line
_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


def find_written_databases(files: OwnFiles) -> tuple[str, ...]:
    """Return the SQLite databases that changed after ``files.since``. Blocks. Raises OSError."""
    found: list[str] = []
    entries_left = ENTRIES_MAX

    def search(directory: int, prefix: str) -> None:
        nonlocal entries_left
        children = []
        with os.scandir(directory) as entries:
            for entry in entries:
                entries_left -= 1
                if entries_left < 0 or len(found) == DATABASES_MAX:
                    return
                if entry.name in _SKIPPED_NAMES or prefix + entry.name in files.skipped:
                    continue
                with suppress(OSError):
                    if entry.is_dir(follow_symlinks=False):
                        children.append(entry.name)
                    elif entry.is_file(follow_symlinks=False) and _is_written(directory, entry.name, files.since):
                        found.append(prefix + entry.name)
        for name in sorted(children) if prefix.count("/") < DEPTH_MAX else ():
            with suppress(OSError):
                child = os.open(name, _FLAGS | os.O_DIRECTORY, dir_fd=directory)
                try:
                    search(child, f"{prefix}{name}/")
                finally:
                    os.close(child)

    top = os.open(files.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        search(top, files.prefix)
    finally:
        os.close(top)
    return tuple(sorted(each for each in found if each.isprintable() and len(each) <= PATH_LENGTH_MAX))


def _is_written(directory: int, name: str, since: float) -> bool:
    """Return whether a file is a changed database. In WAL mode, only its log may have changed, and a reader's is empty."""
    is_changed = os.stat(name, dir_fd=directory, follow_symlinks=False).st_mtime > since
    if not is_changed:
        with suppress(OSError):
            log = os.stat(f"{name}-wal", dir_fd=directory, follow_symlinks=False)
            is_changed = log.st_size > 0 and log.st_mtime > since
    if not is_changed:
        return False
    file = os.open(name, _FLAGS, dir_fd=directory)
    try:
        return stat.S_ISREG(os.fstat(file).st_mode) and os.read(file, len(_HEADER)) == _HEADER
    finally:
        os.close(file)


async def search_task(entry: ManagedTask) -> tuple[str, ...]:
    """Search a task now, and remember the result. If the search fails, return the previous result."""
    controller: object = entry.controller
    if isinstance(controller, SupportsOwnFiles):
        with suppress(OSError, SwarmError):
            if (files := await controller.locate_own_files()) is not None:
                entry.unsaved_databases = await asyncio.to_thread(find_written_databases, files)
    return entry.unsaved_databases


class DatabaseFileMonitor:
    """Searches each task of an application while it runs, and once more when it has exited."""

    def __init__(self, list_tasks: Callable[[], Iterable[ManagedTask]]) -> None:
        self._list_tasks = list_tasks
        self._owner = TaskOwner("database files")
        self._lock = asyncio.Lock()
        self._exits: dict[TaskId, asyncio.Event] = {}
        self._is_closed = False

    def on_task_change(self, entry: ManagedTask) -> None:
        task_id, state = entry.task.id, entry.machine.status.state
        if self._is_closed or state < TaskState.STARTING or PROGRAM not in entry.spec.annotations.labels:
            return
        if not entry.is_searched:
            entry.is_searched, self._exits[task_id] = True, asyncio.Event()
            self._owner.spawn(task_id, self._search_until_exit(entry))
        if task_id in self._exits and (state.terminal or entry.task.desired_state > TaskState.COMPLETE):
            self._exits[task_id].set()

    def list_results(self) -> tuple[UnsavedDatabases, ...]:
        """Return the results for a heartbeat, those of the tasks that should run first."""
        found = sorted((x for x in self._list_tasks() if x.unsaved_databases), key=lambda x: x.task.desired_state)
        return tuple(
            UnsavedDatabases(task_id=each.task.id, paths=each.unsaved_databases)
            for each in found[:HEARTBEAT_DATABASE_TASKS_MAX]
        )

    async def close(self) -> None:
        self._is_closed = True
        await self._owner.close()

    async def _search_until_exit(self, entry: ManagedTask) -> None:
        exited, delay_s = self._exits[entry.task.id], FIRST_DELAY_S
        is_last = False
        while not is_last:
            await wait_at_most(delay_s, exited)
            is_last = exited.is_set() or not any(each is entry for each in self._list_tasks())
            async with self._lock:
                await search_task(entry)
            delay_s = min(2 * delay_s, DELAY_MAX_S)
        del self._exits[entry.task.id]
