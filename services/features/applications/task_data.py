"""Keeps a release from deleting the databases and the newly persistent paths of running tasks."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.features.applications.workflows.data.carried_data import protect_files
from swarmbus.features.applications.workflows.data.persistent_paths import parse_persistent_paths
from swarmbus.features.applications.workflows.data.written_files import (
    fetch_files,
    list_running_tasks,
    report_files,
    report_retained,
)
from swarmbus.features.releases.interface.planning import TaskDataPart
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.workloads.app_variables import PERSISTENT_PATHS
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path, is_covered, list_persistent_paths
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables


async def _report_before_removal(context: Context, services: Sequence[Service]) -> bool:
    found = [each for each in await fetch_files(context, services) if not each.is_from_job]
    return report_retained(context, found, "deploy the application again, and then ")


async def _list_pending_paths(context: Context, variables: AppVariables, processes: Sequence[Service]) -> list[str]:
    """Return the persistent paths of the variables that running tasks don't have on a volume yet."""
    try:
        entries = parse_persistent_paths(variables.values.get(PERSISTENT_PATHS, "").split(","))
    except InvalidArgument:  # The record is a config, so it can have a value that no deployment can apply.
        return []
    pending: set[str] = set()
    for process in processes:
        kept = (*list_persistent_paths(process.spec), *(each.target for each in process.spec.task.container.mounts))
        lacking = [each for each in entries if not is_covered(each, kept)]
        if lacking and await list_running_tasks(context, process):
            pending.update(map(get_entry_path, lacking))
    return sorted(pending)


PART = TaskDataPart(
    protect=protect_files,
    list_pending_paths=_list_pending_paths,
    report_after_release=report_files,
    report_before_removal=_report_before_removal,
)
