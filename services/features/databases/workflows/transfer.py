"""Streams dumps out of and into a database, for ``swarmctl db export`` and ``db import``.

Invariants:

- A dump or a URL is sent as a program's input, and never as an argument.
- The importer's input is closed only after the whole dump was read, so a truncated dump is never committed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from pathlib import PurePosixPath
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.client.task_exec import ExecSession
from swarmbus.features.databases.core import inheritance
from swarmbus.features.databases.core.definitions import has_archiver
from swarmbus.features.databases.core.settings import find_locale_problems
from swarmbus.features.databases.core.task_output import decode_output
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.task_contract import PROGRAM, DumpFormat, ImportOptions, ImportResult, Program
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.attached import check_clients_are_visible
from swarmbus.features.databases.workflows.differences import print_differences
from swarmbus.features.databases.workflows.records import find_record, update_record
from swarmbus.features.databases.workflows.restore_sources import wait_until_archived
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmError, reject
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context

ERROR_BYTES_MAX: Final = 4096
"""How much of the end of a program's error output is shown."""
_IMPORT_ERROR_BYTES_MAX: Final = 64 << 10
"""An import's error has a flag for each obstacle."""
_DUMP_SCRIPT: Final = r"""
# Arguments: the directory of the server's executable, the user, and the database. Each can be empty.
PATH="${1:+$1:}$PATH:$(ls -d /usr/lib/postgresql/*/bin /usr/pgsql-*/bin 2>/dev/null | sort -rV | tr '\n' :)/bin"
if [ -r "$PGDATA/PG_VERSION" ]; then PATH="/usr/lib/postgresql/$(cat "$PGDATA/PG_VERSION")/bin:$PATH"; fi
command -v pg_dump >/dev/null || { echo "its task has no pg_dump" >&2; exit 1; }
if [ -z "$POSTGRES_USER" ] && [ -r "$POSTGRES_USER_FILE" ]; then POSTGRES_USER=$(cat "$POSTGRES_USER_FILE"); fi
if [ -z "$POSTGRES_DB" ] && [ -r "$POSTGRES_DB_FILE" ]; then POSTGRES_DB=$(cat "$POSTGRES_DB_FILE"); fi
if [ -r "$POSTGRES_PASSWORD_FILE" ]; then POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE"); fi
export PGUSER="${2:-${PGUSER:-${POSTGRES_USER:-postgres}}}"
export PGDATABASE="${3:-${PGDATABASE:-${POSTGRES_DB:-$PGUSER}}}"
export PGPASSWORD="${PGPASSWORD:-$POSTGRES_PASSWORD}"
# A native process listens on its task's port. The default socket could be that of another server on its host.
if [ -n "$4" ] && [ -z "$PGPORT" ] && [ -n "$PORT" ]; then export PGHOST="${PGHOST:-127.0.0.1}" PGPORT="$PORT"; fi
echo "dumping the database $PGDATABASE as the user $PGUSER" >&2
exec pg_dump --no-password --format=custom
"""


async def export_database(context: Context, name: str, dump_format: DumpFormat | None) -> AsyncGenerator[bytes]:
    """Yield a dump. It is complete only if the generator finishes without raising a SwarmError."""
    database = await lifecycle.get_database(context, name)
    if dump_format is not None and database.engine is not Engine.POSTGRES:
        raise InvalidArgument.at("--dump-format", "applies only to PostgreSQL", dump_format)
    task = await lifecycle.find_server_task(context, database)
    print_differences(context, inheritance.describe_dump(database))
    command = (*PROGRAM, Program.EXPORT.value, *([dump_format.value] if dump_format else []))
    async with aclosing(_stream_output(context, task.id, command, f"export {name}")) as chunks:
        async for chunk in chunks:
            yield chunk


async def dump_service(context: Context, ref: str, *, user: str, database: str) -> AsyncGenerator[bytes]:
    """Yield a dump of a PostgreSQL service, from the pg_dump in its own task. Raises a SwarmError if it is incomplete."""
    service = await context.client.services.get(ref)
    tasks = await context.client.services.tasks(service.id)
    running = [each for each in tasks if is_task_serving(each)]
    if len(running) != 1:
        raise FailedPrecondition(
            f"cannot import from {service.name}: it has {len(running)} running tasks, instead of one",
            hint="start the service, or pass the URL of its primary with --from-file",
        )
    task = service.spec.task
    executable = PurePosixPath(next(iter(task.container.command), ""))
    directory = str(executable.parent) if executable.is_absolute() and executable.name == "postgres" else ""
    command: Sequence[str] = (
        "sh",
        "-c",
        _DUMP_SCRIPT,
        "sh",
        directory,
        user,
        database,
        "native" * (task.driver == "process"),
    )
    if (managed := await find_record(context.client, service.name)) is not None:
        if managed.spec.engine is not Engine.POSTGRES or user or database:
            raise InvalidArgument.at("--from-service", "must be PostgreSQL, without another user or database", ref)
        print_differences(context, inheritance.describe_dump(managed.spec))
        command = (*PROGRAM, Program.EXPORT.value)
    async with aclosing(_stream_output(context, running[0].id, command, f"dump {service.name}")) as chunks:
        async for chunk in chunks:
            yield chunk


async def import_database(
    context: Context,
    name: str,
    source: AsyncGenerator[bytes],
    *,
    locale: str = "",
    options: ImportOptions | None = None,
) -> ImportResult:
    """Fill a database from a dump or a URL, and return the row counts, which are the same as in the source."""
    async with aclosing(source):
        database = await lifecycle.get_database(context, name)
        if database.engine is not Engine.POSTGRES:
            raise FailedPrecondition(f"cannot import into {name}: only PostgreSQL supports imports")
        task = await lifecycle.find_server_task(context, database)
        first = await anext(source, b"")
        if not first:
            raise FailedPrecondition(f"cannot import into {name}: the input is empty")
        if options and options.replaces:
            if not has_archiver(database):
                raise FailedPrecondition(f"cannot replace the data of {name}, because it has no backups")
            await check_clients_are_visible(context, name)
            await wait_until_archived(context, database)
        context.output.on_interrupt = (
            f"{name} is either unchanged or has the whole import: check it with `swarmctl db connect`"
        )
        if database.locale and not locale:
            locale = database.locale
            print_differences(context, [f"text is sorted by {locale}, the locale of {name}, and not by the source's"])
        arguments = [locale, msgspec.json.encode(options or ImportOptions()).decode()]
        result = await _run_importer(context, database, task.id, first, source, arguments)
    context.output.on_interrupt = ""
    if result.tables and result.locale != database.locale:
        await _store_locale(context, replace(database, locale=result.locale))
    return result


async def _store_locale(context: Context, imported: Database) -> None:
    """Record the data's locale, which previews inherit, and which a stack file must match."""

    def with_locale(stored: Database) -> Database:
        has_import = stored.instance.data_volume == imported.instance.data_volume
        return replace(stored, locale=imported.locale) if has_import else stored

    try:
        reject(find_locale_problems(imported))
        await update_record(context.client, imported.name, with_locale)
    except SwarmError as error:
        print_differences(
            context, [f"cannot store the locale of {imported.name}, so previews can sort differently: {error}"]
        )


async def _run_importer(
    context: Context,
    database: Database,
    task_id: TaskId,
    first: bytes,
    rest: AsyncGenerator[bytes],
    arguments: Sequence[str],
) -> ImportResult:
    act = RunCommand(argv=(*PROGRAM, Program.IMPORT.value, *arguments), input=True)
    async with context.client.exec.open(task_id, act) as session, TaskOwner("import") as owner:
        reading = owner.spawn("output", _read_importer(context, session))
        feeding = owner.spawn("input", _feed(session, first, rest))
        await asyncio.wait((reading, feeding), return_when=asyncio.FIRST_COMPLETED)
        failure = feeding.result() if feeding.done() else None
        outcome = failure or await reading
    if isinstance(outcome, BaseException):
        raise outcome
    output, error = outcome
    if session.exit_code != 0:
        raise FailedPrecondition(f"cannot import into {database.name}: {error or 'the importer was stopped'}")
    return decode_output(output, ImportResult, database.name)


async def _feed(session: ExecSession, first: bytes, rest: AsyncGenerator[bytes]) -> SwarmError | OSError | None:
    """Send a dump, and return the error if it can't be read. If the importer exits, its output has the reason."""

    async def read_dump() -> AsyncGenerator[bytes]:
        yield first
        async for chunk in rest:
            yield chunk

    try:
        failure = await session.send_all(read_dump())
    except (SwarmError, OSError) as error:
        return error
    return None if isinstance(failure, NotFound) else failure


async def _read_importer(context: Context, session: ExecSession) -> tuple[bytes, str] | SwarmError:
    """Show the importer's progress, and return its output and its error."""
    output, partial, error = bytearray(), b"", ""
    try:
        async for chunk in session.output():
            if chunk.stream is LogStream.STDOUT:
                output += chunk.data
                continue
            *lines, partial = (partial[-_IMPORT_ERROR_BYTES_MAX:] + chunk.data).split(b"\n")
            for line in (each.decode(errors="replace") for each in lines):
                if error or line.startswith("error: "):
                    error = f"{error} {line.removeprefix('error: ').strip()}"[:_IMPORT_ERROR_BYTES_MAX]
                else:
                    context.output.print_to_stderr(line)
    except SwarmError as failure:
        return failure
    return bytes(output), f"{error} {partial.decode(errors='replace')}".strip()


async def _stream_output(
    context: Context, task_id: TaskId, command: Sequence[str], action: str
) -> AsyncGenerator[bytes]:
    errors = b""
    async with context.client.exec.open(task_id, RunCommand(argv=tuple(command))) as session:
        async for chunk in session.output():
            if chunk.stream is LogStream.STDERR:
                errors = (errors + chunk.data)[-ERROR_BYTES_MAX:]
            elif chunk.data:
                yield chunk.data
    if session.exit_code != 0:
        reason = " / ".join(errors.decode(errors="replace").strip().splitlines()).removeprefix("error: ")
        raise FailedPrecondition(f"cannot {action}: {reason or 'the program was stopped'}")
    for line in errors.decode(errors="replace").splitlines():
        context.output.print_to_stderr(line)
