"""Copies an application's files in advance for the next task of a service that is scaled to zero.

Each task gets its own copy of the files, which would take most of the time of a wake. When a task stops because its
service is idle, a fresh copy is therefore made from the cache. The service's next task on this node renames that copy.

Invariants:

- A standby copy never has a task's changes, and no task can reach it before it is claimed.
- A standby copy is in the stopped task's directory, so it is deleted with that task.
- Only a complete copy is claimed, and only once. Copies aren't tracked across agent restarts.
"""

from __future__ import annotations

import asyncio
import os
import stat
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.agent.drivers.api import NoSpace
from swarmbus.agent.drivers.process.app_cache import AppCache
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.runtime.files import make_directory

STANDBY: Final = "standby"


class StandbyCopy(NamedTuple):
    path: Path
    tree: str
    user: User | None


class StandbyCopies:
    def __init__(self, apps: AppCache) -> None:
        self._apps = apps
        self._copies: dict[ServiceId, tuple[StandbyCopy, asyncio.Future[bool]]] = {}

    def start_copy(self, service: ServiceId, task_dir: Path, tree: str, user: User | None) -> None:
        """Start copying in the background, unless the service has a standby copy."""
        if service not in self._copies:
            copy = StandbyCopy(task_dir / STANDBY, tree, user)
            done = asyncio.get_running_loop().run_in_executor(self._apps.threads, self._write_copy, copy)
            self._copies[service] = copy, done

    def claim(self, service: ServiceId, task_dir: Path) -> StandbyCopy | None:
        """Move a service's standby copy into a new task's directory. Return None if there is no complete copy."""
        found = self._copies.get(service)
        if found is None or not found[1].done():
            return None
        copy, done = self._copies.pop(service)
        try:
            if not done.result():
                return None
            make_directory(task_dir)
            return copy._replace(path=copy.path.rename(task_dir / STANDBY))
        except OSError:
            return None

    async def release(self, task_dir: Path) -> None:
        """Stop using the directory of a task that is being removed."""
        for service, found in list(self._copies.items()):
            if found[0].path.parent == task_dir:
                await asyncio.shield(found[1])
                if self._copies.get(service) is found:
                    del self._copies[service]

    def provide_app_files(self, work_dir: Path, tree: str, user: User | None, copy: StandbyCopy | None) -> None:
        """Fill a task's directory with an application's files, from a claimed copy if it matches. Blocks."""
        if copy is not None:
            # The privileges must match, because only a task that isn't root may get hard links into the cache.
            matches = copy.tree == tree and _is_unprivileged(copy.user) == _is_unprivileged(user)
            if matches and not os.listdir(work_dir):
                _reset_times_and_owner(str(copy.path), user)
                status = work_dir.stat()
                os.chown(copy.path, status.st_uid, status.st_gid)
                copy.path.chmod(stat.S_IMODE(status.st_mode))
                copy.path.rename(work_dir)
                return
            remove_tree(str(copy.path))
        self._apps.copy_app_to_task_directory(work_dir, tree, user)

    def _write_copy(self, copy: StandbyCopy) -> bool:
        try:
            remove_tree(str(copy.path))
            copy.path.mkdir(mode=0o700)
            self._apps.copy_app_to_task_directory(copy.path, copy.tree, copy.user)
        except OSError, NoSpace:
            remove_tree(str(copy.path))  # The disk may be full. The next task then copies the files itself.
            return False
        return self._apps.cached_directory_path(copy.tree).is_dir()


def _is_unprivileged(user: User | None) -> bool:
    return user is not None and user.uid != 0


def _reset_times_and_owner(top: str, user: User | None) -> None:
    """Give the files the times and the owner that a new copy would have. Hard links into the cache keep their owner."""
    uid, gid = (os.geteuid(), os.getegid()) if user is None else (user.uid, user.gid)
    for _, directories, files, parent in os.fwalk(top):
        for name in (*directories, *files):
            status = os.stat(name, dir_fd=parent, follow_symlinks=False)
            os.utime(name, dir_fd=parent, follow_symlinks=False)
            is_shared = stat.S_ISREG(status.st_mode) and status.st_nlink > 1
            if not is_shared and (status.st_uid, status.st_gid) != (uid, gid):
                os.chown(name, uid, gid, dir_fd=parent, follow_symlinks=False)
