"""Finds the processes that a change to an application's record affects, and builds their specs."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.apps.rendering import render_changed
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_permitted_completion,
    is_migration,
    is_unscheduled_job,
)
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes


async def list_lasting_processes(context: Context, app: str) -> list[Service]:
    """Return an application's processes, except those that run once, because an update would run them again."""
    processes = [each for each in await list_app_processes(context, app) if not is_unscheduled_job(each.spec)]
    ids = tuple(each.id for each in processes if get_permitted_completion(each.spec) is Completion.ONCE)
    tasks = await context.client.tasks.list(Filters(service_ids=ids)) if ids else ()
    return [x for x in processes if not is_migration(x, [task for task in tasks if task.service_id == x.id])]


async def render_change(
    context: Context, specs: Sequence[ServiceSpec], old: App, change: AppChange
) -> Sequence[ServiceSpec]:
    """Return the processes' specs after a change."""
    return render_changed(specs, old.apply(change), change.entries, await fetch_admin_only(context, specs))
