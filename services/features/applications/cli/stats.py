"""Extends ``swarmctl stats`` to applications."""

from __future__ import annotations

import argparse

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import CommandExtension
from swarmbus.cli.framework.task_selection import list_running_tasks
from swarmbus.features.applications.cli.app_argument import add_app_argument, extract_apps
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.workloads.completion import is_unscheduled_job


async def _select_processes(context: Context, flags: argparse.Namespace) -> None:
    for app, processes in (await extract_apps(context, flags)).items():
        if flags.since is not None:
            selected = [each for each in processes if not is_unscheduled_job(each.spec)] or processes
        elif not (selected := [each for each in processes if await list_running_tasks(context.client, each)]):
            raise FailedPrecondition(
                f"application {app} has no running task", hint=f"`swarmctl app info {app}` shows its status"
            )
        flags.refs += (each.id for each in selected)


EXTENSION = CommandExtension(arguments=add_app_argument, prepare=_select_processes)
