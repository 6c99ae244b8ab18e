"""The stored operations that create a database, and that update, convert, start, or stop one.

They finish when every object is stored. The command then waits for the tasks without a lock, so that a server that
can't start never blocks the update that fixes it.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.specs import build_configuration
from swarmbus.features.databases.records import Database, EmptyOrigin, Engine
from swarmbus.features.databases.workflows import availability, lifecycle, operations, remote_backup, removal
from swarmbus.features.databases.workflows.configuration import restore_configuration
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.features.databases.workflows.runtimes import Images, keeps_newer_runtime
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.transient import is_lasting
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.stored.submission import run_operation


class Creation(operations.Prepared, frozen=True, kw_only=True):
    database: Database


class Change(operations.Prepared, frozen=True, kw_only=True):
    database: Database
    base: Database
    """The definition from which ``database`` was derived."""
    converts: bool = False
    """Whether the database also gains or loses its standbys, if its definition requires that."""
    refreshes_runtime: bool = False
    allows_downgrade: bool = False


async def store_new_database(context: Context, database: Database) -> Database:
    """Create an empty database, and return its definition. ``finish_change`` is the next step."""
    images = await operations.upload_images(context, database)
    return await run_operation(context, CREATION, Creation(database=database, images=images))


async def store_change(context: Context, change: Change) -> Database:
    """Change a database, and return its definition. ``finish_change`` is the next step."""
    return await run_operation(context, CHANGE, await upload_change(context, change))


async def upload_change(context: Context, change: Change) -> Change:
    """Upload the runtimes that a change needs, and return it with their images."""
    database, images = change.database, Images()
    await operations.check_idle(context, database.name)
    record = await lifecycle.get_record(context, database.name)
    needs_image = change.refreshes_runtime or (change.converts and definitions.is_converting(database))
    if needs_image and not change.allows_downgrade and await keeps_newer_runtime(context, record):
        needs_image, change = False, replace(change, refreshes_runtime=False)
    gains_archive = not definitions.has_same_volumes(change.base.instance, database.instance)
    if needs_image or gains_archive or change.allows_downgrade:
        images |= await operations.upload_server_image(context, database)
    is_new_job = database.remote_backup != change.base.remote_backup
    images |= await operations.upload_job_image(context, database, is_required=is_new_job)
    return replace(change, images=images)


async def _create(context: Context, creation: Creation, journal: Journal[None]) -> Database:
    database = creation.database
    await lifecycle.apply_database(context, database, EmptyOrigin())
    if database.engine is Engine.VALKEY:  # Its backups belong on another node.
        await lifecycle.wait_until_placed(context, database)
    await remote_backup.apply_backups(context, database)
    return await lifecycle.get_database(context, database.name)


async def _undo_creation(context: Context, creation: Creation, journal: Journal[None]) -> None:
    new = creation.database
    record = await find_record(context.client, new.name)
    if record is None or record.status.origin is not None or record.status.is_removing:
        await removal.discard_database(context, new)
    elif record.spec.instance == new.instance:
        journal.warn(f"{new.name} remains, because its server has run: `swarmctl db rm {new.name}` deletes it")
        await _complete_objects(context, record.spec, journal)


async def _change(context: Context, change: Change, journal: Journal[Database]) -> Database:
    database, base = change.database, change.base
    if journal.checkpoint is None:
        await journal.save("storing the definition", await lifecycle.reread_database(context, base))
    current = await operations.get_confirmed(context, base.name, base.instance.data_volume)
    if current.instance != base.instance:  # An earlier attempt has stored the settings with the new instance.
        database = base = current
    if database.is_stopped:
        await remote_backup.wait_for_backup(context, current)
    if change.allows_downgrade:
        await lifecycle.apply_database(context, current, refresh_runtime=True, allows_downgrade=True, base=current)
    # A preview's database gets its archive first, because a conversion keeps the volumes.
    if not change.converts or database.instance != base.instance:
        await lifecycle.apply_database(context, database, refresh_runtime=change.refreshes_runtime, base=base)
        base = database
    if change.converts:
        await availability.apply_change(context, database, base, refresh_runtime=change.refreshes_runtime)
    await remote_backup.apply_backups(context, database)
    return await lifecycle.get_database(context, database.name)


async def _undo_change(context: Context, change: Change, journal: Journal[Database]) -> None:
    """Start the members that a conversion has stopped. A stored definition stays, because data may depend on it."""
    if (before := journal.checkpoint) is None or (current := await removal.find_same(context, before)) is None:
        return
    if current.instance == before.instance and definitions.is_converting(current) and current != before:
        is_stopped = current.is_stopped and not current.is_stopped_to_convert
        members = replace(
            current, is_stopped=is_stopped, is_stopped_to_convert=False, is_highly_available=before.is_highly_available
        )
        await lifecycle.apply_database(context, members, base=current)
        current = members
    if replace(current, terms=before.terms) != before:
        journal.warn(f"{current.name} keeps the change, because its server already has it")
    if build_configuration(change.database) != build_configuration(current):
        await restore_configuration(context, current, journal)
    await _complete_objects(context, current, journal)


async def _complete_objects(context: Context, database: Database, journal: Journal[Any]) -> None:
    """Make the archiver, the backup job, and the volumes match a stored definition."""
    try:
        await lifecycle.apply_database(context, database, base=database)
        await remote_backup.apply_backups(context, database)
        if not database.is_stopped:
            await availability.remove_former_members(context, database)
    except SwarmError as error:
        if not is_lasting(error):
            raise
        journal.warn(f"{database.name} may be incomplete: run `swarmctl why {database.name}`")


def _describe(noun: str, database: Database, timeout_s: float = 3600.0) -> OperationScope:
    title = f"{noun} of database {database.name}"
    return OperationScope(title=title, subjects=(database.name,), stack=database.stack, timeout_s=timeout_s)


def _describe_change(change: Change) -> OperationScope:
    new = change.database
    if change.converts and definitions.is_converting(new):
        return _describe("conversion", new, operations.COPY_TIMEOUT_S)
    if new.is_stopped != change.base.is_stopped:
        return _describe("shutdown" if new.is_stopped else "start", new)
    return _describe("update", new)


CREATION: Final[OperationKind[Creation, None, Database]] = OperationKind(
    name=operations.CREATION_KIND,
    arguments=Creation,
    checkpoint=type(None),
    result=Database,
    describe=lambda creation: _describe("creation", creation.database),
    run=operations.with_images(_create),
    undo=operations.with_images(_undo_creation),
)
CHANGE: Final = OperationKind(
    name="database.update",
    arguments=Change,
    checkpoint=Database,
    result=Database,
    describe=_describe_change,
    run=operations.with_images(_change),
    undo=operations.with_images(_undo_change),
)
