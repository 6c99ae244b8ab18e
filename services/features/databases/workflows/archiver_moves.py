"""The operations that give an archiver a new archive, and that later delete the former one.

They run in the cluster's name, by the rules in ``core/archiver_moves.py``. The new archive starts as the newest remote
copy. The archiver treats that like its own archive after a long stop: it checks that the server continues it, and
streams the retained WAL, or records a gap and takes a base backup.

The download can be long, and users need their commands during an outage. So only the final switch locks the database.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.archiver_moves import EXPIRY_KIND, MOVE_KIND, ArchiveRequest
from swarmbus.features.databases.core.placement import can_run_database, list_architectures
from swarmbus.features.databases.core.task_output import parse_summary
from swarmbus.features.databases.records import Database
from swarmbus.features.databases.task_contract import STATUS_FILE, Program
from swarmbus.features.databases.workflows import downloads, lifecycle, remote_backup, removal
from swarmbus.features.databases.workflows.records import find_record, update_record
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.remedy import suggest
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.stored.submission import run_operation

DOWNLOAD_TIMEOUT_S: Final = 3600.0
"""New commits have no backup during the download, so an empty archive is better than a longer wait."""
_CURRENT_S: Final = 3600.0


class MoveCheckpoint(Value):
    download: str
    """The volume for the remote copy."""
    archive: str = ""
    """The new archive, once the download has finished or failed."""
    avoided_node_id: NodeId | None = None
    """Unused. The operations of 0.5.0 have it."""


class ArchiveSwitch(Value):
    request: ArchiveRequest
    prepared: MoveCheckpoint


async def _move(context: Context, request: ArchiveRequest, journal: Journal[MoveCheckpoint]) -> None:
    if not journal.is_forward_only:
        await _prepare(context, request, journal)
    assert journal.checkpoint is not None, "the preparation saves a checkpoint"
    # While a user's operation has the database, this fails, and the leader repeats it.
    await run_operation(context, SWITCH_ARCHIVE, ArchiveSwitch(request=request, prepared=journal.checkpoint))
    await _discard_download(context, request, journal)


async def _prepare(context: Context, request: ArchiveRequest, journal: Journal[MoveCheckpoint]) -> None:
    database, archiver, server_node_id = await _check_move(context, request)
    nodes, architectures = await context.list_nodes(), list_architectures(archiver.spec)
    able = {each.id for each in nodes if can_run_database(each, database, architectures)}
    avoided = server_node_id if able - {server_node_id} else None
    saved = journal.checkpoint or MoveCheckpoint(download=_name_archive(database))
    await journal.save("downloading the remote copy, if there is one", saved)
    targets = [each for each in able if each != avoided]
    try:
        async with asyncio.timeout(DOWNLOAD_TIMEOUT_S):
            has_copy = await downloads.download_archive(context, database, saved.download, targets)
    except (FailedPrecondition, DeadlineExceeded, TimeoutError) as error:
        journal.warn(f"the new archive starts empty: {str(error) or 'the download took too long'}")
        await downloads.cancel_download(context, saved.download)
        has_copy = False
    # An empty archive gets another name, so that it never finds a part of the download.
    empty = replace(saved, archive=_name_archive(database))
    saved = replace(saved, archive=saved.download) if has_copy else empty
    await journal.save("switching to the new archive", saved, forward_only=True)


def _name_archive(database: Database) -> str:
    return definitions.name_moved_archive(database.instance, secrets.token_hex(4))


async def _check_move(context: Context, request: ArchiveRequest) -> tuple[Database, Service, NodeId | None]:
    """Return the database, its archiver, and the node of its server. Raises FailedPrecondition."""
    database = await lifecycle.get_database(context, request.name)
    archiver = await lifecycle.find_archiver(context.client, database)
    has_archive = database.instance.archive_volume == request.volume
    if archiver is None or not has_archive or not definitions.writes_archive(archiver, database):
        raise FailedPrecondition(f"database {request.name} no longer archives to volume {request.volume}")
    task = await lifecycle.find_server_task(context, database)
    # The store lists a server for a while after its host has failed. Any exit code proves that the task exists.
    await context.client.exec.run(task.id, ("cat", STATUS_FILE))
    return database, archiver, task.node_id


async def _switch(context: Context, switch: ArchiveSwitch, journal: Journal[None]) -> None:
    """Give the definition, the archiver, and the job the new archive, unless the move has become unnecessary or unsafe."""
    client, request, saved = context.client, switch.request, switch.prepared
    await journal.save("starting the archiver", None, forward_only=True)
    if (record := await find_record(client, request.name)) is None:
        return
    if record.spec.instance.archive_volume != saved.archive:
        if not await lifecycle.describe_volume_outage(context, request.volume):
            return
        try:
            await _check_move(context, request)
        except SwarmError as error:  # A retry would keep the lock, which a user now needs to recover the database.
            journal.warn(f"the archiver was not moved: {error}")
            return

    def with_new_archive(database: Database) -> Database:
        if database.instance.archive_volume != request.volume:
            return database
        return replace(database, instance=replace(database.instance, archive_volume=saved.archive))

    await update_record(client, request.name, with_new_archive)
    try:
        await remote_backup.move_job(context, await lifecycle.get_database(context, request.name), request.volume)
    except SwarmError as error:
        if is_transient(error):
            raise
        # The remedy needs the lock. The former job remains, and is reported until then.
        command = f"swarmctl db update {request.name} --backup-to DESTINATION"
        journal.warn(f"the new archive has no remote copy ({error}): run `{command}`")


async def _discard_download(context: Context, _request: ArchiveRequest, journal: Journal[MoveCheckpoint]) -> None:
    """Delete the download unless it has become an archive, which a promotion may since have given another name."""
    archives = {each.instance.archive_volume for each in await lifecycle.list_databases(context)}
    if journal.checkpoint is not None and journal.checkpoint.download not in archives:
        await downloads.remove_download(context, journal.checkpoint.download)


async def _expire(context: Context, request: ArchiveRequest, _journal: Journal[None]) -> None:
    database = await lifecycle.get_database(context, request.name)
    if request.volume not in await removal.list_former_archives(context, database.instance):
        return
    output = await lifecycle.run_in_archiver(context, database, Program.DESCRIBE_ARCHIVE)
    periods = parse_summary(output, definitions.get_archiver_name(database.name)).periods
    if not periods or periods[-1].end < await fetch_cluster_time(context) - _CURRENT_S:
        raise FailedPrecondition(f"volume {request.volume} remains, because the current archive has no recent backup")
    await removal.remove_volume(context, request.volume)


def _build_scope(title: str, request: ArchiveRequest, *, locks_database: bool = False) -> OperationScope:
    return OperationScope(
        title=f"{title} of database {request.name}",
        subjects=(request.name if locks_database else definitions.get_archiver_name(request.name),),
        timeout_s=2 * DOWNLOAD_TIMEOUT_S,
        remedy=suggest("fix the cause, and the cluster tries again automatically"),
    )


MOVE_ARCHIVER: Final = OperationKind(
    name=MOVE_KIND,
    arguments=ArchiveRequest,
    checkpoint=MoveCheckpoint,
    result=type(None),
    describe=lambda request: _build_scope("move of the archiver", request),
    run=_move,
    undo=_discard_download,
    role=UserRole.ADMIN,
)
SWITCH_ARCHIVE: Final = OperationKind(
    name="database.switch-archive",
    arguments=ArchiveSwitch,
    checkpoint=type(None),
    result=type(None),
    describe=lambda switch: _build_scope("switch to a new archive", switch.request, locks_database=True),
    run=_switch,
    role=UserRole.ADMIN,
)
EXPIRE_ARCHIVE: Final = OperationKind(
    name=EXPIRY_KIND,
    arguments=ArchiveRequest,
    checkpoint=type(None),
    result=type(None),
    describe=lambda request: _build_scope("removal of an expired archive", request),
    run=_expire,
    role=UserRole.ADMIN,
)
