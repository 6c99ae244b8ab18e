"""Finds the processes that a change to an application's variables record affects, and builds their specs."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.attachment_keys import is_variable_key
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import VariableChanges
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_permitted_completion,
    is_migration,
    is_unscheduled_job,
)
from swarmbus.kit.model.workloads.setting_entries import describe_routing_entry
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes
from swarmbus.operations.variables_record import AppVariables, add_settings, add_variables, apply_changes


async def list_lasting_processes(context: Context, app: str) -> list[Service]:
    """Return an application's processes, except those that run once, because an update would run them again."""
    processes = [each for each in await list_app_processes(context, app) if not is_unscheduled_job(each.spec)]
    ids = tuple(each.id for each in processes if get_permitted_completion(each.spec) is Completion.ONCE)
    tasks = await context.client.tasks.list(Filters(service_ids=ids)) if ids else ()
    return [x for x in processes if not is_migration(x, [task for task in tasks if task.service_id == x.id])]


async def apply_record_changes(
    context: Context, specs: Sequence[ServiceSpec], old: AppVariables, changes: VariableChanges
) -> Sequence[ServiceSpec]:
    """Return the processes' specs after these changes. Only a change to a variable replaces their tasks."""
    new, admin_only = apply_changes(old, changes), await fetch_admin_only(context, specs)
    if any(map(is_variable_key, changes.values)):
        specs = [add_variables(each, new, admin_only) for each in specs]
    return add_settings(specs, new, admin_only) if any(map(describe_routing_entry, changes.values)) else specs
