"""Keeps a release from deleting the SQLite databases and the newly persistent paths of running tasks."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from swarmbus.features.applications.workflows.data.carried_data import carry_data_over, check_excluded_data
from swarmbus.features.applications.workflows.data.persistent_paths import parse_persistent_paths
from swarmbus.features.applications.workflows.data.saved_databases import save_databases
from swarmbus.features.applications.workflows.data.unsaved_databases import (
    UnsavedDatabase,
    list_running_tasks,
    search_services,
    warn_after_deployment,
)
from swarmbus.features.releases.interface.planning import TaskDataPart
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path, is_covered, list_persistent_paths
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables
from swarmbus.spec.stack.file import StackFile


class _FoundDatabases(NamedTuple):
    """Implements ``UnsavedFiles``."""

    context: Context
    databases: Sequence[UnsavedDatabase]

    @property
    def is_in_running_task(self) -> bool:
        return any(each.task is not None for each in self.databases)

    async def save(
        self,
        stack: str,
        replaced: Container[str],
        *,
        carried: Sequence[str] = (),
        may_drop: bool | None = None,
        can_store: bool = True,
        is_dry_run: bool = False,
    ) -> None:
        found = [each for each in self.databases if each.service.name in replaced]
        await save_databases(
            self.context, stack, found, carried=carried, may_drop=may_drop, can_store=can_store, is_dry_run=is_dry_run
        )

    async def carry_over(self, file: StackFile, *, may_drop: bool) -> None:
        await carry_data_over(self.context, file, self.databases, may_drop=may_drop)


async def _search(context: Context, services: Sequence[Service]) -> _FoundDatabases:
    return _FoundDatabases(context, await search_services(context, services))


async def _list_pending_paths(context: Context, variables: AppVariables, processes: Sequence[Service]) -> list[str]:
    """Return the persistent paths of the variables that running tasks don't have on a volume yet."""
    try:
        entries = parse_persistent_paths(variables.values.get(PERSISTENT_PATHS, "").split(","))
    except InvalidArgument:  # An earlier release stored the value, and no deployment can apply it.
        return []
    pending: set[str] = set()
    for process in processes:
        kept = (*list_persistent_paths(process.spec), *(each.target for each in process.spec.task.container.mounts))
        lacking = [each for each in entries if not is_covered(each, kept)]
        if lacking and await list_running_tasks(context, process):
            pending.update(map(get_entry_path, lacking))
    return sorted(pending)


PART = TaskDataPart(
    check_deployment=check_excluded_data,
    search=_search,
    list_pending_paths=_list_pending_paths,
    warn_after_release=warn_after_deployment,
)
