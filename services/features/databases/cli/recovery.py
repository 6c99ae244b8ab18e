"""The ``swarmctl db`` subcommands that create one database from another, or from a dump."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import IO, Final

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_repeatable_flag,
    argument,
    boolean_flag,
    repeatable_flag,
)
from swarmbus.features.databases.records import RemoteBackup
from swarmbus.features.databases.task_contract import DumpFormat, ImportOptions
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.model import parsing
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.model.text import format_count
from swarmbus.kit.runtime.files import sync_directory
from swarmbus.operations.context import fetch_cluster_time

STREAM: Final = "-"
CHUNK_BYTES: Final = 1 << 20


def _add_copy_arguments(parser: CommandParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the database")
    parser.add_argument("--as", dest="new", metavar="NEW", required=True, help="name of the new database")
    parser.add_argument(
        "--stack", "--app", metavar="STACK", help="application or stack of the new database (default: that of NAME)"
    )


@declare_command(
    "restore",
    "restore a database to a point in time, as a new database",
    _add_copy_arguments,
    argument(
        "--at",
        metavar="TIME",
        help="time to restore, such as '10 minutes ago' or 2026-12-21T14:30:05+01:00, in UTC unless you specify a time "
        "zone (default: everything in the backups)",
    ),
    argument(
        "--from",
        dest="location",
        metavar="LOCATION",
        help="restore from a remote copy, such as s3://HOST/BUCKET or sftp://USER@HOST/DIRECTORY, even if this cluster "
        "has no database NAME; `cluster` is the destination of `backup enable`",
    ),
    argument(
        "--instance",
        metavar="VOLUME",
        help="volume whose backups to restore, optionally with @BRANCH, if the history of NAME is ambiguous",
    ),
    repeatable_flag(
        "--backup-secret",
        metavar="VARIABLE=SECRET",
        help="pass a secret as a credential for the --from location, such as AWS_ACCESS_KEY_ID=s3-id",
    ),
)
async def _restore(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.restore import RestoreRequest, restore_database  # noqa: PLC0415 - slow to import

    secrets = dict(parsing.pair(each, "--backup-secret") for each in flags.backup_secret)
    if secrets and flags.location is None:
        raise InvalidArgument.at("--backup-secret", "requires --from")
    remote = None if flags.location is None else RemoteBackup(to=flags.location, secrets=secrets)
    request = RestoreRequest(
        source=flags.name, name=flags.new, at=flags.at, remote=remote, instance=flags.instance or "", stack=flags.stack
    )
    context.output.print_line((await restore_database(context, request)).describe())
    if remote is not None and remote.to != "cluster":
        hint = f"it has no remote copy yet: set one with `swarmctl db update {flags.new} --backup-to`"
    else:
        hint = await _suggest_promotion(context, flags.new, flags.name)
    context.output.print_to_stderr(hint)


async def _suggest_promotion(context: Context, name: str, source: str) -> str:
    from swarmbus.features.databases.workflows.lifecycle import find_database, get_database  # noqa: PLC0415 - slow to import

    if name == source:
        return f"to give it to an application, run `swarmctl db attach {name} APP`"
    found = await find_database(context, source)
    if found is not None and (await get_database(context, name)).is_confined > found.is_confined:
        return (
            f"to read its rows, run `swarmctl db connect {name}`. It can't replace {source}, which only admins can "
            "change: for that, ask an admin to repeat this command with another name"
        )
    # A stopped source is usually one that was replaced, so no application uses it.
    target = "NAME" if found is None or found.is_stopped else source
    return f"to give its data to the applications of {target}, run `swarmctl db promote {name} --replace {target}`"


@declare_command(
    "fork",
    "copy a database, with new passwords",
    _add_copy_arguments,
    argument("--ttl", metavar="DURATION", help="delete the fork and its data after this time, such as 3d"),
)
async def _fork(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.restore import RestoreRequest, fork_database  # noqa: PLC0415 - slow to import

    ttl_s = parsing.parse_optional(parsing.parse_duration_s, flags.ttl, "--ttl")
    if ttl_s is not None and ttl_s <= 0:
        raise InvalidArgument.at("--ttl", "must be greater than 0", flags.ttl, "use a duration such as 3d")
    result = await fork_database(
        context, RestoreRequest(source=flags.name, name=flags.new, stack=flags.stack, ttl_s=ttl_s)
    )
    context.output.print_line(result.describe())
    if result.database.expires_at is not None:
        context.output.print_to_stderr(
            f"{flags.new} and its data are deleted at {format_timestamp(result.database.expires_at)}"
        )


@declare_command(
    "promote",
    "give a database's name and URL to the data of another",
    argument("name", metavar="NEW", help="database with the data to use"),
    argument("--replace", metavar="OLD", required=True, help="database whose name, URL, and settings get that data"),
    boolean_flag("-f", "--force", help="do not prompt for confirmation"),
)
async def _promote(context: Context, flags: argparse.Namespace) -> int:
    from swarmbus.features.databases.workflows.promote import promote_database  # noqa: PLC0415 - slow to import

    retired = await promote_database(context, flags.name, flags.replace, force=flags.force)
    if retired is None:
        return 1
    context.output.print_line(f"{flags.replace} now has the data of {flags.name}")
    await _print_retired(context, flags.replace, retired)
    return 0


async def _print_retired(context: Context, name: str, retired: str) -> None:
    context.output.print_line(f"the previous data is in the stopped database {retired}")
    context.output.print_to_stderr(
        f"to return to it, run `swarmctl db promote {retired} --replace {name}`; to delete it, `swarmctl db rm {retired}`"
    )
    if any(is_background_copy(each.spec.task) for each in await context.client.services.list()):
        return  # The leader backs up the new state.
    context.output.print_to_stderr(
        f"if you keep backup files of the cluster, create a new one, because an earlier one gives {name} the previous data"
    )


@declare_command(
    "adopt",
    "create a database from a volume that a cluster restore left without one",
    argument("volume", metavar="VOLUME", help="data volume that belongs to no database"),
    argument("--as", dest="new", metavar="NEW", required=True, help="name of the new database"),
    argument("--engine", metavar="ENGINE", required=True, help="engine that wrote the data, such as postgres:18"),
    argument("--stack", metavar="STACK", help="stack of the new database"),
    boolean_flag(
        "--unconfined", help="do not confine the server; use this only if no operator can have written the data"
    ),
)
async def _adopt(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.adoption import adopt_volume  # noqa: PLC0415 - slow to import

    await adopt_volume(context, flags.volume, flags.new, flags.engine, flags.stack or "", confine=not flags.unconfined)
    context.output.print_line(f"{flags.new} is ready")
    context.output.print_to_stderr(
        f"to give its data to the applications of another database, run `swarmctl db promote {flags.new} --replace NAME`"
    )


@declare_command(
    "upgrade",
    "change the major version of PostgreSQL, and keep the old data",
    argument("name", metavar="NAME", help="name of the database"),
    argument("--version", type=int, metavar="N", required=True, help="new major version of PostgreSQL"),
)
async def _upgrade(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.upgrade import upgrade_database  # noqa: PLC0415 - slow to import

    database, retired = await upgrade_database(context, flags.name, flags.version)
    context.output.print_line(f"{flags.name} now runs PostgreSQL {flags.version}")
    await _print_retired(context, flags.name, retired)
    if database.declared_as:
        context.output.print_to_stderr(f"before the next deployment, set postgres:{flags.version} in the stack file")


@declare_command(
    "export",
    "write a dump of a database",
    argument("name", metavar="NAME", help="name of the database"),
    argument("-o", "--output", metavar="FILE", default=STREAM, help="file to write (default: standard output)"),
    argument(
        "--dump-format",
        choices=[each.value for each in DumpFormat],
        help="custom, for pg_restore, or plain, which is SQL (default for PostgreSQL: custom)",
    ),
)
async def _export(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.transfer import export_database  # noqa: PLC0415 - slow to import

    if flags.output == STREAM and sys.stdout.isatty() and flags.dump_format != DumpFormat.PLAIN:
        raise UsageError("cannot write a dump to a terminal", "use -o FILE, or redirect the output")
    dump_format = None if flags.dump_format is None else DumpFormat(flags.dump_format)
    async with aclosing(export_database(context, flags.name, dump_format)) as chunks:
        if flags.output == STREAM:
            await _write_chunks(chunks, sys.stdout.buffer)
            return
        try:
            size_bytes = await _write_file(chunks, Path(flags.output))
        except OSError as error:
            raise FailedPrecondition(f"cannot write {flags.output}: {error.strerror or error}") from None
    context.output.print_to_stderr(f"exported {flags.name} to {flags.output} ({format_size(size_bytes)})")


async def _write_file(chunks: AsyncGenerator[bytes], path: Path) -> int:
    """Write a private file, which gets its name only when it is complete."""
    path = Path(await asyncio.to_thread(os.path.realpath, path))
    if path.exists() and not path.is_file():  # A rename would replace a device or a pipe.
        raise FailedPrecondition(f"cannot write {path}: it is not a regular file; redirect standard output instead")
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".partial", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            size_bytes = await _write_chunks(chunks, file)
            os.fsync(descriptor)
        await asyncio.to_thread(os.replace, temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
    sync_directory(path.parent)
    return size_bytes


async def _write_chunks(chunks: AsyncGenerator[bytes], file: IO[bytes]) -> int:
    size_bytes = 0
    async for chunk in chunks:
        await asyncio.to_thread(file.write, chunk)
        size_bytes += len(chunk)
    await asyncio.to_thread(file.flush)
    return size_bytes


def _add_import_arguments(parser: CommandParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the database")
    add_boolean_flag(parser, "--replace", help="drop the data that it has, which its backups keep for a time")
    parser.add_argument(
        "--from-file",
        metavar="FILE",
        help="file with a postgres:// URL or with the output of pg_dump (default: standard input)",
    )
    parser.add_argument("--from-service", metavar="SERVICE", help="PostgreSQL service in the cluster to copy")
    parser.add_argument(
        "--source-database", metavar="NAME", help="database in that service (default: its PGDATABASE or POSTGRES_DB)"
    )
    parser.add_argument(
        "--source-user", metavar="USER", help="user in that service (default: its PGUSER or POSTGRES_USER)"
    )
    parser.add_argument(
        "--locale", metavar="LOCALE", help="locale that sorts text, such as en-US or C (default: the source's)"
    )
    for flag, metavar, text in (
        ("--app-role", "ROLE", "role that the application logs in as at the source; repeat it for that role's groups"),
        ("--exclude-schema", "SCHEMA", "schema to leave out"),
        ("--exclude-table", "[SCHEMA.]TABLE", "table or view to leave out"),
        ("--exclude-extension", "EXTENSION", "extension to leave out"),
        ("--exclude-object", "OBJECT", "other object to leave out, as a failed import names it"),
    ):
        add_repeatable_flag(parser, flag, metavar=metavar, help=text)


@declare_command("import", "fill a database from a dump, a URL, or a service", _add_import_arguments)
async def _import(context: Context, flags: argparse.Namespace) -> None:
    from swarmbus.features.databases.workflows.transfer import dump_service, import_database  # noqa: PLC0415 - slow to import

    if flags.from_service is None:
        source = _open_input(flags)
    elif flags.from_file is not None:
        raise UsageError("--from-file conflicts with --from-service", "use only one of them")
    else:
        source = dump_service(
            context, flags.from_service, user=flags.source_user or "", database=flags.source_database or ""
        )
    context.output.print_to_stderr(
        "warning: writes to the source are not imported once its dump has started, so stop its writers first"
    )
    options = ImportOptions(
        app_roles=tuple(flags.app_role),
        excluded_schemas=tuple(flags.exclude_schema),
        excluded_tables=tuple(flags.exclude_table),
        excluded_extensions=tuple(flags.exclude_extension),
        excluded_objects=tuple(flags.exclude_object),
        replaces=flags.replace,
    )
    if flags.replace and sys.stdin.isatty():
        context.confirm_name(flags.name, None, f"This drops the current data of {flags.name}. ")
    started_at = await fetch_cluster_time(context)
    try:
        result = await import_database(context, flags.name, source, locale=flags.locale or "", options=options)
    except Unavailable, asyncio.CancelledError:
        if flags.replace:  # The import may have finished.
            _report_previous_data(context, flags.name, started_at - 1)
        raise
    context.output.print_warnings(result.warnings)
    if not result.tables:
        raise FailedPrecondition(
            f"the source has no tables, so {flags.name} has none either",
            hint="check that the source names the right database; for a service, use --source-database",
        )
    context.output.table(("TABLE", "ROWS"), [(each.name, str(each.rows)) for each in result.tables])
    rows = format_count(sum(each.rows for each in result.tables), "row")
    context.output.print_line(
        f"imported {rows} in {format_count(len(result.tables), 'table')}, the same as in the source"
    )
    if flags.replace:
        _report_previous_data(context, flags.name, result.loaded_at)


def _report_previous_data(context: Context, name: str, at: float) -> None:
    restore = swarmctl("db restore", name, "--at", format_timestamp(at), "--as", f"{name}-previous")
    context.output.print_to_stderr(f"to get a copy of the data that {name} had before the import, run {restore}")


def _open_input(flags: argparse.Namespace) -> AsyncGenerator[bytes]:
    if flags.source_user is not None or flags.source_database is not None:
        raise UsageError("--source-user and --source-database require --from-service")
    if flags.from_file in {None, STREAM}:
        if sys.stdin.isatty():
            raise UsageError("there is nothing to import", "use --from-file or --from-service, or redirect the input")
        return _read_file(Path("/dev/stdin"), sys.stdin.fileno())
    if "://" in flags.from_file:
        # The value isn't repeated, because it can have a password.
        raise UsageError(
            "--from-file takes a file, not a URL", "other users can see arguments, so put the URL in a file"
        )
    return _read_file(Path(flags.from_file), None)


async def _read_file(path: Path, descriptor: int | None) -> AsyncGenerator[bytes]:
    try:
        with open(path if descriptor is None else os.dup(descriptor), "rb", buffering=0) as file:  # noqa: ASYNC230 - reads use a thread
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield chunk
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror or error}") from None


COMMANDS: Final = (
    _restore,
    _promote,
    _fork,
    _upgrade,
    _adopt,
    _export,
    _import,
)
