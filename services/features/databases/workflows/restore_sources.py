"""Finds the backup from which a database is restored or forked, and downloads it if it is remote.

``core/history_selection.py`` decides. This module collects what each archive and snapshot covers.

Invariants:

- No database is changed.
- A source is confined if a confined database has or had its data.
- An operator's terms never lead to the backups of another stack, or of an earlier database with the same name.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history, task_output
from swarmbus.features.databases.core import history_selection as selection
from swarmbus.features.databases.core.archive_manifest import FORMAT, Manifest, decode_manifest
from swarmbus.features.databases.core.archive_paths import list_restore_patterns
from swarmbus.features.databases.core.history_selection import Backup, Choice, Unrestorable
from swarmbus.features.databases.core.placement import can_run_database
from swarmbus.features.databases.core.remote_copies import RemoteCopy
from swarmbus.features.databases.core.specs import build_archive_inspection_spec
from swarmbus.features.databases.records import ArchiveOrigin, Database, Engine, RemoteBackup, Term
from swarmbus.features.databases.task_contract import PROGRAM, Period, Program
from swarmbus.features.databases.workflows import downloads, lifecycle, remote_backup
from swarmbus.features.databases.workflows.downloads import Download, Repository
from swarmbus.features.databases.workflows.expiry import is_expiring
from swarmbus.features.databases.workflows.runtimes import ensure_database_runtime, fetch_architectures
from swarmbus.features.volume_backups.core.data_items import DamagedSnapshot
from swarmbus.features.volume_backups.task_messages import format_fallback
from swarmbus.kit.errors import DataLoss, FailedPrecondition, PermissionDenied, ResourceExhausted, SwarmError
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.temporary_tasks import run_temporary_task

CATCH_UP_S: Final = 60.0
"""The longest wait for the archive to receive a recent time, or to get its first base backup."""
POLL_S: Final = 0.5


class SourceRequest(Value):
    source: str
    name: str
    """The name of the new database."""
    at: float | None = None
    remote: RemoteBackup | None = None
    """Where to find the backups, if not through the source database, which then needn't exist."""
    instance: str = ""
    """The user's choice of a volume, and optionally of its branch."""
    stack: str | None = None
    """The value of ``--stack``, for suggested commands."""


class RestoreSource(Value):
    """A backup, and what a database needs to open it. The source database may have been upgraded since."""

    engine: Engine
    major_version: int
    is_confined: bool
    extensions: tuple[str, ...] = ()
    origin: ArchiveOrigin | None = None
    """None for Valkey. A download replaces its volume."""
    download: Download | None = None
    hints: tuple[str, ...] = ()
    """The commands to try if the new server can't restore the download."""
    request: SourceRequest | None = None
    """The request with the download's volume as its instance, for the command to suggest if the download is damaged."""

    @property
    def copied_at(self) -> float | None:
        return None if self.download is None else self.download.at


class _Search:
    """The backups of a name that have been found so far."""

    def __init__(self, context: Context, request: SourceRequest) -> None:
        self.context, self.request = context, request
        self.terms: tuple[Term, ...] = ()
        self.backups: list[Backup] = []
        self.repositories: Mapping[RemoteCopy, Repository] = {}
        self.owners: dict[str, Database] = {}
        """The database of each available archive that the user may read."""
        self.unrelated: list[Backup] = []
        """The snapshots of other databases that had the name, which only the user can choose."""
        self.outages: list[str] = []
        self.unchecked = ""
        """The archive whose check for a disk rollback has failed."""
        self.damage = ""
        """Describes the first selected copy that couldn't be read."""

    def select(self) -> Backup:
        request = self.request
        backups = [*self.backups, *self.unrelated] if request.instance else self.backups
        return selection.select_backup(request.source, self.terms, backups, request.at, request.instance)

    def warn(self, text: str) -> None:
        self.context.output.print_to_stderr(f"warning: {text}")


async def resolve_source(context: Context, request: SourceRequest) -> RestoreSource:
    """Return the backup with the data that a name had at a time, or with its newest data.

    Raises FailedPrecondition with the reason, and with a command for each backup that the user can choose instead.
    """
    search, source = _Search(context, request), None
    if request.remote is not None:
        search.repositories = await downloads.find_named_copies(context, request.source, request.remote, request.name)
        search.backups = [selection.describe_copy(copy, each.to) for copy, each in search.repositories.items()]
    else:
        source = await lifecycle.get_database(context, request.source)
        if source.is_preview:
            raise FailedPrecondition(f"{source.name} belongs to a preview, so it has no backups")
        if source.engine is Engine.VALKEY and await is_expiring(context, source):
            raise FailedPrecondition(f"{source.name} expires, so it has no backups")
        await _find_backups(search, source)
    try:
        found = await _select_source(search)
    except Unrestorable as reason:
        raise await _build_error(search, source, reason) from None
    if source is not None and source.engine is Engine.POSTGRES and found.download is not None:
        cause = " and ".join(search.outages) or "no archive in the cluster has that data"
        if any(each.copy is None and each.covers(request.at) for each in search.backups) and not search.outages:
            cause = "the archive in the cluster may have other data"
        search.warn(f"{cause}, so the restore uses the copy in {found.download.repository.to}")
    return replace(found, is_confined=found.is_confined or (source is not None and source.is_confined))


async def wait_until_archived(context: Context, source: Database) -> str:
    """Wait until the archive can restore every commit so far, and return that WAL position."""
    await lifecycle.find_archiver_task(context, source)
    output = await lifecycle.run_in_server(context, source, Program.POSITION)
    position = task_output.parse_position(output, source.name)
    await lifecycle.run_in_archiver(context, source, Program.WAIT_FOR_ARCHIVE, position)
    return position


async def resolve_fork(context: Context, source: Database, name: str) -> RestoreSource:
    """Back up every commit of a database so far, and return that backup. ``name`` is that of the fork."""
    if source.engine is Engine.POSTGRES:
        position = await wait_until_archived(context, source)
        return describe_local(
            source, ArchiveOrigin(archive_volume=source.instance.archive_volume, reaches_lsn=position)
        )
    if await is_expiring(context, source):
        raise FailedPrecondition(f"cannot fork {source.name}: it expires, so it has no backups")
    if not await remote_backup.back_up_now(context, source):
        raise FailedPrecondition(
            f"cannot fork {source.name}: that needs a volume backup, which only an admin can run",
            hint=f"if it has no backup job, first run `swarmctl db backup {source.name}`",
        )
    copies = await downloads.find_copies(context, source, name, only_latest=True)
    own = (each for each in copies if each.tags.volume == source.instance.data_volume)
    if (copy := max(own, key=lambda each: each.at, default=None)) is None:
        raise FailedPrecondition(f"cannot fork {source.name}: its new backup is missing from the repository")
    found = _describe_remote(copy, copies[copy], None, ())
    return replace(found, is_confined=found.is_confined or source.is_confined)


async def fetch_source(
    context: Context, source: RestoreSource, new: Database, download_volume: str
) -> ArchiveOrigin | None:
    """Download a source if it is remote, and return the new server's origin. Repeatable until that server starts.

    Valkey's data goes directly to the volume of ``new``, which must be stored and stopped.
    """
    if (download := source.download) is None:
        return source.origin
    nodes, architectures = await context.list_nodes(), await fetch_architectures(context, new)
    constraints = [f"node.id!={each.id}" for each in nodes if not can_run_database(each, new, architectures)]
    context.output.print_to_stderr(
        f"downloading the copy of {format_timestamp(download.at)} from {download.repository.to}"
    )
    volume = new.instance.data_volume if source.origin is None else download_volume
    if source.origin is None and await lifecycle.find_volume_node(context, volume):
        return None  # A volume is pinned only once its download is complete.
    await downloads.remove_download(context, volume)
    try:
        await downloads.download_copy(context, download, volume, constraints)
    except DamagedSnapshot as error:
        if source.request is not None:
            error.add_note(_suggest_fallback(source.request, f"{source.request.instance}@{error.fallback_id}"))
        raise
    return source.origin and replace(source.origin, archive_volume=volume)


# -- finding backups


async def _find_backups(search: _Search, source: Database) -> None:
    context, request = search.context, search.request
    databases = await lifecycle.list_databases(context)
    search.terms, current = history.read_terms(source), history.get_backed_up_volume(source)
    wanted = request.instance.partition("@")[0] or (
        current if request.at is None else history.find_serving_volume(search.terms, request.at)
    )
    retired = (each.instance.archive_volume for each in databases if each.former_name == source.name)
    volumes = (*(each.volume for each in search.terms), *retired) if source.engine is Engine.POSTGRES else ()
    for volume in dict.fromkeys(filter(None, volumes)):
        owner = history.find_archive_owner(source, volume, databases)
        outage = f"the database with the archive {volume} was removed"
        if owner is not None and not (outage := await lifecycle.describe_volume_outage(context, volume)):
            search.owners[volume] = owner
        elif volume == wanted:
            search.outages.append(outage)
    candidates = [each for each in search.owners if not wanted or history.is_same_instance(each, wanted)]
    await _find_copies(search, source, has_archive=bool(candidates))
    for volume in sorted(candidates, key=lambda each: each != wanted):
        await _add_archive(search, volume, waits=volume == wanted == current)
        if wanted and search.backups[-1].covers(request.at):
            return
    if not any(each.covers(request.at) for each in search.backups):
        # Version 0.4.0 has replaced these instances at an unknown time, so they are only offered as choices.
        for volume in sorted(search.owners.keys() - {*candidates, *(each.volume for each in search.terms)}):
            await _add_archive(search, volume, waits=False)


async def _find_copies(search: _Search, source: Database, *, has_archive: bool) -> None:
    """Even with an archive, only the remote copy shows whether the archive's disk was rolled back."""
    context, request, current = search.context, search.request, history.get_backed_up_volume(source)
    if has_archive and request.instance.endswith(f"@{selection.LOCAL}"):
        return
    is_unchecked = has_archive and request.at is not None and source.remote_backup and await context.is_operator()
    if is_unchecked and await downloads.has_other_branch(context, current):
        command = _format_command(request, Choice(f"{current}@{selection.LOCAL}", request.at, ""))
        raise FailedPrecondition(
            f"cannot restore {source.name}: its remote copy has data that its archive lacks",
            hint=f"ask an admin, who can read the remote copy, or use the archive anyway with `{command}`",
        )
    try:
        if has_archive and current in search.owners and not await remote_backup.reveal_branch(context, source):
            search.unchecked = current
        only_latest = request.at is None and not request.instance
        search.repositories = await downloads.find_copies(context, source, request.name, only_latest=only_latest)
    except SwarmError as failure:
        if not has_archive:
            raise
        search.warn(f"cannot compare the archive with its remote copy, which would show a disk rollback: {failure}")
    trusted = {current, *(() if source.is_confined else (each.volume for each in search.terms))}
    histories = {
        x.tags.history for x in search.repositories if any(history.is_same_instance(x.tags.volume, v) for v in trusted)
    }
    histories |= await remote_backup.list_job_histories(context, source.name)
    for copy, repository in search.repositories.items():
        backup = selection.describe_copy(copy, repository.to, is_inherited=not repository.belongs_to(source.name))
        (search.backups if copy.tags.history in histories else search.unrelated).append(backup)


async def _add_archive(search: _Search, volume: str, *, waits: bool) -> None:
    """Add an archive. With ``waits``, it gets a moment to receive the requested time from its running server."""
    context, at, owner = search.context, search.request.at, search.owners[volume]
    deadline, has_reported = context.clock.monotonic() + CATCH_UP_S, False
    while True:
        backup = Backup(volume=volume, periods=await _fetch_periods(search, owner, volume))
        may_arrive = not backup.periods if at is None else backup.periods and at > backup.last_at
        if not (waits and may_arrive and context.clock.monotonic() < deadline and await _is_archiving(context, owner)):
            search.backups.append(replace(backup, is_unchecked=volume == search.unchecked))
            return
        if not has_reported:
            has_reported = True
            context.output.print_to_stderr(f"waiting for the archive of {owner.name}")
        with suppress(FailedPrecondition):  # The final error has the periods, which explain more than this error.
            await lifecycle.run_in_server(context, owner, Program.POSITION)
        await asyncio.sleep(POLL_S)


async def _is_archiving(context: Context, database: Database) -> bool:
    try:
        await lifecycle.find_archiver_task(context, database)
        await lifecycle.find_server_task(context, database)
    except FailedPrecondition:
        return False
    return True


async def _fetch_periods(search: _Search, owner: Database, volume: str) -> tuple[Period, ...]:
    """Query the archiver, or a temporary task if no archiver runs on the volume."""
    context, command, task = search.context, (*PROGRAM, Program.DESCRIBE_ARCHIVE.value), None
    archiver = await lifecycle.find_archiver(context.client, owner)
    if volume == owner.instance.archive_volume:
        with suppress(FailedPrecondition):
            task = await lifecycle.find_archiver_task(context, owner)
    has_rival = any(each.copy is not None for each in search.backups) or len(search.owners) > 1
    output = None
    try:
        if task is not None:
            output = await lifecycle.run_in_task(context, task, command)
        elif archiver is not None and has_rival:
            image = (await ensure_database_runtime(context, owner, None)).image
            spec = build_archive_inspection_spec(owner, archiver.spec, volume, image)
            call = TaskCall[None, bytes](command=command)
            output = await run_temporary_task(context, spec, call, f"read the archive {volume}")
    except PermissionDenied:  # An operator can't run commands in an admin's archiver.
        pass
    except (FailedPrecondition, ResourceExhausted) as error:
        search.outages = [*dict.fromkeys((*search.outages, str(error)))]
        return ()
    if output is None:  # The terms select the archive, and the new server checks the time.
        return (Period(start=0.0, end=search.request.at or await fetch_cluster_time(context)),)
    return task_output.parse_summary(output, definitions.get_archiver_name(owner.name)).periods


# -- selecting


async def _select_source(search: _Search) -> RestoreSource:
    at = search.request.at
    manifests: dict[RemoteCopy, Manifest] = {}
    while (copy := (backup := search.select()).copy) is not None:
        if backup.is_dump or copy in manifests:
            manifest, is_named = manifests.get(copy), search.request.instance == _name_copy(copy)
            patterns = () if manifest is None or is_named else list_restore_patterns(manifest, at)
            # An archive that covers a time has exactly the data of that time, whatever a later snapshot has.
            if copy.may_be_outdated and not is_named and (backup.is_dump or at is None):
                raise _offer_fallback(search, "a snapshot is unreadable, and may be the requested one", copy)
            if search.damage and at is None:
                raise _offer_fallback(search, search.damage, copy)
            found = _describe_remote(copy, search.repositories[copy], at, patterns)
            hints = _suggest_retries(search, backup, is_partial=bool(patterns))
            return replace(found, hints=hints, request=replace(search.request, instance=copy.tags.volume))
        await _read_manifests(search, search.repositories[copy], manifests)
    return describe_local(search.owners[backup.volume], ArchiveOrigin(archive_volume=backup.volume, at=at))


def _offer_fallback(search: _Search, damage: str, copy: RemoteCopy) -> FailedPrecondition:
    text = format_fallback(
        f"cannot restore {search.request.source}: {damage}", copy.snapshot_id, format_timestamp(copy.at)
    )
    return FailedPrecondition(text, hint=_suggest_fallback(search.request, _name_copy(copy)))


def _suggest_fallback(request: SourceRequest, instance: str) -> str:
    return f"to restore that backup, run `{_format_command(request, Choice(instance, None, ''))}`"


def _name_copy(copy: RemoteCopy) -> str:
    return f"{copy.tags.volume}@{copy.snapshot_id}"


def _suggest_retries(search: _Search, backup: Backup, *, is_partial: bool) -> tuple[str, ...]:
    request = search.request
    archives = (x for x in search.backups if x.copy is None and x.volume == backup.volume and x.covers(request.at))
    archive = None if request.instance else next(archives, None)
    whole = backup.copy if is_partial else None
    later = selection.find_later_copy([*search.backups, *search.unrelated], backup, request.at)
    retries = {
        "if the base backup is damaged, download the older ones too": whole and _name_copy(whole),
        "if the copy ends too early, and no disk was rolled back since, use a later copy": later and _name_copy(later),
        "if no disk was rolled back, use the archive in the cluster": archive and f"{archive.volume}@{selection.LOCAL}",
    }
    return tuple(
        f"{text} with `{_format_command(request, Choice(instance, request.at, ''))}`"
        for text, instance in retries.items()
        if instance
    )


async def _read_manifests(search: _Search, repository: Repository, manifests: dict[RemoteCopy, Manifest]) -> None:
    """Read manifests until one confirms the selection. Version 0.4.0 also uploaded archives without a base backup."""
    at = search.request.at
    async with downloads.open_manifests(search.context, repository, search.request.name) as read:
        while (copy := search.select().copy) and copy not in manifests and search.repositories[copy] == repository:
            manifest = Manifest(format=FORMAT, major_version=copy.tags.major_version)
            try:
                content = await read(copy)
            except FailedPrecondition as error:
                # A listing fails too if the cause is an outage.
                await downloads.list_remote_copies(search.context, repository, search.request.name)
                search.damage = search.damage or f"the copy of {format_timestamp(copy.at)} is damaged"
                search.outages = [*dict.fromkeys((*search.outages, str(error)))]
            else:
                with suppress(DataLoss):
                    manifests[copy] = manifest = decode_manifest(content)
            if at is None and not manifest.backups and not search.damage:
                search.warn(f"skipping the copy of {format_timestamp(copy.at)}, which has no usable base backup")
            for backups in (search.backups, search.unrelated):
                backups[:] = [selection.limit_to_manifest(each, copy, manifest) for each in backups]


def describe_local(owner: Database, origin: ArchiveOrigin | None = None) -> RestoreSource:
    return RestoreSource(
        engine=owner.engine,
        major_version=owner.instance.major_version,
        is_confined=owner.is_confined,
        extensions=owner.extensions,
        origin=origin,
    )


def _describe_remote(
    copy: RemoteCopy, repository: Repository, at: float | None, patterns: tuple[str, ...]
) -> RestoreSource:
    tags = copy.tags
    return RestoreSource(
        engine=tags.engine,
        major_version=tags.major_version,
        is_confined=tags.is_confined,
        extensions=tags.list_extensions(),
        origin=ArchiveOrigin(archive_volume=tags.volume, at=copy.limit_time(at))
        if tags.engine is Engine.POSTGRES
        else None,
        download=Download(repository=repository, snapshot_id=copy.snapshot_id, at=copy.at, patterns=patterns),
    )


async def _build_error(search: _Search, source: Database | None, cause: Unrestorable) -> FailedPrecondition:
    request, reason, backups = search.request, str(cause), [*search.backups, *search.unrelated]
    if source is not None and source.engine is Engine.VALKEY and await search.context.is_operator():
        reason = "its backups are volume backups, which only an admin can schedule and restore"
    time = "" if request.at is None else f" to {format_timestamp(request.at)}"
    error = FailedPrecondition(f"cannot restore {request.source}{time}: {', and '.join((*search.outages, reason))}")
    if isinstance(cause, selection.Branched):
        uploaded = source.instance.archive_volume if source and source.remote_backup and not search.unchecked else ""
        choices = selection.list_branch_choices(backups, request.at, cause.volume, uploaded)
    else:
        choices = selection.list_choices(backups, request.at)
    for choice in choices:
        error.add_note(f"for {choice.description}, run `{_format_command(request, choice)}`")
    if source is not None and not search.repositories and (search.outages or not search.backups):
        former = downloads.get_former_name(source)
        choice = Choice(history.get_backed_up_volume(source) if former or request.at is None else "", request.at, "")
        command = _format_command(replace(request, source=former or source.name), choice)
        error.add_note(f"if it has a remote copy, an admin can restore that with `{command} --from LOCATION`")
    return error


def _format_command(request: SourceRequest, choice: Choice) -> str:
    arguments = ["swarmctl", "db", "restore", request.source]
    if choice.instance:
        arguments += ["--instance", choice.instance]
    if choice.at is not None:
        # A time without a fraction means the end of its second.
        time = datetime.fromtimestamp(choice.at, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f").removesuffix(".999999")
        arguments += ["--at", f"{time}Z"]
    arguments += ["--as", request.name]
    if request.stack is not None:
        arguments += ["--stack", request.stack]
    if request.remote is not None:
        arguments += ["--from", request.remote.to]
        arguments += (f"--backup-secret={variable}={secret}" for variable, secret in request.remote.secrets.items())
    return shlex.join(arguments)
