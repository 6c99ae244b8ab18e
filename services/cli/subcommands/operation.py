"""``swarmctl operation``: lists, follows, and cancels the long operations that the leader runs."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import add_json_flag, argument
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.stored_operations import OperationState
from swarmbus.kit.model.syntax.time_format import format_age
from swarmbus.operations.context import fetch_cluster_time
from swarmbus.operations.stored.submission import follow_operation


@declare_command("ls", "list active and recent operations", add_json_flag, aliases=("list",))
async def _list_operations(context: Context, flags: argparse.Namespace) -> None:
    operations = await context.client.operations.list()
    if flags.json:
        context.output.print_line(to_json(operations))
        return
    now, rows = await fetch_cluster_time(context), []
    for each in operations:
        is_incomplete = each.is_abandoned(now) if each.state.is_active else each.is_incomplete
        state = "incomplete" if is_incomplete else each.state.value
        step = "" if each.state is OperationState.SUCCEEDED else each.step
        rows.append((each.id[:12], each.scope.title, state, step, format_age(max(0.0, now - each.started_at)), each.by))
    context.output.table(("ID", "OPERATION", "STATE", "STEP", "AGE", "BY"), rows)


_REFERENCE_ARGUMENT = argument("ref", metavar="ID", help="ID or ID prefix of the operation")


@declare_command("wait", "follow an operation, and print its outcome", _REFERENCE_ARGUMENT)
async def _wait_for_operation(context: Context, flags: argparse.Namespace) -> None:
    operation = (await context.client.operations.follow(flags.ref)).operation
    if operation.is_run_by_client and operation.state.is_active:
        raise FailedPrecondition(f"cannot follow the {operation.scope.title}: a command of {operation.by} started it")
    await follow_operation(context, operation)
    context.output.print_line(f"the {operation.scope.title} succeeded")


@declare_command(
    "cancel",
    "undo an operation, or dismiss its failure",
    _REFERENCE_ARGUMENT,
    argument(
        "--force", action="store_true", help="stop the operation without undoing it, which can leave a service stopped"
    ),
)
async def _cancel_operation(context: Context, flags: argparse.Namespace) -> None:
    await context.client.operations.cancel(flags.ref, force=flags.force)
    operation = (await context.client.operations.follow(flags.ref)).operation
    context.output.print_line(flags.ref)
    if operation.state.is_active:
        context.output.print_to_stderr(operation.describe_progress())


COMMANDS = (
    _list_operations,
    _wait_for_operation,
    _cancel_operation,
)
