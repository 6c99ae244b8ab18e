"""``swarmctl app files``: lists and restores the files that an application wrote outside its volumes."""

from __future__ import annotations

import argparse

from swarmbus.cli.formatting.listing import show_list
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import UsageError, add_list_output_flags, argument
from swarmbus.features.applications.cli.app_argument import add_app_argument, resolve_app
from swarmbus.features.applications.workflows.data.restore import restore_files
from swarmbus.features.applications.workflows.data.written_files import TaskFiles, fetch_files
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.workloads.written_files import format_paths
from swarmbus.operations.stacks import list_app_processes

HEADER = ("ID", "SERVICE", "NODE", "STATUS", "BYTES", "PATHS")


@declare_command(
    "files",
    "list or restore the files that an application wrote outside its volumes",
    argument(
        "action",
        nargs="?",
        choices=("ls", "restore"),
        default="ls",
        metavar="ls|restore",
        help="operation (default ls)",
    ),
    argument(
        "ids",
        nargs="*",
        metavar="ID",
        help="restore these versions of the files (default: the largest version of each file)",
    ),
    argument("--force", action="store_true", help="restore the files despite the risk that an error names"),
    add_app_argument,
    add_list_output_flags,
)
async def _run(context: Context, flags: argparse.Namespace) -> None:
    if flags.action == "ls" and flags.ids:
        raise UsageError(f"unexpected argument {flags.ids[0]!r}", "to name the application, use --app")
    try:
        app = await resolve_app(context, flags)
    except NotFound as error:
        error.add_note("nodes keep a removed application's files for a week; to list or restore them, deploy it again")
        raise
    if flags.action == "restore":
        if not await restore_files(context, app, flags.ids, is_confirmed=flags.force):
            raise FailedPrecondition("the files on other nodes were not restored")
        return
    found = [x for x in reversed(await fetch_files(context, await list_app_processes(context, app))) if x.files.paths]
    nodes = await context.fetch_node_names()
    rows = [
        (
            each.files.id,
            each.files.service_name,
            nodes.get(each.node, each.node),
            _format_status(each),
            str(sum(max(x.size_bytes, x.content_bytes) for x in each.files.paths)),
            format_paths(each.files.paths),
        )
        for each in found
    ]
    show_list(context, flags, [each.files for each in found], HEADER, rows)


def _format_status(found: TaskFiles) -> str:
    files = found.files
    if not files.retained_at:
        return "in use"
    return f"kept until {format_timestamp(files.expires_at)}" if files.is_restorable else "deleted"


COMMANDS = (_run,)
