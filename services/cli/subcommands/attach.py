"""``swarmctl attach``: attaches to the standard streams of a task's main process."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.terminal import relay_session
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import argument, boolean_flag
from swarmbus.cli.framework.task_selection import TASK_HELP, find_task
from swarmbus.kit.messages.exec import Attach


@declare_command(
    "attach",
    "attach to a task's input and output, and exit with its exit code",
    argument("task", metavar="TASK", help=TASK_HELP),
    boolean_flag("--no-stdin", help="don't attach standard input, even if the task keeps it open"),
)
async def _attach_to_task(context: Context, flags: argparse.Namespace) -> int:
    reply = await find_task(context, flags.task)
    container = None if reply.spec is None else reply.spec.task.container
    with_input = container is not None and container.open_stdin and not flags.no_stdin
    terminal = container is not None and container.tty
    if with_input and terminal:
        context.output.print_to_stderr("attached; press Ctrl-P Ctrl-Q to detach and leave the task running")
    context.output.on_interrupt = "detached without stopping the task"
    async with context.client.exec.open(reply.task.id, Attach(input=with_input)) as session:
        if not await relay_session(session, with_input=with_input, terminal=terminal, detachable=True):
            context.output.print_to_stderr("\ndetached; the task is still running")
            return CommandExitCode.OK
    return session.exit_code or CommandExitCode.OK


COMMANDS = (_attach_to_task,)
