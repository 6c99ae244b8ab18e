"""Extends ``swarmctl history`` to applications, whose history is their releases."""

from __future__ import annotations

import argparse
from functools import partial

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import CommandExtension, Run
from swarmbus.cli.framework.parser import CommandParser, UsageError
from swarmbus.features.applications.cli.app_argument import add_app_argument, get_named_app, resolve_app
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.model.syntax.value_parsing import parse_int
from swarmbus.operations.stacks import list_app_processes


async def _select_app(context: Context, flags: argparse.Namespace) -> Run | None:
    if flags.ref is None:
        app = get_named_app(flags)  # A first release can fail before it creates a process.
        is_known = app and await context.client.releases.list(app)
        return partial(_list_releases, app if app and is_known else await resolve_app(context, flags))
    if flags.app is not None:
        raise UsageError("--app cannot be combined with an object", "specify only one of them")
    if flags.release is not None:
        return partial(_list_releases, flags.ref)
    if not flags.ref or not await list_app_processes(context, flags.ref):
        return None
    try:
        await context.client.history(flags.ref, limit=1)
    except NotFound, PermissionDenied, FailedPrecondition:
        return partial(_list_releases, flags.ref)
    context.output.print_to_stderr(f"for the application with this name, run `swarmctl history --app {flags.ref}`")
    return None


async def _list_releases(app: str, context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.cli.stack.history import print_releases, show_release  # noqa: PLC0415 - slow to import

    if flags.related:
        raise UsageError("--related only applies to a service or a node", "remove this flag")
    flags.quiet, flags.format = False, None
    if flags.release is not None:
        await show_release(context, flags, app, parse_int(flags.release, "--release"), is_app=True)
        return
    releases = (await context.client.releases.list(app))[-parse_int(flags.last, "--last", least=1) :]
    await print_releases(context, flags, releases, is_detailed=True)


def _add_arguments(parser: CommandParser) -> None:
    add_app_argument(parser)
    parser.add_argument("--release", metavar="NUMBER", help="show the details and errors of an application's release")


EXTENSION = CommandExtension(arguments=_add_arguments, prepare=_select_app)
