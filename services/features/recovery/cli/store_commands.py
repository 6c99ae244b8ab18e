"""Internal subcommands that run in the task of the state store."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument
from swarmbus.features.recovery.core.store_service import RUN_REQUEST, AnyStoreRequest
from swarmbus.operations.task_calls import ProgramChannel


@declare_command(
    "run-request", "read or write the backups of the cluster state and images", needs_node=False, is_internal=True
)
async def _run_request(_context: Context, _flags: argparse.Namespace) -> None:
    from swarmbus.features.recovery.programs.requests import run_request  # noqa: PLC0415 - only for this subcommand

    os.environ["TMPDIR"] = str(Path.cwd())  # The files of a killed request are then removed with the task.
    channel = ProgramChannel(RUN_REQUEST)
    if request := channel.receive(AnyStoreRequest):
        channel.send(run_request(request))


@declare_command(
    "read-blobs",
    "print image blobs for a backup",
    argument("directory", metavar="DIRECTORY", help="directory with the list of blobs"),
    needs_node=False,
    is_internal=True,
)
async def _write_blobs(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.recovery.programs.images import write_blobs  # noqa: PLC0415 - only for this subcommand

    write_blobs(Path(flags.directory), sys.stdout.buffer)


@declare_command(
    "serve-repositories",
    "serve the cluster's repositories to the tasks that may use them",
    argument("port", type=int, metavar="PORT", help="port on 127.0.0.1 for requests from restic"),
    needs_node=False,
    is_internal=True,
)
async def _serve_repositories(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.recovery.programs.access_server import AccessServer  # noqa: PLC0415 - only for this subcommand

    with AccessServer(flags.port, Path.cwd(), os.environ) as server:
        server.serve_forever()


COMMANDS = (
    _serve_repositories,
    _run_request,
    _write_blobs,
)
