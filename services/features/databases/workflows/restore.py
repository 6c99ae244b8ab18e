"""Creates a database from the backups of another, for ``swarmctl db restore`` and ``db fork``.

The new server restores the archive and verifies the position that it has reached. This module selects the archive,
waits, and removes the new database if it can't start.

Invariants:

- The source is never changed.
- A new database is marked as unfinished until it has been verified. Only the same request continues it, so a repeated
  command never reports an earlier, finished restore as its own.
- A copy of a confined database is confined, because its data can contain an operator's code.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, task_output
from swarmbus.features.databases.records import ArchiveOrigin, Database, Engine, Operation, RemoteBackup, Unfinished
from swarmbus.features.databases.task_contract import STATUS_FILE
from swarmbus.features.databases.workflows import lifecycle, remote_backup
from swarmbus.features.databases.workflows.expiry import record_expiry, remove_expiry
from swarmbus.features.databases.workflows.management import finish_change
from swarmbus.features.databases.workflows.promote import copy_settings
from swarmbus.features.databases.workflows.removal import drop_log_hint, remove_database
from swarmbus.features.databases.workflows.restore_sources import (
    RestoreSource,
    SourceRequest,
    fetch_source,
    resolve_fork,
    resolve_source,
)
from swarmbus.kit.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
)
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.operations.context import Context, fetch_cluster_time

STATUS_WAIT_S: Final = 10.0
POLL_S: Final = 0.5
_ROUNDING_S: Final = 1.0
"""A time means the end of its second, so the current second is slightly in the future."""
_REJECTIONS: Final = (FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted, AlreadyExists)
"""The errors after which the outcome is known. After a lost connection, the new server may still finish."""


class RestoreRequest(Value, frozen=True, kw_only=True):
    source: str
    name: str
    """The name of the new database."""
    at: str | None = None
    remote: RemoteBackup | None = None
    """Where to find the backups, if not through the source database, which then needn't exist."""
    instance: str = ""
    """The volume whose remote copies to restore, if the name has had several."""
    stack: str | None = None
    """The new database's stack, if it isn't that of the source."""
    ttl_s: float | None = None


class RestoreResult(NamedTuple):
    database: Database
    restored_to: float | None
    """The Unix time of the last transaction that was restored, or of Valkey's snapshot. None if it is unknown."""


async def restore_database(context: Context, request: RestoreRequest) -> RestoreResult:
    """Create a database with the data that another had at a time, or with everything in its backups."""
    now = await fetch_cluster_time(context)
    at = None if request.at is None else remote_backup.parse_restore_time(request.at, now)
    if at is not None and at > now + _ROUNDING_S:
        hint = f"the cluster's time is {format_timestamp(now)}, and a date or a minute means its last second"
        raise InvalidArgument.at("--at", "is in the future", request.at or "", hint)
    pending = Unfinished(
        operation=Operation.RESTORE, other=request.source, at=request.at or "", instance=request.instance
    )
    if (resumed := await _resume(context, request, pending)) is not None:
        return resumed
    wanted = SourceRequest(
        source=request.source,
        name=request.name,
        at=at,
        remote=request.remote,
        instance=request.instance,
        stack=request.stack,
    )
    found = await resolve_source(context, wanted)
    source = None if request.remote else await lifecycle.get_database(context, request.source)
    return await _restore(context, await _plan(context, request, pending, source, found), found)


async def fork_database(context: Context, request: RestoreRequest) -> RestoreResult:
    """Create a database with every transaction that another has committed so far."""
    pending = Unfinished(operation=Operation.FORK, other=request.source)
    if (resumed := await _resume(context, request, pending)) is not None:
        return resumed
    source = await lifecycle.get_database(context, request.source)
    await _plan(context, request, pending, source)
    found = await resolve_fork(context, source, request.name)
    return await _restore(context, await _plan(context, request, pending, source, found), found)


async def _plan(
    context: Context,
    request: RestoreRequest,
    pending: Unfinished,
    source: Database | None,
    copy: RestoreSource | None = None,
) -> Database:
    """Return the new database's definition. The tags of ``copy`` override the source, which may have been upgraded."""
    if copy is not None:
        engine, version, confine = copy.engine, copy.major_version, copy.is_confined
        confine = confine or (source is not None and source.is_confined)
    else:
        assert source is not None, "a restore has a source or a copy"
        engine, version, confine = source.engine, source.instance.major_version, source.is_confined
    stack = request.stack if request.stack is not None else source.stack if source else ""
    if request.ttl_s is not None and not stack and await context.is_operator():
        error = PermissionDenied(f"only admins can use --ttl outside a stack, and {request.name} would be in none")
        error.add_note(f"add `--stack STACK`, or omit --ttl and later run `swarmctl db rm {request.name}`")
        raise error
    # A restore with --from is probably meant to replace the database that has the name now.
    original = source or await _find_namesake(context, request.source, stack)
    new = await lifecycle.new_database(
        context, request.name, engine, version, stack=stack, confine=confine, source=original
    )
    if source is not None:
        new = copy_settings(source, new)
    if copy is not None:
        new = replace(new, extensions=copy.extensions)
    if request.ttl_s is not None:
        # Use the later of the cluster's time and the local time, so that one wrong clock can't shorten the TTL.
        new = replace(new, expires_at=max(await fetch_cluster_time(context), context.clock.wall()) + request.ttl_s)
    return replace(new, unfinished=pending)


async def _find_namesake(context: Context, name: str, stack: str) -> Database | None:
    databases = await lifecycle.list_databases(context)
    return next((x for x in databases if (x.name, x.stack) == (name, stack) and not x.is_confined), None)


async def _resume(context: Context, request: RestoreRequest, pending: Unfinished) -> RestoreResult | None:
    """Finish the database that the same request has started. Returns None if the name is free."""
    new = await lifecycle.find_database(context, request.name)
    if new is None:
        return None
    # An operator can write the mark, and so pass their own data off as the result of an admin's restore.
    if new.unfinished != pending or not await lifecycle.can_continue(context, new):
        error = AlreadyExists(f"database {new.name} already exists")
        error.add_note(f"choose another name, or run `swarmctl db rm {new.name}`")
        raise error
    if new.engine is Engine.VALKEY and new.is_stopped:  # Its download may be incomplete, and its server has never run.
        await _discard(context, new)
        return None
    context.output.print_to_stderr(f"continuing the {pending.operation} that an earlier command started, with its time")
    return await _finish(context, new, None)


async def _restore_archive(context: Context, new: Database, origin: ArchiveOrigin) -> RestoreResult:
    await record_expiry(context, new)
    context.output.print_to_stderr(f"restoring the archive as {new.name}")
    return await _finish(context, new, origin)


async def _finish(context: Context, new: Database, origin: ArchiveOrigin | None) -> RestoreResult:
    """Start a new database and wait for it, or remove it if it fails."""
    context.output.on_interrupt = f"the cluster continues to restore {new.name}: run this command again to finish"
    try:
        node_id = None if origin is None else await lifecycle.find_volume_node(context, origin.archive_volume)
        await lifecycle.apply_database(context, replace(new, is_stopped=False), origin, server_node=node_id, base=new)
        await lifecycle.wait_for_service(context, new.name)
    except _REJECTIONS as error:
        server = await lifecycle.find_service(context.client, new.name)
        # A server that has run may have accepted writes since an interrupted command.
        if origin is not None or (server is not None and definitions.read_origin(server.spec)):
            await _discard(context, new)
            drop_log_hint(error)
        raise
    restored_to = await _read_restored_time(context, new) if new.engine is Engine.POSTGRES else None
    await lifecycle.wait_until_ready(context, new)
    await _remove_download(context, new.name)
    stored = await lifecycle.reread_database(context, new)
    new = replace(stored, unfinished=None)
    await lifecycle.apply_database(context, new, base=stored)
    await finish_change(context, new)
    context.output.on_interrupt = ""
    return RestoreResult(new, restored_to)


async def _discard(context: Context, new: Database) -> None:
    stored = await lifecycle.find_database(context, new.name)
    if stored is None:
        await remove_expiry(context, new)
        await _remove_download(context, new.name)
    if stored is None or stored.instance == new.instance:  # Another command may have taken the name.
        with suppress(NotFound):
            await remove_database(context, new.name, force=True)
    context.output.on_interrupt = ""


async def _read_restored_time(context: Context, new: Database) -> float | None:
    """Read the server's status file, which it writes soon after it has started."""
    deadline = context.clock.monotonic() + STATUS_WAIT_S
    while context.clock.monotonic() < deadline:
        output = None
        with suppress(FailedPrecondition):
            task = await lifecycle.find_server_task(context, new)
            output = await lifecycle.run_in_task(context, task, ("cat", STATUS_FILE))
        try:
            if output is not None and (at := task_output.parse_restored_time(output, new.name)) is not None:
                return at
        except FailedPrecondition as error:  # The server runs, so an error would only leave the restore unfinished.
            context.output.print_to_stderr(f"warning: the time of the last restored transaction is unknown: {error}")
            return None
        await asyncio.sleep(POLL_S)
    return None


async def _restore(context: Context, new: Database, found: RestoreSource) -> RestoreResult:
    download = definitions.get_download_volume(new.name)
    if new.engine is Engine.POSTGRES and (origin := await fetch_source(context, found, new, download)):
        return await _restore_archive(context, new, origin)
    # The database is stored first, so that the downloaded volume has an owner if the command is interrupted.
    await record_expiry(context, new)
    try:
        await lifecycle.apply_database(context, replace(new, is_stopped=True))
        await fetch_source(context, found, new, download)
    except _REJECTIONS:
        await _discard(context, new)
        raise
    return (await _finish(context, new, None))._replace(restored_to=found.copied_at)


async def _remove_download(context: Context, name: str) -> None:
    await remote_backup.remove_download(context, definitions.get_download_volume(name))
