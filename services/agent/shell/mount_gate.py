"""Rejects a task if one of its mounts isn't what the leader expects on this node.

- A volume that an operator chose must not be a host volume (``dispatcher/core/permissions/operator_volumes.py``).
- A bind mount whose data was last on another node must already exist (``dispatcher/core/local_volumes/bind_directories.py``). An
  unchanged directory that this node created for a task doesn't count. ``worker/created-directories.json`` lists those.
- A bind mount that was used before must still have its data (``core/bind_sources.py``).

The rules are checked before a task is prepared, because an engine can already write to a mount then, and again before
it starts.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from swarmbus.agent.core.bind_sources import SourceRecord, check_source, is_same_source
from swarmbus.agent.core.task_bundle import NodeFacts, expand_bind_mounts
from swarmbus.agent.core.templates import TemplateError
from swarmbus.agent.core.volume_locks import NO_ASSIGNMENT_MESSAGE
from swarmbus.agent.core.worker import AssignmentTracker
from swarmbus.agent.drivers.api import Rejected, Temporary
from swarmbus.agent.drivers.local_volumes import build_missing_directory_error, should_create_bind_source
from swarmbus.agent.shell.bind_sources import SourceRecords, inspect_source
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.agent.shell.host_volumes import HostVolumeTracker
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.messages.session import AssignedTask
from swarmbus.kit.model.networking.network_rules import WITHOUT_ENGINE
from swarmbus.kit.model.states import MountType, TaskState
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
        self._sources = SourceRecords(Path(node.volumes_dir).with_name("bind-sources.json"))

    def load(self, entries: Iterable[ManagedTask]) -> dict[str, bool]:
        """Load the records, and add the paths of stored tasks that have run without one, as before an upgrade.

        Returns those paths for ``adopt_sources``, each with whether a running task has it.
        """
        self._sources.load()
        added: dict[str, bool] = {}
        for entry in sorted(entries, key=lambda each: each.task.meta.created_at):
            if entry.machine.handle is None and not entry.was_running:
                continue
            for path in self._list_sources(entry).values():
                record = self._sources.get(path) or SourceRecord()
                if record.accepted is None and not record.is_used:
                    self._sources.put(path, SourceRecord(used_at=entry.task.meta.created_at))
                if record.accepted is None:
                    added[path] = added.get(path, False) or entry.was_running
        return added

    async def adopt_sources(self, paths: Mapping[str, bool]) -> None:
        """Record the sources that evidently have the tasks' data. A network file system can block this indefinitely."""
        await self._sources.save()
        for path, is_in_use in paths.items():
            found, record = await asyncio.to_thread(inspect_source, path), self._sources.get(path)
            if found and not found.is_missing and (found.entries or is_in_use) and record and record.accepted is None:
                self._sources.put(path, SourceRecord(accepted=found))
                await self._sources.save()

    def list_required_directories(self, entry: ManagedTask) -> dict[str, str]:
        """Return the sources that a task's driver must not create, each with the other node that has its data, if any."""
        assigned = self._assignments().get_assignment(entry.task.id)
        if assigned is None:
            return {}
        sources = self._list_sources(entry, assigned.unpinned_directories)
        used = (source for source, path in sources.items() if self._find_record(assigned, source, path).is_used)
        return dict.fromkeys(used, "") | assigned.required_directories

    def _list_sources(self, entry: ManagedTask, unpinned: Collection[str] = ()) -> dict[str, str]:
        """Return the paths of a task's bind mounts that can have data, by their sources in the spec."""
        if not any(each.type is MountType.BIND for each in entry.spec.task.container.mounts):
            return {}
        with suppress(TemplateError):  # Such a task never starts.
            binds = expand_bind_mounts(entry.task, entry.spec, self._node)
            return {
                source: os.path.normpath(mount.source)
                for source, mount in binds.items()
                if source not in unpinned and not source.endswith(".sock") and entry.task.id not in mount.source
            }
        return {}

    def _find_record(self, assigned: AssignedTask, source: str, path: str) -> SourceRecord:
        """Return a path's record. The leader's counts if the node has none, or if the data is on another node."""
        record, used_at = self._sources.get(path), assigned.used_directories.get(source)
        is_first_use = record == SourceRecord() and source not in assigned.required_directories
        if record is None or not (record.accepted or record.is_used or is_first_use):
            return SourceRecord(used_at=used_at, rejected=None if record is None else record.rejected)
        if record.used_at is not None and used_at is not None:
            return msgspec.structs.replace(record, used_at=min(record.used_at, used_at))
        return record

    async def _check_sources(self, entry: ManagedTask, assigned: AssignedTask) -> None:
        """Raise Rejected if a bind mount's source isn't the one that earlier tasks used."""
        errors: list[Rejected] = []
        for source, path in self._list_sources(entry, assigned.unpinned_directories).items():
            found, is_created = await asyncio.to_thread(inspect_source, path), await self._created.is_unchanged(path)
            record = self._find_record(assigned, source, path)
            # The agent may not see the files that an engine sees, so the engine reports a missing directory itself.
            is_left_to_engine = entry.spec.task.driver not in WITHOUT_ENGINE and record.accepted is None
            if found is None or (found.is_missing and record.is_used and is_left_to_engine):
                continue
            # A directory that was created for another mount doesn't replace the data.
            is_substitute = is_created and record.accepted is not None and not is_same_source(record.accepted, found)
            record = check_source(record, found.as_missing() if is_substitute and record.is_used else found)
            # Don't store the leader's record of one service, which would then apply to every service on this node.
            is_own = record.rejected is None or (self._sources.get(path) or SourceRecord()).is_used
            self._sources.put(path, record if is_own else SourceRecord(rejected=record.rejected))
            if record.rejected is not None:
                errors.append(build_missing_directory_error(path, assigned.required_directories.get(source, "")))
        await self._sources.save()
        if errors:
            raise errors[0]

    async def _record_first_use(self, entry: ManagedTask, assigned: AssignedTask) -> None:
        """Record the sources that a driver has just created, or that a started container has beyond the agent's view."""
        for path in self._list_sources(entry, assigned.unpinned_directories).values():
            if self._sources.get(path) != SourceRecord():
                continue
            found = await asyncio.to_thread(inspect_source, path)
            if found is not None and not found.is_missing:
                self._sources.put(path, SourceRecord(accepted=found))
            elif entry.machine.status.state is TaskState.STARTING:
                self._sources.put(path, SourceRecord(used_at=entry.task.meta.created_at))
        await self._sources.save()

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
                raise Rejected(Reason(code=ReasonCode.HOST_VOLUME_DENIED, subject=name))
        await self._check_sources(entry, assigned)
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
        await self._record_first_use(entry, assigned)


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
