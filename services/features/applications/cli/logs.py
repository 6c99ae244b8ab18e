"""Extends ``swarmctl logs`` to applications."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Collection
from datetime import UTC, datetime
from functools import partial
from typing import Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import CommandExtension, Run
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag
from swarmbus.cli.subcommands.service import show_service_logs
from swarmbus.features.applications.cli.app_argument import add_app_argument, extract_apps
from swarmbus.kit.errors import DeadlineExceeded, Unavailable
from swarmbus.kit.runtime.tasks import TaskOwner

NEW_PROCESS_POLL_S: Final = 2.0


def _add_arguments(parser: CommandParser) -> None:
    add_app_argument(parser)
    add_boolean_flag(parser, "--build", help="show the log and versions of an application's last build")
    parser.add_argument("--release", type=int, metavar="NUMBER", help="show the build of this release")


async def _select_processes(context: Context, flags: argparse.Namespace) -> Run | None:
    if flags.build or flags.release is not None:
        from swarmbus.features.applications.cli import build_logs  # noqa: PLC0415 - only these flags need it

        return build_logs.show_build_log
    apps = await extract_apps(context, flags, has_default=not flags.node)
    flags.refs += (each.id for processes in apps.values() for each in processes)
    return partial(_follow_apps, apps.keys()) if apps and flags.follow else None


async def _follow_apps(apps: Collection[str], context: Context, flags: argparse.Namespace) -> int:
    """Follow the selected logs, and those of each process that a later release adds."""
    from swarmbus.features.applications.workflows.app_lookup import list_processes_by_app  # noqa: PLC0415 - slow to import

    async with TaskOwner("application logs") as owner:
        known, streams = set(flags.refs), [owner.spawn("selected", show_service_logs(context, flags))]
        while running := [each for each in streams if not each.done()]:
            await asyncio.wait(running, timeout=NEW_PROCESS_POLL_S, return_when=asyncio.FIRST_COMPLETED)
            if any(each.done() and each.exception() for each in streams):
                break
            try:
                current = await list_processes_by_app(context)
            except Unavailable, DeadlineExceeded:  # The streams report an outage that lasts.
                continue
            for service in (each for app in apps for each in current.get(app, ()) if each.id not in known):
                known.add(service.id)
                since = datetime.fromtimestamp(service.meta.created_at, UTC).isoformat(timespec="seconds")
                own = vars(flags) | {"refs": [service.id], "node": [], "tail": "all", "since": since}
                streams.append(owner.spawn(service.name, show_service_logs(context, argparse.Namespace(**own))))
        return max(each.result() for each in streams if each.done())


EXTENSION = CommandExtension(arguments=_add_arguments, prepare=_select_processes)
