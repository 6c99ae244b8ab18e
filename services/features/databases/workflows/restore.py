"""Creates a database from the backups of another, for ``swarmctl db restore`` and ``db fork``.

The new server restores the archive and verifies the position that it has reached. This module selects the archive,
waits, and removes the new database if it can't start.

Invariants:

- The source is never changed.
- A new database is marked as unfinished until it has been verified, so that no command attaches or promotes it.
- No task of another stack mounts the source's archive. For a copy into another stack, a temporary server outside every
  stack fills the new volume, which the receiving stack can't mount until that server is gone.
- A copy of a confined database is confined, because its data can contain an operator's code.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from enum import StrEnum
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, task_output
from swarmbus.features.databases.core.inheritance import describe_differences, inherit_settings
from swarmbus.features.databases.records import Database, Engine, Operation, RemoteBackup, Unfinished
from swarmbus.features.databases.task_contract import STATUS_FILE
from swarmbus.features.databases.workflows import downloads, lifecycle, operations, remote_backup, removal
from swarmbus.features.databases.workflows.differences import inspect_copy, print_differences
from swarmbus.features.databases.workflows.expiry import record_expiry, remove_expiry
from swarmbus.features.databases.workflows.management import finish_change
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.features.databases.workflows.removal import drop_log_hint
from swarmbus.features.databases.workflows.restore_sources import (
    RestoreSource,
    SourceRequest,
    describe_local,
    fetch_source,
    resolve_fork,
    resolve_source,
)
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
)
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stored.kinds import Journal, OperationKind, report_warning
from swarmbus.operations.stored.submission import run_operation

STATUS_WAIT_S: Final = 10.0
POLL_S: Final = 0.5
_ROUNDING_S: Final = 1.0
"""A time means the end of its second, so the current second is slightly in the future."""


class RestoreRequest(Value):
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


class RestoreResult(Value):
    database: Database
    restored_to: float | None
    """The Unix time of the last transaction that was restored, or of Valkey's snapshot. None if it is unknown."""

    def describe(self) -> str:
        noun = "last transaction" if self.database.engine is Engine.POSTGRES else "snapshot"
        position = "" if self.restored_to is None else f": its {noun} is from {format_timestamp(self.restored_to)}"
        return f"{self.database.name} is ready{position}"


class Restore(operations.Prepared, frozen=True, kw_only=True):
    """Without ``new``, the request can follow an active restore or fork, but changes nothing."""

    request: RestoreRequest
    is_fork: bool = False
    new: Database | None = None
    source: RestoreSource | None = None
    """None if ``new`` is already stored, because a cluster restore has left it unfinished."""
    filler: Database | None = None
    """The temporary server of a copy into another stack."""


class _Stage(StrEnum):
    """The values are stored."""

    FETCH = "fetching the backup"
    FILL = "restoring the data"
    START = "starting the server"
    FINISH = "starting the backups"


class _Progress(Value):
    stage: _Stage = _Stage.FETCH
    restored_to: float | None = None


async def restore_database(context: Context, request: RestoreRequest) -> RestoreResult:
    """Create a database with the data that another had at a time, or with everything in its backups."""
    now = await fetch_cluster_time(context)
    at = None if request.at is None else downloads.parse_restore_time(request.at, now)
    if at is not None and at > now + _ROUNDING_S:
        hint = f"the cluster's time is {format_timestamp(now)}, and a date or a minute means its last second"
        raise InvalidArgument.at("--at", "is in the future", request.at or "", hint)
    pending = Unfinished(
        operation=Operation.RESTORE, other=request.source, at=request.at or "", instance=request.instance
    )
    if (resumed := await _continue_earlier(context, request, pending)) is not None:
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
    return await _submit(context, request, pending, source, found)


async def fork_database(context: Context, request: RestoreRequest) -> RestoreResult:
    """Create a database with every transaction that another has committed so far."""
    pending = Unfinished(operation=Operation.FORK, other=request.source)
    if (resumed := await _continue_earlier(context, request, pending)) is not None:
        return resumed
    source = await lifecycle.get_database(context, request.source)
    await _plan(context, request, pending, source, describe_local(source))
    found = await resolve_fork(context, source, request.name)
    return await _submit(context, request, pending, source, found)


async def _plan(
    context: Context, request: RestoreRequest, pending: Unfinished, source: Database | None, copy: RestoreSource
) -> Database:
    """Return the new database's definition. The tags of ``copy`` override the source, which may have been upgraded."""
    stack = request.stack if request.stack is not None else source.stack if source else ""
    if request.ttl_s is not None and not stack and await context.is_operator():
        raise PermissionDenied(
            f"only admins can use --ttl outside a stack, and {request.name} would be in none",
            hint=f"add `--stack STACK`, or omit --ttl and later run `swarmctl db rm {request.name}`",
        )
    if source is not None and stack != source.stack and await context.get_permitted_stacks():
        raise PermissionDenied(
            f"cannot copy {source.name} out of its stack, because your access is limited: ask an admin"
        )
    # A restore with --from is probably meant to replace the database that has the name now.
    original = source or await _find_namesake(context, request.source, stack)
    new = await lifecycle.new_database(
        context, request.name, copy.engine, copy.major_version, stack=stack, confine=copy.is_confined, source=original
    )
    if source is not None:
        new = inherit_settings(source, new)
    if request.ttl_s is not None:
        # Use the later of the cluster's time and the local time, so that one wrong clock can't shorten the TTL.
        new = replace(new, expires_at=max(await fetch_cluster_time(context), context.clock.wall()) + request.ttl_s)
    return replace(new, extensions=copy.extensions, unfinished=pending)


async def _find_namesake(context: Context, name: str, stack: str) -> Database | None:
    databases = await lifecycle.list_databases(context)
    return next((x for x in databases if (x.name, x.stack) == (name, stack) and not x.is_confined), None)


async def _continue_earlier(context: Context, request: RestoreRequest, pending: Unfinished) -> RestoreResult | None:
    """Follow the same request, or finish the database that it has left without an operation. None if there is neither."""
    restore = Restore(request=request, is_fork=pending.operation is Operation.FORK)
    if await operations.find_active(context, request.name):
        return await run_operation(context, RESTORE, restore)
    new = await lifecycle.find_database(context, request.name)
    if new is None:
        return None
    # An operator can write the mark, and so pass their own data off as the result of an admin's restore.
    if new.unfinished != pending or not await lifecycle.can_continue(context, new):
        raise AlreadyExists(
            f"database {new.name} already exists", hint=f"choose another name, or run `swarmctl db rm {new.name}`"
        )
    if new.engine is Engine.VALKEY and new.is_stopped:  # Its download may be incomplete, and its server has never run.
        await removal.remove_database(context, new.name)
        return None
    context.output.print_to_stderr(f"continuing the {pending.operation} that an earlier command started, with its time")
    images = await operations.upload_images(context, new)
    return await run_operation(context, RESTORE, replace(restore, new=replace(new, is_stopped=False), images=images))


async def _submit(
    context: Context, request: RestoreRequest, pending: Unfinished, source: Database | None, found: RestoreSource
) -> RestoreResult:
    new, filler = await _plan(context, request, pending, source, found), None
    images = await operations.upload_images(context, new)
    # A remote copy doesn't record its stack, so with --from, every stack counts as another.
    if found.origin is not None and new.stack and (source is None or source.stack != new.stack):
        filler = await _plan_filler(context, new, confine=found.is_confined)
        images |= await operations.upload_server_image(context, filler)
    is_fork = pending.operation is Operation.FORK
    restore = Restore(request=request, is_fork=is_fork, new=new, source=found, filler=filler, images=images)
    result = await run_operation(context, RESTORE, restore)
    print_differences(context, describe_differences(source, result.database))
    return result


async def _plan_filler(context: Context, new: Database, *, confine: bool) -> Database:
    name = f"restore-{secrets.token_hex(4)}"  # Without an underscore, it and its download belong to no stack.
    filler = await lifecycle.new_database(context, name, confine=confine, taken_ports=(new.port,))
    instance = replace(new.instance, archive_volume="")
    return replace(inherit_settings(new, filler), instance=instance, unfinished=new.unfinished)


# -- the operation


async def _restore(context: Context, restore: Restore, journal: Journal[_Progress]) -> RestoreResult:
    if (new := restore.new) is None:
        raise Conflict(f"another command has just changed database {restore.request.name}: check it, and try again")
    filler, source, progress = restore.filler or new, restore.source, journal.checkpoint or _Progress()

    async def advance(stage: _Stage, restored_to: float | None) -> _Progress:
        saved = _Progress(stage=stage, restored_to=restored_to)
        await journal.save(stage.value, saved, forward_only=stage is _Stage.FINISH)
        return saved

    if journal.checkpoint is None:
        if source is not None and await lifecycle.find_service(context.client, new.name):
            raise AlreadyExists(f"database {new.name} already exists")
        await advance(_Stage.FETCH, None)
    if progress.stage is _Stage.FETCH:
        if source is not None:
            await _store_filler(context, new, filler, source)
        progress = await advance(_Stage.FILL, None if source is None else source.copied_at)
    if progress.stage is _Stage.FILL:
        await _start_server(context, filler, () if source is None else source.hints)
        progress = await advance(_Stage.START, progress.restored_to)
    if progress.stage is _Stage.START:
        if restore.filler is not None:
            await removal.discard_database(context, filler, keep_volumes=True)
        await _start_server(context, new)  # This restarts a server that still mounts the archive.
        is_postgres = new.engine is Engine.POSTGRES
        restored_to = await read_restored_time(context, new) if is_postgres else progress.restored_to
        progress = await advance(_Stage.FINISH, restored_to)
    with operations.abandon_on_failure(journal):
        await downloads.remove_download(context, definitions.get_download_volume(new.name))
        locale = await inspect_copy(context, new, journal.warn, is_restored=True)
        stored = await lifecycle.reread_database(context, new)
        new = replace(stored, unfinished=None, locale=locale)
        await lifecycle.apply_database(context, new, base=stored)
        await remote_backup.apply_backups(context, new)
        await finish_change(context, new)
    return RestoreResult(database=new, restored_to=progress.restored_to)


async def _store_filler(context: Context, new: Database, filler: Database, source: RestoreSource) -> None:
    """Fetch the backup, and store the server that opens it, without starting that server."""
    stopped, download = replace(filler, is_stopped=True), definitions.get_download_volume(filler.name)
    if source.origin is None:  # Valkey's download is its data volume, which needs an owner first.
        await record_expiry(context, new)
        await lifecycle.apply_database(context, stopped)
        await fetch_source(context, source, filler, download)
        return
    if await removal.find_same(context, filler) is None:
        await lifecycle.apply_database(context, stopped, await fetch_source(context, source, filler, download))
    # The record reveals the new volume's name to its stack, so the filler must have claimed the volume.
    await record_expiry(context, new)
    context.output.print_to_stderr(f"restoring the archive as {new.name}")


async def _start_server(context: Context, database: Database, hints: tuple[str, ...] = ()) -> None:
    server = await lifecycle.find_service(context.client, database.name)
    archive = "" if server is None else definitions.find_source_mount(server.spec)
    node_id = await lifecycle.find_volume_node(context, archive) if archive else None
    await lifecycle.apply_database(context, database, server_node=node_id, base=database)
    try:
        await operations.wait_until_filled(context, database)
    except FailedPrecondition as error:
        drop_log_hint(error)
        for hint in hints:
            error.add_note(hint)
        raise


async def _undo(context: Context, restore: Restore, journal: Journal[_Progress]) -> None:
    if (new := restore.new) is None or journal.checkpoint is None:
        return
    record = await find_record(context.client, new.name)
    # A server that an earlier command has left running may have accepted writes since.
    has_run = record is not None and not (record.status.origin or record.status.is_removing)
    if restore.source is None and has_run:
        return
    for each in filter(None, (restore.filler, new)):
        await removal.discard_database(context, each)
        if await lifecycle.find_service(context.client, each.name) is None:
            await remove_expiry(context, each)
            await downloads.remove_download(context, definitions.get_download_volume(each.name))
    volume = new.instance.data_volume
    if restore.filler and not definitions.find_database_by_volume(await lifecycle.list_databases(context), volume):
        await removal.remove_volume(context, volume)


async def read_restored_time(context: Context, new: Database) -> float | None:
    """Read the server's status file, which it writes soon after it has started."""
    async for _ in Poll(context.clock, STATUS_WAIT_S, POLL_S):
        output = None
        with suppress(FailedPrecondition):
            task = await lifecycle.find_server_task(context, new)
            output = await lifecycle.run_in_task(context, task, ("cat", STATUS_FILE))
        try:
            if output is not None and (at := task_output.parse_restored_time(output, new.name)) is not None:
                return at
        except FailedPrecondition as error:  # The server runs, so an error would only leave the restore unfinished.
            report_warning(context, f"the time of the last restored transaction is unknown: {error}")
            return None
    return None


def _describe(restore: Restore) -> OperationScope:
    names = tuple(each.name for each in (restore.new, restore.filler) if each) or (restore.request.name,)
    return OperationScope(
        title=f"{'fork' if restore.is_fork else 'restore'} of {restore.request.source} as database {names[0]}",
        subjects=names,
        stack="" if restore.new is None else restore.new.stack,
        timeout_s=operations.COPY_TIMEOUT_S,
        request_key=operations.hash_request(restore.request, restore.is_fork),
    )


RESTORE: Final = OperationKind(
    name="database.restore",
    arguments=Restore,
    checkpoint=_Progress,
    result=RestoreResult,
    describe=_describe,
    run=operations.with_images(_restore),
    undo=_undo,
)
