"""Creates a database on an existing data volume, for ``swarmctl db adopt``.

A cluster backup lacks the instances that were created after it, but their volumes are still on the nodes.

Invariant: the server gets no origin, and no step deletes a volume.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.local_volumes.restored_hosts import read_absent_ids
from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.inheritance import describe_differences
from swarmbus.features.databases.records import Database, Instance
from swarmbus.features.databases.workflows import lifecycle, operations, remote_backup, removal
from swarmbus.features.databases.workflows.changes import Creation
from swarmbus.features.databases.workflows.differences import inspect_copy
from swarmbus.features.databases.workflows.management import finish_change, parse_engine, set_stopped
from swarmbus.features.databases.workflows.removal import drop_log_hint
from swarmbus.kit.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
)
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import RESTORED_HOSTS_KIND
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.volume_availability import get_volume_node_name
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.stored.submission import run_operation


async def adopt_volume(context: Context, volume: str, name: str, engine: str, stack: str, *, confine: bool) -> None:
    """Start a database with the data and the archive of an instance that belongs to none. Raises a SwarmError."""
    await context.require_admin("adopt a volume")
    await operations.check_idle(context, name)
    new = await lifecycle.new_database(context, name, *parse_engine(engine), stack=stack)
    await _check_not_member(context, volume, name)
    instance = definitions.find_volume_instance(volume, new.engine, new.instance.major_version)
    if instance is None:
        raise InvalidArgument.at("volume", "must be a database's data volume", volume, "its name is NAME-ID_data")
    if stack and not volume.startswith(f"{stack}_"):
        raise InvalidArgument.at("volume", f"does not belong to stack {stack}", volume)
    # The admin chooses the isolation, because nothing records who has written the data.
    new = replace(new, instance=instance, is_confined=confine, has_network=new.has_network or confine)
    if (existing := await lifecycle.find_database(context, name)) is None:
        images = await operations.upload_images(context, new)
        await run_operation(context, ADOPTION, Creation(database=new, images=images))
    elif existing.instance == instance:
        await finish_change(context, await set_stopped(context, name, is_stopped=False))
    else:
        raise AlreadyExists(f"database {name} already exists")


async def _adopt(context: Context, adoption: Creation, journal: Journal[None]) -> None:
    new = adoption.database
    if not journal.step:
        await _claim_volumes(context, new)
        await journal.save("starting the server", None)
    if not journal.is_forward_only:
        await lifecycle.apply_database(context, new)
        try:
            await operations.wait_until_filled(context, new)
        except FailedPrecondition as error:
            drop_log_hint(error)
            error.add_note(
                f"volume {new.instance.data_volume} is kept: check that --engine has the version that wrote it"
            )
            raise
        await journal.save("starting the backups", None, forward_only=True)
    with operations.abandon_on_failure(journal):
        if locale := await inspect_copy(context, new, journal.warn, is_restored=False):
            stored = await lifecycle.reread_database(context, new)
            new = replace(stored, locale=locale)
            await lifecycle.apply_database(context, new, base=stored)
        for warning in describe_differences(None, new):
            journal.warn(warning)
        await remote_backup.apply_backups(context, new)
        await finish_change(context, new)


async def _undo(context: Context, adoption: Creation, journal: Journal[None]) -> None:
    if journal.step:
        await removal.discard_database(context, adoption.database, keep_volumes=True)


def _describe(adoption: Creation) -> OperationScope:
    new = adoption.database
    title = f"adoption of volume {new.instance.data_volume} as database {new.name}"
    return OperationScope(title=title, subjects=(new.name,), stack=new.stack, timeout_s=operations.COPY_TIMEOUT_S)


ADOPTION: Final = OperationKind(
    name="database.adopt",
    arguments=Creation,
    checkpoint=type(None),
    result=type(None),
    describe=_describe,
    run=operations.with_images(_adopt),
    undo=_undo,
    role=UserRole.ADMIN,
)


async def _check_not_member(context: Context, volume: str, name: str) -> None:
    """Reject the volume of a highly available database, because another member can have later commits."""
    first = definitions.get_first_member_volume(volume) or volume
    for other in definitions.list_former_member_volumes(Instance(major_version=0, data_volume=first)):
        if await lifecycle.list_copies(context, other):
            raise FailedPrecondition(
                f"cannot adopt volume {volume}: it belongs to a highly available database, and {other} is a standby's",
                hint=f"restore a remote copy instead: `swarmctl db restore NAME --as {name} --from LOCATION`",
            )


async def _claim_volumes(context: Context, new: Database) -> None:
    """Pin an instance's volumes, so that its services start on the nodes that have them."""
    services = await context.client.services.list()
    for volume in definitions.list_instance_volumes(new.instance):
        if users := [each.name for each in services if volume in definitions.list_mounted_volumes(each.spec)]:
            raise FailedPrecondition(f"cannot adopt volume {volume}: it is used by {', '.join(users)}")
    await _check_copy_is_current(context, new.instance.data_volume)
    for volume in definitions.list_instance_volumes(new.instance):
        if not await lifecycle.pin_existing_copy(context, volume) and volume == new.instance.data_volume:
            raise NotFound(f"no node has a volume {volume!r}: run `swarmctl volume ls` to list volumes")


async def _check_copy_is_current(context: Context, volume: str) -> None:
    """Reject a data volume that may be outdated, unless it is pinned. The leader does the same for other services."""
    copies = await lifecycle.list_copies(context, volume)
    if any(each.kept for each in copies):
        return
    nodes = await context.fetch_nodes_by_id()
    records = await context.client.resources.list(Filters(kinds=(RESTORED_HOSTS_KIND,)))
    if hosts := sorted(nodes[each].name or each for each in read_absent_ids(records) if each in nodes):
        reason = "its archive or newer data may be on a host that has not rejoined"
        remedy = f"join {format_name_list(hosts)} to this cluster, or run `swarmctl node rm ID` for each lost host"
    elif copies and all(each.moved_to is not None for each in copies):
        reason = "its data was moved, and the cluster has only an old copy"
        remedy = "join the host that has the current data"
    else:
        return
    error = FailedPrecondition(f"cannot adopt volume {volume}: {reason}")
    error.add_note(remedy)
    for copy in copies:
        node = get_volume_node_name(copy, nodes)
        error.add_note(f"to adopt the copy on {node} anyway, first run `swarmctl volume pin {volume} {node}`")
    raise error
