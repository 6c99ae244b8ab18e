"""``swarmctl run``: runs a command in a one-off task of an application."""

from __future__ import annotations

import argparse
import sys

from swarmbus.cli.formatting.terminal import relay_session
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command, TrailingArgumentsMode
from swarmbus.cli.framework.parser import CommandParser, UsageError, add_boolean_flag
from swarmbus.cli.subcommands.exec import add_command_flags, get_command_exit_code, parse_command_env
from swarmbus.features.applications.workflows.one_off import open_one_off_command
from swarmbus.kit.messages.exec import RunCommand


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("app", metavar="APP", help="name of the application")
    parser.add_argument(
        "--process", metavar="NAME", help="copy the settings of this process or service of the stack (default: web)"
    )
    terminal = parser.add_mutually_exclusive_group()
    terminal.add_argument(
        "-t", "--tty", action="store_true", help="allocate a pseudo-terminal (default: if input and output are one)"
    )
    terminal.add_argument("-T", "--no-tty", action="store_true", help="don't allocate a pseudo-terminal")
    add_boolean_flag(parser, "-i", "--interactive", help="forward standard input to the command (default)")
    add_command_flags(parser)


async def _run_one_off_command(context: Context, flags: argparse.Namespace) -> int:
    argv = (*flags.words, *(("--",) if flags.words and flags.dashed is not None else ()), *(flags.dashed or ()))
    if not argv:
        raise UsageError("a command is required", f"for a shell, use `swarmctl run {flags.app} -- sh`")
    terminal = flags.tty or (not flags.no_tty and sys.stdin.isatty() and sys.stdout.isatty())
    env = parse_command_env(context, flags.env, terminal=terminal)
    command = RunCommand(argv=argv, env=env, dir=flags.workdir, terminal=terminal, input=True)
    async with open_one_off_command(context, flags.app, command, flags.process or "") as session:
        await relay_session(session, with_input=True, terminal=terminal)
        return get_command_exit_code(context, session)


COMMANDS = (
    Command(
        name="run",
        summary="run a command in a new task of an application, and exit with its exit code",
        arguments=_add_arguments,
        run=_run_one_off_command,
        tail=TrailingArgumentsMode.ARGUMENTS,
        usage="APP [--] COMMAND [ARGUMENT…]",
    ),
)
