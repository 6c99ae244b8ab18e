"""Internal subcommands that run on nodes, in the jobs that ``swarmctl volume backup`` and ``restore`` create."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import msgspec

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.parser import CommandParser, add_boolean_flag
from swarmbus.features.volume_backups.core.listings import INSPECT_REPOSITORY
from swarmbus.features.volume_backups.records import BACKUP_SERVER_SECRET, CHECK_DATABASES, HAS_DUMP
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.storage.volume_copies import CACHE, PREFLIGHT, VOLUME_PATH_VARIABLE
from swarmbus.operations.task_calls import ProgramChannel

if TYPE_CHECKING:
    from swarmbus.features.volume_backups.programs.restic import ResticRepository
    from swarmbus.features.volume_backups.programs.upload_plans import PlanUpload

_KINDS = ("within", "last", "hourly", "daily", "weekly", "monthly", "yearly")


def add_save_arguments(parser: CommandParser) -> None:
    add_boolean_flag(parser, "--still", help="declare that no task writes to the volume during the backup")
    add_boolean_flag(parser, PREFLIGHT, help="only verify that the backup repository is usable")
    _add_repository_arguments(parser)
    for kind in _KINDS:
        parser.add_argument(
            f"--keep-{kind}", metavar="N", help=f"retention policy, as for `restic forget --keep-{kind}`"
        )


async def save_volume(context: Context, flags: argparse.Namespace, plan_upload: PlanUpload) -> None:
    """Run ``swarmctl volume save``. The feature ``databases`` registers it, because it supplies ``plan_upload``."""
    from swarmbus.features.volume_backups.programs import uploading  # noqa: PLC0415

    keep = [f"--keep-{kind}={number}" for kind in _KINDS if (number := getattr(flags, f"keep_{kind}")) is not None]
    repository = _open_job_repository(flags)
    if flags.preflight:
        uploading.check_repository_usable(repository)
    else:
        uploading.back_up_volume(
            repository,
            Path(os.environ[VOLUME_PATH_VARIABLE]),
            keep,
            context.clock.wall(),
            is_quiesced=flags.still,
            plan_upload=plan_upload,
        )


def _add_restore_arguments(parser: CommandParser) -> None:
    parser.add_argument("--at", help=argparse.SUPPRESS)  # Version 0.5.0 passes it in addition to the environment.
    add_boolean_flag(parser, "--verify", help="reread the restored data and compare it with the backup")
    add_boolean_flag(parser, "--read-all", help="first check that all backup data is readable")
    parser.add_argument(
        CHECK_DATABASES,
        choices=("files", HAS_DUMP),  # Version 0.5.0 also passes "files", which has no effect.
        help="contents of a database's backup; with a dump, reject the files of a running server even if the "
        "dump's format is unknown",
    )
    _add_repository_arguments(parser)


async def _restore_volume_from_backup(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.programs import restoring  # noqa: PLC0415

    restoring.run_restore_task(
        _open_job_repository(flags),
        context.clock.wall(),
        verify=flags.verify,
        read_all=flags.read_all,
        has_dump=flags.check_databases == HAS_DUMP,
    )


def _open_job_repository(flags: argparse.Namespace) -> ResticRepository:
    from swarmbus.features.volume_backups.programs import restic, uploading  # noqa: PLC0415

    try:
        return restic.ResticRepository(flags.volume, flags.where, flags.port, os.environ)
    except SwarmError as error:
        uploading.write_task_message(str(error))
        raise


@contextmanager
def _open_repository(flags: argparse.Namespace) -> Iterator[ResticRepository]:
    """Yield a repository whose cache lasts only for this command."""
    from swarmbus.features.volume_backups.programs import restic  # noqa: PLC0415 - loaded only for these subcommands

    with TemporaryDirectory() as cache:
        yield restic.ResticRepository(flags.volume, flags.where, flags.port, {**os.environ, CACHE: cache})


async def _print_snapshots(context: Context, flags: argparse.Namespace) -> None:
    with _open_repository(flags) as repository:
        context.output.print_line(msgspec.json.encode(repository.list_complete_snapshots()).decode())


async def _print_listing(_: Context, flags: argparse.Namespace) -> None:
    with _open_repository(flags) as repository:
        ProgramChannel(INSPECT_REPOSITORY).send(repository.read_listing())


async def _probe_destination(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.programs import restic  # noqa: PLC0415 - loaded only for this subcommand

    with TemporaryDirectory() as cache:
        environment = {**os.environ, CACHE: cache}
        restic.ResticRepository(flags.volume, flags.where, flags.port, environment, restic.PROBE_STALL_S).probe()


def _add_read_file_arguments(parser: CommandParser) -> None:
    parser.add_argument("snapshot", metavar="SNAPSHOT", help="ID of the snapshot")
    parser.add_argument("path", metavar="PATH", help="path of a text file, relative to the volume's root")
    _add_repository_arguments(parser)


async def _print_snapshot_file(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.programs import restoring  # noqa: PLC0415

    with _open_repository(flags) as repository:
        context.output.print_line(restoring.read_snapshot_file(repository, flags.snapshot, flags.path))


def _add_volume_argument(parser: CommandParser) -> None:
    parser.add_argument("volume", metavar="VOLUME", help="name of the volume")


async def _ignore_sqlite_hook(context: Context, _: argparse.Namespace) -> None:
    context.output.print_line("backups copy SQLite databases themselves: remove this hook with --before ''")


def _add_repository_arguments(parser: CommandParser) -> None:
    _add_volume_argument(parser)
    parser.add_argument("where", metavar="LOCATION", help="location of the backups")
    parser.add_argument(
        "port",
        type=int,
        nargs="?",
        metavar="PORT",
        help="local port that forwards to the backup repository, if the repository is a directory on a node",
    )


def _add_backup_store_arguments(parser: CommandParser) -> None:
    parser.add_argument("port", type=int, metavar="PORT", help="port on 127.0.0.1 for requests from restic")
    parser.add_argument("directory", metavar="DIRECTORY", help="directory that stores the backups")


async def _serve_backup_store(_: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.volume_backups.programs.restic_rest_server import serve  # noqa: PLC0415 - loaded only for this subcommand

    serve(flags.port, Path(flags.directory), Path(os.environ["SWARMBUS_SECRETS_DIR"], BACKUP_SERVER_SECRET))


COMMANDS = tuple(
    Command(name=name, summary=summary, arguments=arguments, run=run, needs_node=False, is_internal=True)
    for name, summary, arguments, run in (
        ("fill", "fill a volume from its backup", _add_restore_arguments, _restore_volume_from_backup),
        ("list-snapshots", "print a repository's backups as JSON", _add_repository_arguments, _print_snapshots),
        ("inspect-repository", "print backups or the failure to list them", _add_repository_arguments, _print_listing),
        ("probe", "verify that a destination accepts backups", _add_repository_arguments, _probe_destination),
        ("read-file", "print a file of a snapshot", _add_read_file_arguments, _print_snapshot_file),
        ("copy-sqlite", "do nothing, as the hook of a stored job", _add_volume_argument, _ignore_sqlite_hook),
        ("store", "store other nodes' backups", _add_backup_store_arguments, _serve_backup_store),
    )
)
