"""Watches the files of applications' tasks, keeps them when a task exits, and moves them to volumes on request.

Invariants:

- A task's files are retained before its driver removes them, or else a record reports the loss.
- Files move only after their task has exited, while no other task of the application uses the volume, and before the
  task that requests the move starts. If the move fails, that task doesn't start.
- A task that restarts its slot on this node with the same code and access starts with the previous task's database, or
  not at all. The retained copy stays until that task has started.
"""

from __future__ import annotations

import asyncio
import dataclasses
import posixpath
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from msgspec.structs import replace

from swarmbus.agent.core.task import REMOVE_ATTEMPTS_MAX
from swarmbus.agent.core.written_files import (
    Owner,
    RetainedRecord,
    compute_lineage,
    may_receive,
    rank,
    select_inherited,
)
from swarmbus.agent.drivers import api
from swarmbus.agent.shell.driver_calls import Blocked
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.shell.written_files.merge import list_with_journals
from swarmbus.agent.shell.written_files.search import FileSearch
from swarmbus.agent.shell.written_files.store import RETAINED_S, Destination, RetainedFileStore
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.task_reports import DATABASES_MAX, HEARTBEAT_DATABASE_TASKS_MAX, UnsavedDatabases
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import SpecVersion, Task, get_spec_stack
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.persistent_paths import (
    LINKED_VOLUME,
    PATH_PATTERN,
    build_mount,
    find_app_directory,
    get_links,
    is_covered,
)
from swarmbus.kit.model.workloads.written_files import (
    PATHS_MAX,
    FileMove,
    WrittenFiles,
    WrittenPath,
    is_copy_disabled,
    read_move,
)
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.threads import await_completion

FIRST_DELAY_S: Final = 2.0
DELAY_MAX_S: Final = 10.0
"""The delay between the searches in a running task doubles up to this limit."""
SEARCH_SHARE: Final = 0.005
"""Those searches take at most this fraction of the time."""
STOP_TIMEOUT_S: Final = 60.0
EXPIRY_INTERVAL_S: Final = 3600.0
_DATABASE_IN_USE: Final = "waiting for the slot's other task, which has the database, to stop"
_PATH_LENGTH_MAX: Final = 300
_HEARTBEAT_PATHS_MAX: Final = 400


class NodeTasks(Protocol):
    @property
    def entries(self) -> Mapping[TaskId, ManagedTask]: ...
    async def controller(self, task_id: TaskId) -> api.Controller: ...
    def get_driver(self, name: str) -> api.Driver: ...
    def restart(self, entry: ManagedTask, reason: str) -> None: ...


def describe_task(task: Task, spec: SpecVersion, retained_at: float = 0.0) -> RetainedRecord:
    """Return a task's record, without paths."""
    files = WrittenFiles(
        id=task.id,
        stack=get_spec_stack(spec),
        service_name=spec.annotations.name,
        slot=task.slot,
        retained_at=retained_at,
        expires_at=retained_at and retained_at + RETAINED_S,
        has_host_access=bool(HOST_ACCESS_ONLY.describe(ServiceSpec(annotations=spec.annotations, task=spec.task))),
    )
    secrets = frozenset(each.secret_name for each in spec.task.container.secrets)
    return RetainedRecord(
        files=files,
        owner=Owner(service_id=task.service_id, secrets=secrets),
        lifetime_s=max(0.0, retained_at - task.meta.created_at),
        lineage=compute_lineage(task, spec.task, has_host_access=files.has_host_access),
    )


async def keep_files(
    store: RetainedFileStore, record: RetainedRecord, spec: SpecVersion, controller: object, whole: Collection[str] = ()
) -> FileSearch | None:
    """Keep what an exited task wrote, and all of the paths in ``whole``. Raises OSError or SwarmError."""
    files: api.OwnFiles | None
    try:
        if isinstance(controller, api.SupportsFileExport):
            files = await controller.export_own_files(await asyncio.to_thread(store.clear_export_directory), whole)
        elif not isinstance(controller, api.SupportsOwnFiles) or not (files := await controller.locate_own_files()):
            return None
        search = await _search(files, spec)
        if (
            whole
            or search.problem
            or any(each.is_file or each.is_scratch or each.content_bytes for each in search.paths)
        ):
            # A cleanup may have deleted the task's code since the first search, whose paths therefore stay.
            found = record.files.paths or search.paths
            paths = tuple(map(_sanitize_path, found))
            record = replace(record, files=replace(record.files, paths=paths, problem=search.problem))
            await _run_to_end(partial(store.keep, record, files.directory, (*(x.path for x in found), *whole)))
        return search
    finally:
        if isinstance(controller, api.SupportsFileExport):
            await _run_to_end(store.clear_export_directory)


async def _search(files: api.OwnFiles, spec: SpecVersion) -> FileSearch:
    code = files.code_directories | {find_app_directory(spec.task)}
    return await asyncio.to_thread(FileSearch, dataclasses.replace(files, code_directories=code))


def _sanitize_path(written: WrittenPath) -> WrittenPath:
    return replace(written, path=written.path.encode(errors="replace").decode())


def _run_to_end(work: Callable[[], object]) -> Awaitable[object]:
    return await_completion(asyncio.get_running_loop().run_in_executor(None, work))


def _is_watched(entry: ManagedTask) -> bool:
    return PROGRAM in entry.spec.annotations.labels and entry.machine.handle is not None


class FileKeeper:
    def __init__(self, worker_dir: Path, clock: Clock, tasks: NodeTasks) -> None:
        self._volumes_dir = worker_dir / "volumes"
        self._clock = clock
        self._tasks = tasks
        self.store = RetainedFileStore(worker_dir)
        self._owner = TaskOwner("written files")
        self._store_lock, self._search_lock = asyncio.Lock(), asyncio.Lock()
        self._exits: dict[TaskId, asyncio.Event] = {}
        self._moving_stack: str | None = None
        self._is_closed = False
        self._log = Log("files")

    async def run(self) -> None:
        while True:
            await asyncio.sleep(EXPIRY_INTERVAL_S)
            async with self._store_lock:
                await self._enforce_limits()

    async def close(self) -> None:
        self._is_closed = True
        await self._owner.close()

    # -- reports --

    def on_task_change(self, entry: ManagedTask) -> None:
        task_id = entry.task.id
        if self._is_closed or not _is_watched(entry):
            return
        if not entry.is_searched:
            entry.is_searched, self._exits[task_id] = True, asyncio.Event()
            self._owner.spawn(task_id, self._watch(entry))
        if task_id in self._exits and (entry.machine.status.state.terminal or task_id not in self._tasks.entries):
            self._exits.pop(task_id).set()

    async def _watch(self, entry: ManagedTask) -> None:
        if entry.inherited is not None:
            await self.search(entry)  # The scheduler needs the database in every heartbeat.
            async with self._store_lock:
                if record := self.store.records.get(entry.inherited.id):
                    with suppress(OSError):
                        await _run_to_end(partial(self.store.release, record, [x.path for x in entry.inherited.paths]))
        delay_s = FIRST_DELAY_S
        while (exited := self._exits.get(entry.task.id)) is not None:
            await wait_at_most(delay_s, exited)
            if not exited.is_set():
                async with self._search_lock:
                    started_at = self._clock.monotonic()
                    await self.search(entry)
                delay_s = min(2 * delay_s, max(DELAY_MAX_S, (self._clock.monotonic() - started_at) / SEARCH_SHARE))
        await self._try_to_keep(entry)

    async def search(self, entry: ManagedTask) -> None:
        """Search a running task now. If that fails, its previous result stays."""
        controller: object = entry.controller
        with suppress(OSError, SwarmError):
            if isinstance(controller, api.SupportsOwnFiles) and (files := await controller.locate_own_files()):
                search = await _search(files, entry.spec)
                if not entry.is_retained:
                    _record_search(entry, search, describe_task(entry.task, entry.spec).files)

    async def list_current(self, entry: ManagedTask) -> tuple[WrittenFiles, ...]:
        """Search a task now, and return the results for its whole stack."""
        await self.search(entry)
        stack = get_spec_stack(entry.spec)
        for other in list(self._tasks.entries.values()):
            if other.machine.status.state.terminal and other.spec.annotations.labels.get(STACK_LABEL) == stack:
                await self._try_to_keep(other)
        return tuple(_shorten(each) for each in self._list_all() if each.stack == stack)

    def list_results(self) -> tuple[WrittenFiles, ...]:
        """Return the results for a heartbeat. Services take turns, and each one starts with its most valuable files."""
        turns, queue = Counter[tuple[str, bool]](), []
        for files in sorted((each for each in self._list_all() if each.paths or each.problem), key=rank):
            turns[key := (files.service_name, bool(files.retained_at))] += 1
            queue.append((turns[key], files))
        queue = sorted(queue, key=lambda each: each[0])[:HEARTBEAT_DATABASE_TASKS_MAX]
        return tuple(_shorten(files, min(PATHS_MAX, _HEARTBEAT_PATHS_MAX // len(queue))) for _, files in queue)

    def list_databases(self) -> tuple[UnsavedDatabases, ...]:
        """Return the SQLite files for a heartbeat. Clients read them with ``services.unsaved_databases``."""
        found = (each for each in self._tasks.entries.values() if each.unsaved_databases)
        ordered = sorted(found, key=lambda each: each.task.desired_state)[:HEARTBEAT_DATABASE_TASKS_MAX]
        return tuple(UnsavedDatabases(task_id=each.task.id, paths=each.unsaved_databases) for each in ordered)

    def _list_all(self) -> Iterable[WrittenFiles]:
        searched = {x.written.id: x.written for x in self._tasks.entries.values() if x.written and not x.is_retained}
        return (searched | {key: each.files for key, each in self.store.records.items()}).values()

    # -- keeping --

    async def free_storage(self, retention: api.Retention) -> None:
        """Search the exited tasks before a cleanup deletes their code, without which any directory looks like data."""
        for entry in [each for each in self._tasks.entries.values() if each.machine.status.state.terminal]:
            await self._try_to_keep(entry)

    async def measure_storage(self, retention: api.Retention) -> tuple[api.StorageUsage, ...]:
        """Return the space of removed tasks. The files of the others are hard links, which their driver counts."""
        used = sum(each.disk_bytes for key, each in self.store.records.items() if key not in self._tasks.entries)
        return (api.StorageUsage(kind="task_files", path=str(self._volumes_dir.parent), used_bytes=used),) * bool(used)

    async def keep_before_removal(self, entry: ManagedTask) -> None:
        """Raises Temporary while another attempt may succeed."""
        entry.is_being_removed = True
        entry.changed.notify_all()
        if not (problem := await self._try_to_keep(entry)):
            return
        if entry.log_copy_attempts < REMOVE_ATTEMPTS_MAX - 1:
            raise api.Temporary(f"cannot keep the task's files: {problem}")
        self._log.error("failed to keep files of removed task", task=entry.task.id, reason=problem)
        if entry.written and entry.written.paths and entry.task.id not in self.store.records:
            files = replace(entry.written, retained_at=self._clock.wall(), problem=problem)
            async with self._store_lock:
                with suppress(OSError):
                    await _run_to_end(lambda: self.store.save(RetainedRecord(files=files)))

    async def _try_to_keep(self, entry: ManagedTask) -> str:
        """Return the reason for a failure, or an empty string."""
        if entry.is_retained or not _is_watched(entry):
            return ""
        try:
            async with self._store_lock:
                record, status = self.store.records.get(entry.task.id), entry.machine.status
                # After an agent restart, a task in the history may have been retained already, even a week ago.
                is_expired = status.state.terminal and self._clock.wall() >= status.timestamp + RETAINED_S
                is_due = record is None or bool(record.files.problem and record.files.expires_at)
                if is_due and not is_expired and not entry.is_retained:
                    await self._keep(entry)
                    await self._enforce_limits()
                entry.is_retained = True
        except (OSError, SwarmError) as error:
            return describe_exception(error)
        return ""

    async def _keep(self, entry: ManagedTask) -> None:
        record = self.store.records.get(entry.task.id) or describe_task(entry.task, entry.spec, self._clock.wall())
        whole = {*move.paths for move in self._list_moves(record)}
        if record.moves:  # Some of the task's files are now also those of a volume.
            return
        with suppress(api.TaskGone, FileNotFoundError):
            controller = await self._tasks.controller(entry.task.id)
            if search := await keep_files(self.store, record, entry.spec, controller, whole):
                _record_search(entry, search, record.files)
        entry.is_retained = True

    async def _enforce_limits(self) -> None:
        named = {*read_move(each.spec.task).sources for each in self._tasks.entries.values()}
        needed = {key for key, record in self.store.records.items() if key in named and self._list_moves(record)}
        try:
            await _run_to_end(lambda: self.store.enforce_limits(self._clock.wall(), needed))
        except OSError as error:
            self._log.warning("failed to delete retained files", reason=str(error))

    # -- moving --

    def _list_moves(self, source: RetainedRecord) -> list[FileMove]:
        return [read_move(each.spec.task) for each in self._tasks.entries.values() if _awaits(each, source)]

    async def move_before_start(self, entry: ManagedTask) -> None:
        """Run the move that a task's spec requests. Raises Temporary."""
        if entry.was_running or PROGRAM not in entry.spec.annotations.labels:
            return
        move, stack = read_move(entry.spec.task), get_spec_stack(entry.spec)
        entry.may_write = False
        if not self._list_sources(entry, move):
            await self._inherit(entry)
        if self._moving_stack == stack or self._list_sources(entry, move):
            async with self._store_lock:
                self._moving_stack = stack
                try:
                    await self._move(entry, move)
                except OSError as error:
                    raise api.Temporary(f"cannot move the application's files to its volume: {error}") from error
                finally:
                    self._moving_stack = None
        entry.may_write = True

    async def _inherit(self, entry: ManagedTask) -> None:
        """Copy the database of the slot's previous task to a new task. Raises Temporary."""
        controller: object = entry.controller
        is_disabled = is_copy_disabled(entry.spec.task)
        if is_disabled or entry.task.desired_state is not TaskState.RUNNING or entry.inherited is not None:
            return
        if not isinstance(controller, api.SupportsFileImport):
            return
        lineage = describe_task(entry.task, entry.spec).lineage
        for other in filter(_is_watched, self._list_peers(entry, lineage)):
            await self.search(other)
            has_database = other.written is not None and other.written.database_bytes > 0
            if has_database and _takes_precedence(other, entry):
                raise Blocked(_DATABASE_IN_USE)
            if has_database or other.machine.status.state.terminal:
                await self._stop([other])
                if (problem := await self._try_to_keep(other)) and has_database:
                    raise api.Temporary(f"cannot keep the previous task's database: {problem}")
        links = get_links(entry.spec.task)
        if select_inherited(self.store.records.values(), lineage, links) is None:
            return
        async with self._store_lock:
            peers = (x for x in self._list_peers(entry, lineage) if not x.machine.status.state.terminal)
            if any(x.inherited and (x.written is None or x.written.database_bytes) for x in peers):
                raise Blocked(_DATABASE_IN_USE)
            if files := select_inherited(self.store.records.values(), lineage, links):
                names = (posixpath.split(each.path) for each in files.paths)
                paths = [posixpath.join(parent, each) for parent, name in names for each in list_with_journals(name)]
                try:
                    if await controller.import_files(self.store.locate(files.id), paths):
                        entry.inherited = files
                except (OSError, SwarmError) as error:
                    raise api.Temporary(f"cannot copy the previous task's database: {error}") from error

    def _list_peers(self, entry: ManagedTask, lineage: str) -> list[ManagedTask]:
        """Return the other tasks of a lineage whose files the node doesn't have yet."""
        own = (x for x in self._tasks.entries.values() if x.task.service_id == entry.task.service_id)
        others = (x for x in own if x.task.slot == entry.task.slot and x is not entry and not x.is_retained)
        return [each for each in others if describe_task(each.task, each.spec).lineage == lineage]

    def _list_sources(self, entry: ManagedTask, move: FileMove) -> list[str]:
        def find_record(source: str) -> RetainedRecord | None:
            task = self._tasks.entries.get(TaskId(source))
            if source in self.store.records or task is None or task.task.service_id != entry.task.service_id:
                return self.store.records.get(source)
            is_expired = task.is_retained and self._clock.wall() >= task.machine.status.timestamp + RETAINED_S
            return describe_task(task.task, task.spec) if _is_watched(task) and not is_expired else None

        return [each for each in move.sources if (record := find_record(each)) and _awaits(entry, record)]

    async def _move(self, entry: ManagedTask, move: FileMove) -> None:
        if not (sources := self._list_sources(entry, move)):
            return
        receiver = describe_task(entry.task, entry.spec, self._clock.wall())
        locations = {
            path: found for path, location in move.paths.items() if (found := await self._locate(entry, location))
        }
        writers = [x for x in self._tasks.entries.values() if x.task.id in sources or _shares_volume(x, entry)]
        await self._stop([each for each in writers if each is not entry])
        for source in sources:
            if (task := self._tasks.entries.get(TaskId(source))) is not None:
                await self._keep(task)
            if source in self.store.records:
                await _run_to_end(partial(self.store.move, source, move, locations, receiver))
        self._log.info("moved files to volume", task=entry.task.id, sources=",".join(sources))

    async def _stop(self, writers: Collection[ManagedTask]) -> None:
        for each in (each for each in writers if not each.machine.status.state.terminal):
            self._tasks.restart(each, "the application's files are moving")
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                for each in writers:
                    while not each.machine.status.state.terminal and not each.is_being_removed:
                        await each.changed.wait()
        except TimeoutError:
            raise Blocked("waiting for the application's other tasks to stop, to move their files") from None

    async def _locate(self, entry: ManagedTask, location: str) -> Destination | None:
        """Return the location of a path on one of the task's own volumes for persistent paths."""
        task, stack = entry.spec.task, get_spec_stack(entry.spec)
        path, driver = posixpath.join(f"/{LINKED_VOLUME}", location), self._tasks.get_driver(task.driver)
        for mount in task.container.mounts:
            is_own = mount.source in {build_mount(stack).source, build_mount(stack, mount.target).source}
            if is_own and mount.type is MountType.VOLUME and not mount.read_only and is_covered(path, [mount.target]):
                top = self._volumes_dir / mount.source
                if isinstance(driver, api.SupportsVolumes):
                    top = Path(await driver.make_volume(mount.source))
                return Destination(top, path.removeprefix(mount.target).strip("/"), task.driver != "process")
        return None


def _awaits(entry: ManagedTask, source: RetainedRecord) -> bool:
    """Return whether a task has a permitted request for these files that isn't finished."""
    move = read_move(entry.spec.task)
    is_open = source.files.id in move.sources and move.id not in source.moves
    return is_open and may_receive(describe_task(entry.task, entry.spec), source)


def _takes_precedence(other: ManagedTask, entry: ManagedTask) -> bool:
    """Return whether a task must not stop for a new one. During an update, the leader may restart the old version."""
    is_newer = (other.spec.version, other.task.meta.created_at) > (entry.spec.version, entry.task.meta.created_at)
    return is_newer and not other.machine.status.state.terminal


def _shares_volume(other: ManagedTask, entry: ManagedTask) -> bool:
    labels, stack = other.spec.annotations.labels, entry.spec.annotations.labels.get(STACK_LABEL)
    is_started = other.may_write or other.machine.handle is not None
    is_process = PROGRAM in labels and labels.get(STACK_LABEL) == stack
    return is_started and is_process and not other.write_targets.isdisjoint(entry.write_targets)


def _record_search(entry: ManagedTask, search: FileSearch, files: WrittenFiles) -> None:
    entry.written = replace(files, paths=tuple(map(_sanitize_path, search.paths[:PATHS_MAX])), problem=search.problem)
    entry.unsaved_databases = tuple(x for x in search.sqlite_files if PATH_PATTERN.fullmatch(x))[:DATABASES_MAX]


def _shorten(files: WrittenFiles, paths_max: int = PATHS_MAX) -> WrittenFiles:
    paths = sorted(files.paths, key=lambda each: each.path in files.superseded)[:paths_max]
    superseded = tuple(each.path[:_PATH_LENGTH_MAX] for each in paths if each.path in files.superseded)
    return replace(
        files,
        superseded=superseded,
        problem=files.problem[:_PATH_LENGTH_MAX],
        paths=tuple(replace(each, path=each.path[:_PATH_LENGTH_MAX]) for each in paths),
    )
