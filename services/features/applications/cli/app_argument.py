"""The arguments that name the application of a command."""

from __future__ import annotations

import argparse
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser, UsageError
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.objects import Service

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


async def resolve_app(context: Context, flags: argparse.Namespace, *, is_read_only: bool = False) -> str:
    """Return the deployed application that the arguments name, or that of the current directory. Raises NotFound."""
    from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes  # noqa: PLC0415 - slow to import

    name = get_named_app(flags)
    name = await require_directory_app(context, is_read_only=is_read_only) if name is None else name
    await fetch_app_processes(context, name)
    return name


async def require_directory_app(context: Context, *, is_read_only: bool = False) -> str:
    """Return the name of the current directory's application, which may not be deployed yet."""
    from swarmbus.features.applications.workflows.app_lookup import find_directory_app  # noqa: PLC0415 - slow to import

    if name := await find_directory_app(context, is_read_only=is_read_only):
        return name
    hint = "use --app APP, or run the command in the application's directory; `swarmctl app ls` lists the applications"
    raise UsageError("the application's name is required", hint)


async def extract_apps(
    context: Context, flags: argparse.Namespace, *, has_default: bool = True
) -> dict[str, list[Service]]:
    """Remove the applications from ``flags.refs``, and return their processes and those of ``--app``.

    A service takes precedence over an application with the same name. Any other name can be that of a process of
    ``--app`` or of the directory's application, and then selects only that process.
    """
    candidates = [each for each in flags.refs if not await _is_service(context, each)]
    uses_directory = has_default and not flags.refs and flags.app is None
    if not candidates and not uses_directory and flags.app is None:
        return {}
    from swarmbus.features.applications.workflows import app_lookup  # noqa: PLC0415 - slow to import

    apps = await app_lookup.list_processes_by_app(context)
    found = {name: apps[name] for name in candidates if name in apps}
    flags.refs = [each for each in flags.refs if each not in found]
    short_names = {ref for ref in candidates if any(_find_process(app, apps[app], ref) for app in apps)} - found.keys()
    if (name := flags.app) is not None:
        await app_lookup.fetch_app_processes(context, name)
    elif uses_directory or short_names:
        name = await app_lookup.find_directory_app(context, is_read_only=True)
    if name in apps:
        selected = {ref: process.id for ref in short_names if (process := _find_process(name, apps[name], ref))}
        flags.refs = [selected.get(ref, ref) for ref in flags.refs]
        if not selected and (uses_directory or flags.app is not None):
            found[name] = apps[name]
    return found


def _find_process(app: str, processes: list[Service], name: str) -> Service | None:
    return next((process for process in processes if process.name == f"{app}_{name}"), None)


async def _is_service(context: Context, ref: str) -> bool:
    try:
        service = await context.client.services.get(ref)
    except NotFound, FailedPrecondition:
        return False
    return ref.lower() in {service.id, service.name.lower()}
