"""The arguments that name the application of a command."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser, UsageError
from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes, find_directory_app

APP_HELP: Final = "name of the application (default: the one in the current directory)"


def add_app_argument(parser: CommandParser, *, positional: bool = False) -> None:
    """Add ``--app`` and, with ``positional``, an optional argument that has the same meaning."""
    parser.add_argument("-a", "--app", metavar="APP", help=APP_HELP)
    if positional:
        parser.add_argument("app_name", nargs="?", metavar="APP", help=APP_HELP)


def get_named_app(flags: argparse.Namespace) -> str | None:
    """Return the name in the arguments. An empty one, as from an unset shell variable, doesn't select the default."""
    names: set[str] = {each for each in (flags.app, getattr(flags, "app_name", None)) if each is not None}
    if len(names) > 1:
        raise UsageError(f"two applications were specified: {' and '.join(sorted(names))}", "specify only one")
    return next(iter(names), None)


async def resolve_app(context: Context, flags: argparse.Namespace) -> str:
    """Return the deployed application that the arguments name, or that of the current directory. Raises NotFound."""
    name = get_named_app(flags)
    name = await require_directory_app(context) if name is None else name
    await fetch_app_processes(context, name)
    return name


async def require_directory_app(context: Context) -> str:
    """Return the name of the current directory's application, which may not be deployed yet."""
    if name := await find_directory_app(context, Path()):
        return name
    hint = "use --app APP, or run the command in the application's directory; `swarmctl app ls` lists the applications"
    raise UsageError("the application's name is required", hint)
