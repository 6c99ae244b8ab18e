"""``swarmctl app ls``, ``info``, and ``open``: show deployed applications."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import webbrowser
from collections.abc import Iterator

from swarmbus.cli.formatting.listing import print_object_details, show_list
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    add_format_flags,
    add_list_output_flags,
)
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.features.applications.workflows.app_info import AppInfo, AppProcess, fetch_app_info, list_apps
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.releases.commits import format_commit
from swarmbus.kit.model.syntax.time_format import format_time_ago, format_timestamp

HEADER = ("NAME", "STATUS", "URL", "PROCESSES", "RELEASE", "COMMIT")


@declare_command("ls", "list applications", add_list_output_flags, aliases=("list",))
async def _list_apps(context: Context, flags: argparse.Namespace) -> None:
    apps = await list_apps(context)
    rows = [
        (
            each.name,
            each.status,
            each.url,
            _format_processes(each),
            str(each.release.number) if each.release else "",
            each.commit if context.output.is_exact else each.commit[:7],
        )
        for each in apps
    ]
    show_list(context, flags, apps, HEADER, rows)


def _format_processes(app: AppInfo) -> str:
    return ", ".join(f"{each.name} {each.running}/{each.desired}" for each in app.processes if not each.is_job)


def _add_info_arguments(parser: CommandParser) -> None:
    add_app_argument(parser, positional=True)
    add_format_flags(parser, "-f")


@declare_command("info", "show an application's URL, release, processes, and databases", _add_info_arguments)
async def _show_app(context: Context, flags: argparse.Namespace) -> None:
    app, release = await fetch_app_info(context, await resolve_app(context, flags, is_read_only=True)), ""
    if last := app.release:
        by = format_actor(last.by, await context.fetch_node_names(), last.account, for_script=False)
        release = f"{last.number}, {last.state}: {last.source}, {format_timestamp(last.started_at)}, by {by}"
    print_object_details(context, flags, app, lambda: _format_details(app, release, context.clock.wall()))


def _format_details(app: AppInfo, release: str, now: float) -> Iterator[str]:
    fields = (
        ("Name", app.name),
        ("Status", app.status),
        ("URL", app.url),
        ("Release", release),
        ("Commit", format_commit(app.commit, app.commit_message, is_dirty=app.is_dirty) or "unknown"),
        ("Source", f"first deployed from {app.origin}" if ":/" in app.origin else app.origin),
        *([("Follows", app.follow.describe(now))] if app.follow else []),
        ("Domains", ", ".join(f"{host} (redirects)" if host in app.redirects else host for host in app.domains)),
        ("Processes", _format_processes(app)),
        ("Jobs", ", ".join(each.name for each in app.processes if each.is_job)),
        *(("Schedule", _format_schedule(each, now)) for each in app.processes if each.schedule),
        ("Databases", ", ".join(app.databases)),
        ("Data", ", ".join(app.data)),
        ("Maintenance", "on" if app.maintenance else "off"),
        ("Deployers", _format_deployers(app)),
        *(("Issue", each) for each in app.issues),
    )
    return (f"{name + ':':<13}{value or 'none'}" for name, value in fields)


def _format_schedule(job: AppProcess, now: float) -> str:
    last = (
        f"last run {format_time_ago(job.last_run_at, now)}, {job.last_run_state}" if job.last_run_at else "no run yet"
    )
    return f"{job.name} at {job.schedule}; {last}"


def _format_deployers(app: AppInfo) -> str:
    if app.admin_only:
        return f"only admins, because {app.admin_only}; see `swarmctl app share {app.name}`"
    return ", ".join(("admins", *(("its operators",) if app.operators is None else app.operators)))


@declare_command(
    "open",
    "print an application's URL, and open it in a browser",
    lambda parser: add_app_argument(parser, positional=True),
)
async def _open_app(context: Context, flags: argparse.Namespace) -> None:
    app = await fetch_app_info(context, await resolve_app(context, flags, is_read_only=True))
    if not app.url:
        raise FailedPrecondition(f"application {app.name} has no URL", hint="only a `web` process gets one")
    context.output.print_line(app.url)
    context.output.flush()
    # Without a display, Python would start a text browser in this terminal.
    has_browser = sys.platform == "darwin" or any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")))
    if has_browser and context.output.out.isatty():
        await asyncio.to_thread(webbrowser.open, app.url)


COMMANDS = (
    _list_apps,
    _show_app,
    _open_app,
)
