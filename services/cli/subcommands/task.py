"""``swarmctl task``: lists, inspects, and removes tasks."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.filters import add_task_list_flags
from swarmbus.cli.formatting.inspect_views import format_task_details
from swarmbus.cli.formatting.listing import print_object_details
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    add_format_flags,
    add_no_resolve_flag,
    argument,
    boolean_flag,
)
from swarmbus.cli.subcommands.service import print_tasks
from swarmbus.kit.model.states import TaskState


@declare_command(
    "ls",
    "list tasks",
    boolean_flag("-a", "--all", help="include stopped tasks"),
    add_task_list_flags,
    aliases=("list",),
)
async def _list_tasks(context: Context, flags: argparse.Namespace) -> None:
    found = await context.client.tasks.list_with_specs()
    tasks = [
        task
        for task in found.tasks
        if flags.all or (task.status.state <= TaskState.RUNNING and task.desired_state <= TaskState.RUNNING)
    ]
    services = () if flags.no_resolve and not flags.filter else await context.client.services.list(stale=True)
    await print_tasks(context, services, tuple(tasks), found.specs, flags)


@declare_command(
    "inspect",
    "show a task",
    argument("task", metavar="TASK", help="task ID or ID prefix"),
    add_format_flags,
    add_no_resolve_flag,
)
async def _inspect_task(context: Context, flags: argparse.Namespace) -> None:
    reply = await context.client.tasks.get(flags.task)
    name: str = reply.task.service_id
    if reply.spec is not None and not flags.no_resolve:
        name = reply.spec.annotations.name
    nodes = await context.fetch_node_names(resolve=not flags.no_resolve)
    print_object_details(context, flags, reply, lambda: format_task_details(reply, service_name=name, nodes=nodes))


@declare_command(
    "rm",
    "delete tasks immediately; their services start replacements",
    argument("tasks", nargs="+", metavar="TASK", help="task ID or ID prefix"),
    aliases=("remove",),
)
async def _remove_tasks(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    return await context.apply_to_each(flags.tasks, context.client.tasks.remove)


COMMANDS = (
    _list_tasks,
    _inspect_task,
    _remove_tasks,
)
