"""``swarmctl stats``: streams the resource usage of tasks."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import AsyncExitStack, aclosing

from swarmbus.cli.formatting.json_view import serialize_json_for_stdout, to_json_value
from swarmbus.cli.formatting.output import Row
from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag
from swarmbus.cli.framework.task_selection import TASK_HELP, find_task, list_running_tasks
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.exec import Measured
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.languages.time_format import size
from swarmbus.kit.runtime import lazy_event_loop
from swarmbus.operations.scaling import build_no_task_error

INTERVAL_S = 1.0
HEADER = ("TASK", "CPU", "MEMORY", "PROCESSES")
_CLEAR_SCREEN = "\x1b[H\x1b[J"
"""The terminal escape sequence that moves the cursor to the top and clears the screen."""


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "refs", nargs="+", metavar="TASK", help=f"{TASK_HELP}; a service selects all of its running tasks"
    )
    add_boolean_flag(parser, "--no-stream", help="print one measurement and exit")
    add_boolean_flag(parser, "--json", help="print a line of JSON for each measurement")


async def _stream_task_stats(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    names = await _resolve_task_names(context, flags.refs)
    await lazy_event_loop.ensure_started()
    context.output.on_interrupt = "stopped measuring"
    outcome = CommandExitCode.OK
    before: dict[TaskId, Measured] = {}
    async with AsyncExitStack() as stack:
        feeds = {
            task: await stack.enter_async_context(aclosing(context.client.exec.stats(task, INTERVAL_S)))
            for task in names
        }
        while feeds:
            rows: list[Row] = []
            for task, measured in zip(
                list(feeds), await asyncio.gather(*map(_read_next_measurement, feeds.values())), strict=True
            ):
                if isinstance(measured, SwarmError):
                    print_error_with_hints(context.output, measured)
                    outcome = exit_code_for_error(measured)
                if not isinstance(measured, Measured):
                    del feeds[task]
                    continue
                if flags.json:
                    context.output.print_line(
                        serialize_json_for_stdout({"task": task, "name": names[task], **to_json_value(measured)})
                    )
                elif task in before:
                    rows.append(_build_stats_row(names[task], before[task], measured))
                before[task] = measured
            if rows:
                _print_stats_table(context, rows, again=not flags.no_stream)
            context.output.out.flush()
            if flags.no_stream and (rows or flags.json):
                break
    return outcome


async def _resolve_task_names(context: Context, refs: list[str]) -> Mapping[TaskId, str]:
    names: dict[TaskId, str] = {}
    for ref in refs:
        try:
            service = await context.client.services.get(ref)
        except (NotFound, FailedPrecondition):
            reply = await find_task(context, ref)
            name = reply.task.service_id if reply.spec is None else reply.spec.annotations.name
            names[reply.task.id] = f"{name}.{reply.task.slot or reply.task.node_id}"
            continue
        running = await list_running_tasks(context.client, service)
        if not running:
            raise build_no_task_error(service)
        name = service.name
        names |= {task.id: f"{name}.{task.slot or task.node_id}" for task in running}
    return names


async def _read_next_measurement(feed: AsyncGenerator[Measured, None]) -> Measured | SwarmError | None:
    """Return the next measurement, the error that prevented it, or None if the task has exited."""
    try:
        return await anext(feed, None)
    except SwarmError as error:
        return error


def _build_stats_row(name: str, before: Measured, now: Measured) -> Row:
    seconds = now.at - before.at
    share = max(0.0, now.cpu_s - before.cpu_s) / seconds if seconds > 0 else 0.0
    return name, f"{share:.1%}", size(now.memory_bytes), str(now.pids)


def _print_stats_table(context: Context, rows: list[Row], *, again: bool) -> None:
    if again and context.output.out.isatty():
        context.output.out.write(_CLEAR_SCREEN)
    context.output.table(HEADER, rows)


COMMANDS = (
    Command(
        name="stats", summary="show live resource usage of tasks", arguments=_add_arguments, run=_stream_task_stats
    ),
)
