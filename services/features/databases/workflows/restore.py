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
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, task_output
from swarmbus.features.databases.core.placement import can_run_database
from swarmbus.features.databases.core.remote_copies import RemoteCopy, select_copies, select_history
from swarmbus.features.databases.records import ArchiveOrigin, Database, Engine, Operation, RemoteBackup, Unfinished
from swarmbus.features.databases.task_contract import STATUS_FILE, Period, Program
from swarmbus.features.databases.workflows import lifecycle, remote_backup
from swarmbus.features.databases.workflows.expiry import is_expiring, record_expiry, remove_expiry
from swarmbus.features.databases.workflows.management import finish_change
from swarmbus.features.databases.workflows.promote import copy_settings
from swarmbus.features.databases.workflows.remote_backup import Repository
from swarmbus.features.databases.workflows.removal import drop_log_hint, remove_database
from swarmbus.features.databases.workflows.runtimes import fetch_architectures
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

CATCH_UP_S: Final = 60.0
"""The longest wait for the archive to receive a recent time, or to get its first base backup."""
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
    if request.remote is not None:
        repository = await remote_backup.open_repository(context, request.source, request.remote)
        copies = dict.fromkeys(await remote_backup.list_remote_copies(context, repository, request.name), repository)
        if not copies:
            raise FailedPrecondition(f"{repository.to} has no backup of {request.source}")
        return await _restore_remote(context, request, pending, copies, None, at)
    source = await lifecycle.get_database(context, request.source)
    if source.is_preview:
        raise FailedPrecondition(f"{source.name} belongs to a preview, so it has no backups")
    if source.engine is Engine.VALKEY and await is_expiring(context, source):
        raise FailedPrecondition(f"{source.name} expires, so it has no backups")
    outage = "it has no backup yet"
    if await context.is_operator():
        outage = "its backups are volume backups, which only an admin can schedule and restore"
    if source.engine is Engine.POSTGRES and not (
        outage := await lifecycle.describe_volume_outage(context, source.instance.archive_volume)
    ):
        if request.instance:
            raise InvalidArgument.at(
                "--instance", f"requires --from, because the archive of {source.name} is available"
            )
        new = await _plan(context, request, pending, source)
        await _wait_until_covered(context, source, at)
        return await _restore_archive(context, new, ArchiveOrigin(archive_volume=source.instance.archive_volume, at=at))
    copies = await remote_backup.find_copies(
        context, source, request.name, only_latest=at is None and not request.instance
    )
    if not copies:
        error = FailedPrecondition(f"cannot restore {source.name}: {outage}")
        name, volume = remote_backup.get_former_name(source) or source.name, remote_backup.get_backed_up_volume(source)
        command = f"swarmctl db restore {name} --as {request.name} --instance {volume} --from LOCATION"
        error.add_note(f"if it has a remote copy, an admin can restore that with `{command}`")
        raise error
    if source.engine is Engine.POSTGRES:
        context.output.print_to_stderr(
            f"warning: {outage}, so the restore uses the copy in {_format_locations(copies)}"
        )
    return await _restore_remote(context, request, pending, copies, source, at)


async def fork_database(context: Context, request: RestoreRequest) -> RestoreResult:
    """Create a database with every transaction that another has committed so far."""
    pending = Unfinished(operation=Operation.FORK, other=request.source)
    if (resumed := await _resume(context, request, pending)) is not None:
        return resumed
    source = await lifecycle.get_database(context, request.source)
    if source.engine is Engine.VALKEY:
        return await _fork_valkey(context, request, pending, source)
    await lifecycle.find_archiver_task(context, source)
    new = await _plan(context, request, pending, source)
    position = await _archive_commits(context, source)
    origin = ArchiveOrigin(archive_volume=source.instance.archive_volume, reaches_lsn=position)
    return await _restore_archive(context, new, origin)


async def _fork_valkey(
    context: Context, request: RestoreRequest, pending: Unfinished, source: Database
) -> RestoreResult:
    if await is_expiring(context, source):
        raise FailedPrecondition(f"cannot fork {source.name}: it expires, so it has no backups")
    await _plan(context, request, pending, source)
    if not await remote_backup.back_up_now(context, source):
        error = FailedPrecondition(
            f"cannot fork {source.name}: that needs a volume backup, which only an admin can run"
        )
        error.add_note(f"if it has no backup job, first run `swarmctl db backup {source.name}`")
        raise error
    copies = await remote_backup.find_copies(context, source, request.name, only_latest=True)
    return await _restore_remote(context, request, pending, copies, source, None)


async def _plan(
    context: Context,
    request: RestoreRequest,
    pending: Unfinished,
    source: Database | None,
    copy: RemoteCopy | None = None,
) -> Database:
    """Return the new database's definition. The tags of ``copy`` override the source, which may have been upgraded."""
    if copy is not None:
        engine, version, confine = copy.tags.engine, copy.tags.major_version, copy.tags.is_confined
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
        new = replace(new, extensions=copy.tags.list_extensions())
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


# -- archives in the cluster


async def _archive_commits(context: Context, source: Database) -> str:
    """Wait until the archive has every commit so far, and return the WAL position that includes them."""
    position = task_output.parse_position(await lifecycle.run_in_server(context, source, Program.POSITION), source.name)
    await lifecycle.run_in_archiver(context, source, Program.WAIT_FOR_ARCHIVE, position)
    return position


async def _wait_until_covered(context: Context, source: Database, at: float | None) -> None:
    """Raise FailedPrecondition if the archive can't restore a time, and won't in a moment.

    Without a running archiver, the new server makes the same check.
    """
    deadline, has_reported = context.clock.monotonic() + CATCH_UP_S, False
    while True:
        try:
            await lifecycle.find_archiver_task(context, source)
        except FailedPrecondition:
            return
        output = await lifecycle.run_in_archiver(context, source, Program.DESCRIBE_ARCHIVE)
        periods = task_output.parse_summary(output, definitions.get_archiver_name(source.name)).periods
        if any(at is None or each.start <= at <= each.end for each in periods):
            return
        may_arrive = at is None or (periods and at > periods[-1].end)
        if not may_arrive or context.clock.monotonic() > deadline or not await _is_serving(context, source):
            raise build_uncovered_error(source.name, at, periods)
        if not has_reported:
            has_reported = True
            context.output.print_to_stderr(f"waiting for the archive of {source.name}")
        with suppress(FailedPrecondition):  # The next round reports the periods, which explain more than this error.
            await lifecycle.run_in_server(context, source, Program.POSITION)
        await asyncio.sleep(POLL_S)


async def _is_serving(context: Context, database: Database) -> bool:
    try:
        await lifecycle.find_server_task(context, database)
    except FailedPrecondition:
        return False
    return True


def build_uncovered_error(name: str, at: float | None, periods: tuple[Period, ...]) -> FailedPrecondition:
    if at is None or not periods:
        return FailedPrecondition(f"cannot restore {name}: its archive has no base backup yet")
    ranges = ", and ".join(f"from {format_timestamp(each.start)} to {format_timestamp(each.end)}" for each in periods)
    error = FailedPrecondition(f"cannot restore {name} to {format_timestamp(at)}: its archive covers only {ranges}")
    if at > periods[-1].end:
        error.add_note("to restore everything that the archive has, omit --at")
    else:
        error.add_note(
            "after a promotion or an upgrade, the earlier history is in the stopped database: see `swarmctl db ls`"
        )
    return error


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


# -- remote copies


async def _restore_remote(
    context: Context,
    request: RestoreRequest,
    pending: Unfinished,
    repositories: Mapping[RemoteCopy, Repository],
    source: Database | None,
    at: float | None,
) -> RestoreResult:
    copies = sorted(repositories, key=lambda each: each.at)
    # An earlier time can belong to an instance that the source has replaced.
    own = "" if source is None else remote_backup.get_backed_up_volume(source)
    history = select_history(copies, request.source, chosen=request.instance, own=own, includes_replaced=at is not None)
    selected = select_copies(history, at)
    if at is not None and (not selected or (selected[0].tags.engine is Engine.POSTGRES and at > selected[0].at)):
        nearest = (
            f"the last copy before then is from {format_timestamp(selected[0].at)}"
            if selected
            else "it has only later copies"
        )
        raise FailedPrecondition(
            f"cannot restore {request.source} to {format_timestamp(at)} from {_format_locations(repositories)}: {nearest}"
        )
    for copy in selected[:-1]:
        try:
            return await _restore_copy(
                context, await _plan(context, request, pending, source, copy), repositories[copy], copy, at
            )
        except FailedPrecondition as error:
            if await lifecycle.find_database(context, request.name) is not None:
                raise
            context.output.print_to_stderr(f"trying an earlier copy, because {error}")
    copy = selected[-1]
    return await _restore_copy(
        context, await _plan(context, request, pending, source, copy), repositories[copy], copy, at
    )


def _format_locations(repositories: Mapping[RemoteCopy, Repository]) -> str:
    return " and ".join(dict.fromkeys(each.to for each in repositories.values()))


async def _restore_copy(
    context: Context, new: Database, repository: Repository, copy: RemoteCopy, at: float | None
) -> RestoreResult:
    nodes, architectures = await context.list_nodes(), await fetch_architectures(context, new)
    constraints = [f"node.id!={each.id}" for each in nodes if not can_run_database(each, new, architectures)]
    context.output.print_to_stderr(f"downloading the copy of {format_timestamp(copy.at)} from {repository.to}")
    if new.engine is Engine.POSTGRES:
        download = definitions.get_download_volume(new.name)
        await _remove_download(context, new.name)
        await remote_backup.download_copy(context, repository, copy, download, constraints)
        return await _restore_archive(context, new, ArchiveOrigin(archive_volume=download, at=at))
    # The database is stored first, so that the downloaded volume has an owner if the command is interrupted.
    await record_expiry(context, new)
    try:
        await lifecycle.apply_database(context, replace(new, is_stopped=True))
        await remote_backup.download_copy(context, repository, copy, new.instance.data_volume, constraints)
    except _REJECTIONS:
        await _discard(context, new)
        raise
    return (await _finish(context, new, None))._replace(restored_to=copy.at)


async def _remove_download(context: Context, name: str) -> None:
    await remote_backup.remove_download(context, definitions.get_download_volume(name))
