"""Fetches and reports the files that an application writes outside its volumes, and those that nodes keep of it.

A running task is searched on request. The leader has the other results, as of each node's last heartbeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from swarmbus.features.applications.workflows.data.persistent_paths import ENTRIES_MAX, parse_persistent_paths
from swarmbus.kit.errors import InvalidArgument, NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.task_reports import SEARCH_FILES_COMMAND
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads import written_files as model
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.persistent_paths import list_persistent_paths
from swarmbus.kit.model.workloads.written_files import WrittenFiles, WrittenPath, format_paths
from swarmbus.operations.admin_only import select_most_trusted
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes
from swarmbus.operations.variables_record import fetch_variables

SEARCH_TIMEOUT_S: Final = 20.0
ADDED_ENTRIES_MAX: Final = ENTRIES_MAX - 8
"""Observed files leave some entries for databases and declared paths."""
SEARCHES_MAX: Final = 16
"""The number of concurrent searches."""


class TaskFiles(NamedTuple):
    files: WrittenFiles
    node: NodeId
    service: Service | None = None
    task: Task | None = None
    is_movable: bool = True
    """False if the task's node doesn't respond, or can't read its files."""

    @property
    def is_in_use(self) -> bool:
        return not self.files.retained_at and self.task is not None and _is_running(self.task)

    @property
    def is_from_job(self) -> bool:
        """Whether a one-time job wrote the files, which it can do again."""
        return self.service is not None and is_unscheduled_job(self.service.spec)

    @property
    def is_current(self) -> bool:
        """Whether the files are in use, or are from the current version of a one-time job."""
        is_latest = self.task and self.service and self.task.spec_version == self.service.spec_version
        return self.is_in_use or bool(self.is_from_job and is_latest)

    @property
    def databases(self) -> list[WrittenPath]:
        return [each for each in self.files.paths if each.has_database]

    def find_entry(self, written: WrittenPath) -> str:
        """Return the valid entry of ``PERSISTENT_PATHS`` that would keep a path, or an empty string."""
        with suppress(InvalidArgument):
            if self.service is not None:
                return "".join(parse_persistent_paths([model.find_entry(self.service.spec.task, written)]))
        return ""


def _is_running(task: Task) -> bool:
    is_started = task.status.state is TaskState.RUNNING or (task.status.state is TaskState.STARTING and task.status.pid)
    return bool(is_started) and is_task_active(task)


async def list_running_tasks(context: Context, service: Service) -> list[Task]:
    return list(filter(_is_running, await context.client.services.tasks(service.id)))


async def fetch_files(context: Context, services: Sequence[Service]) -> list[TaskFiles]:
    """Return the files of a stack's running tasks, even if they have none, and its retained files, the smallest first."""
    if not (processes := {each.id: each for each in services if is_app_process(each.spec)}):
        return []
    client, by_name = context.client, {each.name: each for each in processes.values()}
    tasks = {str(each.id): each for each in await client.tasks.list(Filters(service_ids=tuple(processes)))}
    found: dict[str, TaskFiles] = {}
    fresh: dict[str, TaskFiles] = {}
    limit = asyncio.Semaphore(SEARCHES_MAX)

    def describe(files: WrittenFiles, node: NodeId) -> TaskFiles:
        service = by_name.get(files.service_name)
        return TaskFiles(
            model.mark_superseded(files, service) if service else files, node, service, tasks.get(files.id)
        )

    async def search(task: Task) -> None:
        node = task.node_id or NodeId("")
        async with limit:
            with suppress(msgspec.MsgspecError):
                output = await _search_task(context, task)
                for files in msgspec.json.decode(output, type=list[WrittenFiles]):
                    (fresh if files.id == task.id else found)[files.id] = describe(files, node)
            if task.id not in fresh and task.id not in found:
                files = WrittenFiles(id=task.id, service_name=processes[task.service_id].name)
                found[task.id] = describe(files, node)._replace(is_movable=False)

    try:
        reports = await client.services.written_files(next(iter(processes)))
    except NotFound:
        return []
    found.update((x.task_id, describe(x.written_files, x.node_id)) for x in reports if x.written_files)
    await asyncio.gather(*map(search, filter(_is_running, tasks.values())))
    return sorted(
        (found | fresh).values(),
        key=lambda x: (x.files.database_bytes, x.files.content_bytes, -x.files.retained_at, x.files.id),
    )


async def _search_task(context: Context, task: Task) -> bytes:
    with suppress(SwarmError, TimeoutError):
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            code, output, _ = await context.client.exec.run(task.id, SEARCH_FILES_COMMAND)
        return b"" if code else output
    return b""


def _needs_volume(path: model.WrittenPath) -> bool:
    """SQLite creates an empty file when it connects, as in an application that still lacks its database server."""
    is_unused = path.is_file and not path.content_bytes and path.path.endswith((".db", ".sqlite", ".sqlite3"))
    return not path.is_scratch and not is_unused


def list_entries(found: Sequence[TaskFiles]) -> list[str]:
    """Return as many entries for these files as ``PERSISTENT_PATHS`` can still take."""
    used = {*list_persistent_paths(each.service.spec) for each in found if each.service}
    entries = dict.fromkeys(
        entry for x in found for path in x.files.paths if _needs_volume(path) and (entry := x.find_entry(path))
    )
    return list(entries)[: max(0, ADDED_ENTRIES_MAX - len(used))]


async def select_trusted(context: Context, found: Sequence[TaskFiles], services: Sequence[Service]) -> list[TaskFiles]:
    """Omit the files of an operator's services from an admin-only application, where their paths would be approved."""
    trusted = await select_most_trusted(context, [each for each in services if is_app_process(each.spec)])
    return [each for each in found if each.service in trusted]


async def report_files(context: Context, app: str) -> None:
    """Report what an application's tasks have outside its volumes, and what earlier tasks had."""
    found = await fetch_files(context, await list_app_processes(context, app))
    if not (found := [each for each in found if each.files.missing_paths or each.files.problem]):
        return
    if (await fetch_variables(context.client, app)).values.get(PERSISTENT_PATHS) == "":
        found = [each for each in found if each.databases]
    is_retained = report_retained(context, [each for each in found if not (each.is_in_use or each.is_from_job)])
    current = [each for each in found if each.is_current and each.files.missing_paths]
    if specs := [each.service.spec for each in current if each.service]:
        paths, note = [*each.files.missing_paths for each in current], context.output.print_to_stderr
        note(f"warning: {app} wrote {format_paths(paths)} outside a volume; a new task starts without those files")
        if not is_retained:
            note(f"  hint: to keep them, {model.suggest_volume(min(specs, key=is_unscheduled_job), paths)}")


def report_retained(context: Context, found: Sequence[TaskFiles], first: str = "") -> bool:
    """Report the files of stopped tasks, and return whether any can be restored, after the step ``first``."""
    files, note = [each.files for each in found if each.is_movable], context.output.print_to_stderr
    for line in model.describe_losses(files):
        note(f"warning: {line}")
    if retained := [each for each in files if each.is_restorable and each.missing_paths]:
        note(f"warning: {model.describe_retained(retained)}")
        note(f"  hint: to bring them back on a volume, {first}run {model.suggest_restore(retained)}")
    return bool(retained)
