"""Rejects a task if one of its mounts isn't what the leader expects on this node.

- A volume that an operator chose must not be a host volume (``dispatcher/core/permissions/operator_volumes.py``).
- A bind mount whose data was last on another node must already exist (``dispatcher/core/local_volumes/bind_directories.py``). An
  unchanged directory that this node created for a task doesn't count. ``worker/created-directories.json`` lists those.

Both rules are checked before a task is prepared, because an engine can already write to a mount then, and again before
it starts.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from swarmbus.agent.core.task_bundle import NodeFacts, expand_bind_mounts
from swarmbus.agent.core.volume_locks import NO_ASSIGNMENT_MESSAGE
from swarmbus.agent.core.worker import AssignmentTracker
from swarmbus.agent.drivers.api import Rejected, Temporary
from swarmbus.agent.drivers.local_volumes import build_missing_directory_error, should_create_bind_source
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.agent.shell.host_volumes import HostVolumeTracker
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.legacy_text import format_reason
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.storage.local_volumes import DOCKER, VolumeKey, get_volume_engine
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log

DIRECTORIES_MAX = 1000
"""The number of created directories to record. The oldest ones are evicted first."""
_PENDING = "pending"
"""The mark of a directory that a driver may be creating."""
_PARENT = "parent:"
"""The prefix of the mark of a directory that was created only to contain a mount's directory."""


class CreatedDirectories:
    """The empty directories that this node's drivers created for bind mounts, each with a mark of its state."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._marks: dict[str, str] | None = None
        self._lock = asyncio.Lock()

    async def is_unchanged(self, path: str) -> bool:
        """Return whether a driver created a directory, and no process has written to it or touched it since."""
        mark = (await self._load()).get(path)
        found = "" if mark is None else await asyncio.to_thread(_mark_directory, path, mark.startswith(_PARENT))
        return bool(found) and mark in {found, _PENDING}

    @asynccontextmanager
    async def watch(self, paths: Collection[str]) -> AsyncIterator[None]:
        """Record which of these directories appear during a driver operation, even if it fails or the agent crashes."""
        missing = await asyncio.to_thread(lambda: list(filter(_is_missing, paths))) if paths else []
        parents = [
            parent
            for parent in {str(each) for path in missing for each in Path(path).parents}
            if await self.is_unchanged(parent) or await asyncio.to_thread(_is_missing, parent)
        ]
        await self._store(dict.fromkeys(missing, _PENDING))
        try:
            yield
        finally:
            await self._store(await asyncio.to_thread(_mark_directories, missing, parents) if missing else {})

    async def _load(self) -> dict[str, str]:
        async with self._lock:
            if self._marks is None:
                self._marks = await asyncio.to_thread(self._read)
            return self._marks

    def _read(self) -> dict[str, str]:
        with suppress(OSError, msgspec.MsgspecError):
            marks = msgspec.json.decode(self._file.read_bytes(), type=dict[str, str])
            return marks | _mark_directories([path for path, mark in marks.items() if mark == _PENDING])
        return {}

    async def _store(self, changes: Mapping[str, str]) -> None:
        if not changes:
            return
        await self._load()
        async with self._lock:
            marks = {**(self._marks or {}), **changes}
            self._marks = dict([(path, mark) for path, mark in marks.items() if mark][-DIRECTORIES_MAX:])
            try:
                await asyncio.to_thread(write_atomic, self._file, msgspec.json.encode(self._marks))
            except OSError as error:
                Log("tasks").warning("failed to store the list of created directories", reason=str(error))


class MountGate:
    def __init__(
        self,
        assignments: Callable[[], AssignmentTracker],
        drivers: TaskDriverRegistry,
        node: NodeFacts,
        host_volumes: HostVolumeTracker,
    ) -> None:
        self._assignments = assignments
        self._drivers = drivers
        self._node = node
        self._host_volumes = host_volumes
        self._created = CreatedDirectories(Path(node.volumes_dir).with_name("created-directories.json"))

    @asynccontextmanager
    async def admit(self, entry: ManagedTask) -> AsyncIterator[None]:
        """Check a task's mounts, and then let its driver prepare or start it. Raises Temporary or Rejected."""
        mounts = () if entry.was_running else entry.spec.task.container.mounts
        if not any(each.source and each.type in {MountType.BIND, MountType.VOLUME} for each in mounts):
            yield
            return
        assigned = self._assignments().get_assignment(entry.task.id)
        if assigned is None:
            raise Temporary(NO_ASSIGNMENT_MESSAGE)
        driver = entry.spec.task.driver
        for name in assigned.isolated_volumes:
            key = VolumeKey(engine=get_volume_engine(driver), name=name)
            if await self._host_volumes.is_host_volume(key, self._drivers.find(driver)):
                raise Rejected(format_reason(Reason(code=ReasonCode.HOST_VOLUME_DENIED, subject=name)))
        binds = expand_bind_mounts(entry.task, entry.spec, self._node)
        for source, node in assigned.required_directories.items():
            path = binds[source].source
            # The agent may not see the files that an engine sees, so the engine reports a missing directory itself.
            is_left_to_engine = driver == DOCKER and path in entry.required_directories
            is_missing = not is_left_to_engine and await asyncio.to_thread(_is_missing, path)
            if is_missing or await self._created.is_unchanged(path):
                raise build_missing_directory_error(path, node)
        optional = (each for source, each in binds.items() if source not in assigned.required_directories)
        async with self._created.watch([each.source for each in optional if should_create_bind_source(each)]):
            yield


def _is_missing(path: str) -> bool:
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _mark_directories(paths: Collection[str], parents: Collection[str] = ()) -> dict[str, str]:
    return {path: _mark_directory(path, path in parents) for path in (*paths, *parents)}


def _mark_directory(path: str, is_parent: bool) -> str:
    """Return a value that changes when a directory is replaced or touched, or an empty string if it has data."""
    with suppress(OSError), os.scandir(path) as entries:
        status = os.stat(path)
        has_data = any(not (is_parent and each.is_dir()) for each in entries)
        return "" if has_data else f"{_PARENT * is_parent}{status.st_ino}:{status.st_mtime_ns}"
    return ""
