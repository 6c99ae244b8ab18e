"""Warns about a migration that failed in a task that runs, as after the Procfile line ``web: migrate; server``."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from swarmbus.features.applications.core.log_errors import has_failed_migration
from swarmbus.features.applications.core.log_hints import LINE_LENGTH_MAX, list_log_hints
from swarmbus.features.applications.detection.procfile import extract_shell_line
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.specs import get_argv
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

_SEARCHED_LINES: Final = 1000


async def list_migration_warnings(context: Context, stack: str, scope: HintScope) -> list[str]:
    """Return the lines to print. Of each process, the oldest running task is checked, which migrated first."""
    found: list[str] = []
    with suppress(SwarmError):
        for service in (each for each in await list_stack_services(context, stack) if is_app_process(each.spec)):
            tasks = await context.client.services.tasks(service.id)
            running = (each for each in tasks if is_task_serving(each))
            if (task := min(running, key=lambda each: each.meta.created_at, default=None)) is None:
                continue
            container = service.spec.task.container
            command = extract_shell_line(get_argv(container)) or ""
            lines = [each[:LINE_LENGTH_MAX] for each in await context.client.last_log_lines(task.id, _SEARCHED_LINES)]
            # In a full log, the first lines may be from long after the start.
            if has_failed_migration(command if len(lines) < _SEARCHED_LINES else "", lines):
                found += (
                    f"WARNING: a migration failed in {service.name}, which started anyway, so its tables may be missing "
                    "or outdated",
                    f"  hint: run `swarmctl logs {task.id}` for the error",
                    "  hint: to make such a failure stop the deployment, join the commands with && instead of ; or ||, "
                    "or start their script with `set -e`",
                    *(f"  hint: {hint}" for hint in list_log_hints(service.spec, lines, scope)),
                )
    return found
