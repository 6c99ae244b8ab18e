"""``swarmctl exec``: runs a command inside a task, optionally with a terminal."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator

from swarmbus.cli.formatting.terminal import relay_session
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_repeatable_flag,
    argument,
    boolean_flag,
)
from swarmbus.cli.framework.task_selection import TASK_HELP, find_task
from swarmbus.client.task_exec import ExecSession
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model import parsing
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.checking_parser import find_unset_variables


def add_command_flags(parser: CommandParser) -> None:
    add_repeatable_flag(
        parser,
        "-e",
        "--env",
        metavar="NAME=VALUE",
        help="set an environment variable; without =VALUE, use the local value",
    )
    parser.add_argument("-w", "--workdir", default="", metavar="DIR", help="working directory (default: the task's)")


@declare_command(
    "exec",
    "run a command inside a task, and exit with its exit code",
    boolean_flag("-i", "--interactive", help="forward standard input to the command"),
    boolean_flag("-t", "--tty", help="allocate a pseudo-terminal"),
    boolean_flag("-it", "-ti", dest="both", help="same as -i -t"),
    add_command_flags,
    argument("-u", "--user", default="", metavar="USER", help="run as this user (default: the task's user)"),
    tail=TrailingArgumentsMode.ARGUMENTS,
    usage="TASK COMMAND [ARGUMENT…]",
)
async def _exec_in_task(context: Context, flags: argparse.Namespace) -> int:
    argv = _parse_exec_command(flags.words, flags.dashed)
    if not argv:
        raise UsageError("a task and a command are required", f"use `swarmctl exec TASK COMMAND`; TASK: {TASK_HELP}")
    terminal, with_input = flags.tty or flags.both, flags.interactive or flags.both
    env = parse_command_env(context, flags.env, terminal=terminal)
    task = (await find_task(context, flags.words[0])).task
    act = RunCommand(argv=argv, env=env, dir=flags.workdir, user=flags.user, terminal=terminal, input=with_input)
    async with context.client.exec.open(task.id, act) as session:
        await relay_session(session, with_input=with_input, terminal=terminal)
        return get_command_exit_code(context, session)


def get_command_exit_code(context: Context, session: ExecSession) -> int:
    if session.exit_code is None:
        context.output.print_error("the command's exit code is unknown")
        return CommandExitCode.FAILED
    return session.exit_code


def parse_command_env(context: Context, entries: list[str], *, terminal: bool) -> tuple[str, ...]:
    """Return the variables of ``--env``, and the local ``TERM`` for a command with a terminal."""
    reading = ErrorCollector()
    env = tuple(
        f"{name}={value}" for name, value in reading.parse_each(parsing.pair, _resolve_env_variables(entries), "--env")
    )
    reading.raise_if_errors()
    context.output.print_warnings(find_unset_variables(entries))
    if terminal and not any(entry.startswith("TERM=") for entry in env):
        return f"TERM={os.environ.get('TERM', 'xterm')}", *env
    return env


def _resolve_env_variables(lines: list[str]) -> Iterator[str]:
    """Yield ``NAME=VALUE`` entries. A bare name takes its value from the local environment, if it is set there."""
    for line in lines:
        if "=" in line or not line:
            yield line
        elif line in os.environ:
            yield f"{line}={os.environ[line]}"


def _parse_exec_command(arguments: list[str], dashed: list[str] | None) -> tuple[str, ...]:
    """Return the command. A ``--`` directly after the task is a separator; a later one belongs to the command."""
    command = arguments[1:]
    if dashed is not None:
        command = [*command, "--", *dashed] if command else dashed
    return tuple(command) if arguments else ()


COMMANDS = (_exec_in_task,)
