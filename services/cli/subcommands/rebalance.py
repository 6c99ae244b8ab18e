"""``swarmctl rebalance``: moves running tasks to less loaded nodes, a few at a time."""

from __future__ import annotations

import argparse
import asyncio
from contextlib import aclosing

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    UsageError,
    add_json_flag,
    argument,
    boolean_flag,
    ignored_flags,
)
from swarmbus.kit.messages.rebalance import Move, RebalanceReply
from swarmbus.kit.model import parsing
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.spec.error_collector import ErrorCollector

HEADER = ("SERVICE", "SLOT", "FROM", "TO")
BALANCED_MESSAGE = "nothing to move: the nodes are as balanced as possible"


@declare_command(
    "rebalance",
    "move running tasks to balance the nodes",
    argument("services", nargs="*", metavar="SERVICE", help="services to rebalance (default: all replicated services)"),
    boolean_flag("--dry-run", help="show which tasks would move, without moving them"),
    argument(
        "--parallelism",
        metavar="NUMBER",
        help="number of tasks to move at a time (default: the cluster's --rebalance-parallelism, or 1)",
    ),
    argument("--delay", metavar="DURATION", help="delay between batches of task moves (default 0s)"),
    add_json_flag,
    ignored_flags("--delay", with_flag="--dry-run"),
)
async def _rebalance_tasks(context: Context, flags: argparse.Namespace) -> None:
    if flags.json and not flags.dry_run:
        raise UsageError("--json is supported only for a rebalance plan", "add --dry-run")
    reading = ErrorCollector()
    parallelism = reading.parse_or_default(parsing.parse_int, flags.parallelism, "--parallelism", 0)
    delay_s = reading.parse_or_default(parsing.parse_duration_s, flags.delay, "--delay", 0.0)
    reading.raise_if_errors()
    reply = await context.client.rebalance(*flags.services, plan=flags.dry_run, parallelism=parallelism)
    if flags.json:
        context.output.print_line(to_json(reply))
        return
    if flags.dry_run or not (reply.moves or reply.under_way):
        if reply.moves:
            context.output.table(HEADER, [_build_move_row(move) for move in reply.moves])
        else:
            context.output.print_line(BALANCED_MESSAGE)
        return
    moved = 0
    while reply.moves or reply.under_way:
        for move in reply.moves:
            context.output.print_line(
                replace_control_chars(
                    f"{move.service_name}.{move.slot} moves from {move.source_name} to {move.target_name}"
                )
            )
        await _wait_for_round(context, reply)
        moved += len(reply.moves)
        await asyncio.sleep(delay_s)
        reply = await context.client.rebalance(*flags.services, plan=False, parallelism=parallelism)
    context.output.print_line(f"{moved} moved; the nodes are as balanced as possible")


async def _wait_for_round(context: Context, reply: RebalanceReply) -> None:
    """Wait until every move in a round has finished, that is, until its new task runs or one of its two tasks stops."""
    successors = {*reply.under_way, *(move.successor for move in reply.moves)}
    slot_of = {move.task_id: move.successor for move in reply.moves}
    async with aclosing(context.client.watch(tables=("task",), version=reply.version)) as changes:
        async for change in changes:
            task = change.object
            assert isinstance(task, Task)
            if change.action == "remove" or _is_task_move_finished(task, successors):
                successors -= {TaskId(task.id), slot_of.get(task.id)}
            if not successors:
                return


def _is_task_move_finished(task: Task, successors: set[TaskId | None]) -> bool:
    is_stopped = task.desired_state > TaskState.COMPLETE or task.status.state.terminal
    return is_stopped or (task.id in successors and task.status.state is TaskState.RUNNING)


def _build_move_row(move: Move) -> tuple[str, ...]:
    return move.service_name, str(move.slot), move.source_name, move.target_name


COMMANDS = (_rebalance_tasks,)
