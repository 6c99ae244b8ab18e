"""Reports the SQLite databases that an application writes outside its volumes.

A running task is searched on request. If that fails, or the task has finished, the leader has the result of its node's
last search. A node or a leader of an earlier release yields nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.releases.interface.values import HintScope
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.task_reports import DATABASES_MAX, SEARCH_DATABASES_COMMAND
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.persistent_paths import (
    find_entry_for_database,
    format_database_remedy,
    is_covered,
)
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

SEARCH_TIMEOUT_S: Final = 10.0
SEARCHED_TASKS_MAX: Final = 8
"""The number of a service's tasks that are searched on request."""


class UnsavedDatabase(NamedTuple):
    service: Service
    path: str
    task: Task | None = None
    """The running task that has the file."""

    @property
    def entry(self) -> str:
        """The entry of ``PERSISTENT_PATHS`` that would keep the file, or an empty string."""
        return find_entry_for_database(self.service.spec.task, self.path)

    def is_inside(self, entries: Sequence[str]) -> bool:
        return is_covered(self.path if self.path.startswith("/") else self.entry or ".", entries)


async def list_running_tasks(context: Context, service: Service) -> list[Task]:
    tasks = await context.client.services.tasks(service.id)
    return sorted((x for x in tasks if x.status.state is TaskState.RUNNING), key=lambda each: each.slot)


async def search_services(context: Context, services: Sequence[Service]) -> list[UnsavedDatabase]:
    """Return the databases of the services that are built from source. Each task's search has its own timeout."""
    processes = {each.id: each for each in services if is_app_process(each.spec)}
    found: list[UnsavedDatabase] = []
    running: dict[str, Task] = {}
    searched = set()

    async def search(service: Service, task: Task) -> None:
        with suppress(SwarmError, TimeoutError):
            async with asyncio.timeout(SEARCH_TIMEOUT_S):
                code, output, _ = await context.client.exec.run(task.id, SEARCH_DATABASES_COMMAND)
            if code == 0:
                searched.add(task.id)
                lines = output.decode(errors="replace").splitlines()[:DATABASES_MAX]
                found.extend(UnsavedDatabase(service, sanitize_status_text(each), task) for each in lines)

    with suppress(SwarmError, TimeoutError):
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            reports = await context.client.services.unsaved_databases(*processes) if processes else ()
        for service in processes.values():
            with suppress(SwarmError, TimeoutError):
                async with asyncio.timeout(SEARCH_TIMEOUT_S):
                    tasks = await list_running_tasks(context, service)
                running.update((each.id, each) for each in tasks)
                await asyncio.gather(*(search(service, task) for task in tasks[:SEARCHED_TASKS_MAX]))
        for report in (each for each in reports if each.task_id not in searched):
            service, task = processes[report.service_id], running.get(report.task_id)
            found += (UnsavedDatabase(service, path, task) for path in report.unsaved_databases)
    return sorted(found, key=lambda each: (each.path, each.service.name, each.task.slot if each.task else 0))


async def warn_after_deployment(context: Context, stack: str, scope: HintScope = HintScope()) -> None:
    with suppress(SwarmError):
        if found := await search_services(context, await list_stack_services(context, stack)):
            is_offered = Fixable.SQLITE in scope.offered and all(each.entry and each.task for each in found)
            print_warning(context, found, "that data is lost at every restart and deployment", has_hint=not is_offered)


def print_warning(
    context: Context, found: Sequence[UnsavedDatabase], consequence: str, kept: str = "it", *, has_hint: bool = True
) -> None:
    paths = list(dict.fromkeys(each.path for each in found))
    writers = list(dict.fromkeys(each.service.name for each in found))
    spec = min((each.service.spec for each in found), key=is_unscheduled_job)
    note = context.output.print_to_stderr
    note(
        f"warning: DATA LOSS: {' and '.join(writers)} wrote the SQLite database {', '.join(paths)} outside a volume; "
        f"{consequence}"
    )
    if has_hint:
        note(f"  hint: to keep {kept}, {format_database_remedy(spec, paths)}")
