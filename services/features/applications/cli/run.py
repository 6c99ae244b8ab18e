"""``swarmctl run``: runs a command in a one-off task of an application."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from swarmbus.cli.formatting.terminal import relay_session
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
)
from swarmbus.cli.subcommands.exec import add_command_flags, get_command_exit_code, parse_command_env
from swarmbus.features.applications.cli.app_argument import (
    add_app_argument,
    get_named_app,
    require_directory_app,
)
from swarmbus.features.applications.workflows.app_lookup import find_directory_app, list_processes_by_app
from swarmbus.features.applications.workflows.one_off import open_one_off_command, start_detached_command
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.releases.remedies import suggest_scaling
from swarmbus.operations.stacks import list_stack_services
from swarmbus.spec.suggestions import find_closest_name

_TYPO_SIMILARITY: Final = 0.75
"""Two swapped letters out of four are a typo, but ``sh`` isn't one for ``shop``."""
_SEPARATOR_HINT: Final = "put -- before the command: `swarmctl run --app APP -- COMMAND`"


def _add_arguments(parser: CommandParser) -> None:
    add_app_argument(parser, positional=True)
    parser.add_argument("--process", metavar="NAME", help="copy the settings of this process (default: web)")
    terminal = parser.add_mutually_exclusive_group()
    terminal.add_argument(
        "-t", "--tty", action="store_true", help="allocate a pseudo-terminal (default: if input and output are one)"
    )
    terminal.add_argument("-T", "--no-tty", action="store_true", help="don't allocate a pseudo-terminal")
    terminal.add_argument("-d", "--detach", action="store_true", help="return once the command runs, and let it finish")
    add_boolean_flag(parser, "-i", "--interactive", help="forward standard input to the command (default)")
    add_command_flags(parser)


async def _split_app_and_command(context: Context, flags: argparse.Namespace) -> tuple[str, list[str]]:
    """Return the application, and the command's arguments before any ``--``. A stack's name is never a command."""
    arguments: list[str] = flags.words
    if flags.app is not None and flags.app_name not in {None, flags.app}:
        raise UsageError(f"{flags.app_name!r} precedes --app", _SEPARATOR_HINT)
    if (named := get_named_app(flags)) is not None:
        if not await _is_stack(context, named):
            raise await _build_unknown_app_error(context, named)
        return named, arguments
    if not arguments:
        return await require_directory_app(context), []
    first, *rest = arguments
    if await _is_stack(context, first):
        if rest and rest[0].startswith("-"):
            parser = CommandParser("swarmctl run", "")
            _add_arguments(parser)
            parser.read(rest[:1])  # Rejects the unknown flag.
        return first, rest
    apps = await list_processes_by_app(context)
    is_typo = not first or find_closest_name(first, apps, _TYPO_SIMILARITY)
    if is_typo or (app := await find_directory_app(context)) not in apps:
        raise await _build_unknown_app_error(context, first)
    # Heroku accepts this flag after the command, which would run in the directory's application here.
    if any(each.partition("=")[0] in {"-a", "--app"} for each in rest):
        raise UsageError("-a or --app after the command is ambiguous", _SEPARATOR_HINT)
    return app, arguments


async def _is_stack(context: Context, name: str) -> bool:
    return bool(name and await list_stack_services(context, name))  # An empty label filter matches every stack.


async def _build_unknown_app_error(context: Context, name: str) -> NotFound:
    error = NotFound(f"application {name!r} not found in the cluster")
    if closest := find_closest_name(name, await list_processes_by_app(context), _TYPO_SIMILARITY):
        error.add_note(f"did you mean {closest}?")
    else:
        error.add_note("`swarmctl app ls` lists the applications; to run an image, use `swarmctl service create`")
    error.add_note(f"if that is a command, {_SEPARATOR_HINT}")
    return error


@declare_command(
    "run",
    "run a command in a new task of an application, and exit with its exit code",
    _add_arguments,
    tail=TrailingArgumentsMode.ARGUMENTS,
    usage="[APP] [--] COMMAND [ARGUMENT…]",
)
async def _run_one_off_command(context: Context, flags: argparse.Namespace) -> int:
    app, arguments = await _split_app_and_command(context, flags)
    argv = (*arguments, *(("--",) if arguments and flags.dashed is not None else ()), *(flags.dashed or ()))
    if not argv:
        raise UsageError("a command is required", f"for a shell, use `swarmctl run {app} -- sh`")
    terminal = flags.tty or (not (flags.no_tty or flags.detach) and sys.stdin.isatty() and sys.stdout.isatty())
    env = parse_command_env(context, flags.env, terminal=terminal)
    command = RunCommand(argv=argv, env=env, dir=flags.workdir, terminal=terminal, input=True)
    if flags.detach:
        name = await start_detached_command(context, app, command, flags.process or "")
        context.output.print_line(name)
        context.output.print_to_stderr(
            f"started: see `swarmctl logs -f {name}`, and `swarmctl why {name}` for the exit code\n"
            f"to stop it, run {suggest_scaling(app, (name,), '0', is_app=True)}"
        )
        return 0
    async with open_one_off_command(context, app, command, flags.process or "") as session:
        await relay_session(session, with_input=True, terminal=terminal)
        return get_command_exit_code(context, session)


COMMANDS = (_run_one_off_command,)
