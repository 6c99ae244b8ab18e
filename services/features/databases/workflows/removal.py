"""Removes a database and its data.

The server's service and the record are removed after the volumes, because only the record has their names. An
interrupted removal can therefore be repeated. Before any data is deleted, the leader marks the record, so that no
command starts the server again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.records import MEMBER_LABEL, Database, Instance
from swarmbus.features.databases.workflows import lifecycle, operations
from swarmbus.features.databases.workflows.attached import (
    check_clients_are_visible,
    detach_from_removed_apps,
    list_attached,
)
from swarmbus.features.databases.workflows.downloads import cancel_download, remove_download
from swarmbus.features.databases.workflows.expiry import remove_expiry
from swarmbus.features.databases.workflows.records import fetch_records, find_record, update_record
from swarmbus.features.databases.workflows.remote_backup import remove_backups, wait_for_backup
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
)
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Network, Secret
from swarmbus.kit.model.status.volume_availability import get_node_display_name
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_reference_names
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.polling import Poll, retry
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_apps
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_volume_copies
from swarmbus.operations.stored.kinds import Journal, OperationKind, report_warning
from swarmbus.operations.stored.submission import run_operation
from swarmbus.operations.temporary_tasks import remove_volume_readers

RELEASE_WAIT_S: Final = 30.0
"""The time that stopped tasks get to release a volume or a network."""
REPORT_WAIT_S: Final = 10.0
"""The time that a node gets to report a volume that it has just created."""


async def check_removal(context: Context, database: Database, *, force: bool = False) -> None:
    """Raise FailedPrecondition if a service needs a database. With ``force``, attached services don't count."""
    name, services = database.name, await context.client.services.list()
    await check_clients_are_visible(context, name)
    attached = list_attached(database, services, await fetch_apps(context.client))
    if attached and not force:
        raise FailedPrecondition(
            f"cannot remove database {name}: it is attached to {', '.join(attached)}",
            hint=f"run `swarmctl db detach {name} APP` first, or use --force",
        )
    volumes = (
        *definitions.list_instance_volumes(database.instance),
        *await list_former_archives(context, database.instance),
    )
    # The leader would deny one of the later steps, after the first has made the database unusable.
    users = [each.spec for each in services if {*volumes} & {*definitions.list_mounted_volumes(each.spec)}]
    if await context.is_operator():
        admin_only = await fetch_admin_only(context, users)
        for spec in users:
            if reason := admin_only.describe(spec, is_current=True):
                raise PermissionDenied(
                    f"only admins can remove database {name}: service {spec.annotations.name} mounts its volume, and {reason}"
                )
    records = {record.spec.name: record for record in await fetch_records(context.client)}
    for service in services:
        if (source := definitions.find_source_mount(service.spec)) in volumes and service.name in records:
            error = FailedPrecondition(f"cannot remove database {name}: database {service.name} mounts {source}")
            is_filling = records[service.name].status.origin is not None
            error.add_note(
                f"wait until {service.name} runs, or remove it"
                if is_filling
                else f"run `swarmctl db update {service.name}`"
            )
            raise error


class Removal(Value):
    name: str
    data_volume: str
    """Empty if only the secrets or the network are left."""
    force: bool = False


async def remove_database(context: Context, name: str, *, force: bool = False) -> None:
    """Delete a database's services, volumes, secrets, and network. Remote backups remain.

    Raises NotFound, or FailedPrecondition if it is attached and ``force`` isn't set. Attached services keep its secret
    and its network. A volume that another database has as its own is kept.
    """
    if (database := await lifecycle.find_database(context, name)) is not None:
        await check_removal(context, database, force=force)
    elif not await list_leftovers(context, name):
        await lifecycle.get_database(context, name)  # Raises NotFound.
    volume = "" if database is None else database.instance.data_volume
    await run_operation(context, REMOVAL, Removal(name=name, data_volume=volume, force=force))


async def _remove(context: Context, removal: Removal, journal: Journal[None]) -> None:
    if await lifecycle.find_service(context.client, removal.name) is not None:
        database = await operations.get_confirmed(context, removal.name, removal.data_volume)
        if not journal.is_forward_only:
            await check_removal(context, database, force=removal.force)
            await journal.save("deleting the data", None, forward_only=True)
        await _remove_services_and_volumes(context, database, keep_volumes=False)
    for each in await list_leftovers(context, removal.name):
        await remove_unless_used(context, each)
    await detach_from_removed_apps(context, removal.name)


REMOVAL: Final[OperationKind[Removal, None, None]] = OperationKind(
    name="database.rm",
    arguments=Removal,
    checkpoint=type(None),
    result=type(None),
    describe=lambda removal: OperationScope(title=f"removal of database {removal.name}", subjects=(removal.name,)),
    run=_remove,
)


async def find_same(context: Context, database: Database) -> Database | None:
    """Return a database's stored definition, unless its name is unused or has other data."""
    record = await find_record(context.client, database.name)
    return record.spec if record and record.spec.instance.data_volume == database.instance.data_volume else None


async def discard_database(context: Context, database: Database, *, keep_volumes: bool = False) -> None:
    """Remove whatever exists of a database, as a step of an operation. Another service with its name is left alone."""
    if (stored := await find_same(context, database)) is not None:
        await _remove_services_and_volumes(context, stored, keep_volumes=keep_volumes)
    if await lifecycle.find_service(context.client, database.name) is None:
        for each in await list_leftovers(context, database.name):
            if definitions.is_member(each, database):
                await remove_unless_used(context, each)


def drop_log_hint(error: Exception) -> None:
    """Remove an error's hints if the server that failed is about to be removed, because they refer to its service and logs."""
    if isinstance(error, FailedPrecondition):
        error.__notes__ = []


async def list_leftovers(context: Context, name: str) -> list[Secret | Network]:
    """Return a database's secrets and its network, which an interrupted command can leave without a server."""
    client, labels = context.client, {MEMBER_LABEL: name}
    secrets = await client.secrets.list(Filters(names=definitions.list_secret_names(name), labels=labels))
    networks = await client.networks.list(Filters(names=(definitions.get_network_name(name),), labels=labels))
    return [*(each for each in secrets if each.superseded_by is None), *networks]


async def list_former_archives(context: Context, instance: Instance) -> list[str]:
    copies = (each.volume for each in await context.client.volumes.list_local())
    return sorted({each.name for each in definitions.list_former_archives(copies, instance)})


async def list_former_member_volumes(context: Context, instance: Instance) -> list[str]:
    """Return the volumes that an interrupted conversion to a single server has left.

    Without a former generation, such volumes may have newer data than a definition from a cluster backup.
    """
    names = definitions.list_former_member_volumes(instance) if instance.former_generation else ()
    return [each for each in names if await list_volume_copies(context, VolumeKey(engine="", name=each))]


async def _remove_services_and_volumes(context: Context, database: Database, *, keep_volumes: bool) -> None:
    client = context.client
    await wait_for_backup(context, database)
    await start_removal(context, database)
    server = await client.services.get(database.name)
    archiver = await lifecycle.find_archiver(client, database)
    await remove_backups(context, database.name)
    for service in filter(None, (server, archiver)):
        await lifecycle.wait_until_stopped(context, service.name)
    if archiver is not None:
        await client.services.remove(archiver.id)
    others = [each for each in await lifecycle.list_databases(context) if each.name != database.name]
    await remove_expiry(context, database)
    await cancel_download(context, database.instance.data_volume)
    await remove_downloads(context, database.name)
    instance = database.instance
    volumes = (*await list_former_member_volumes(context, instance), *definitions.list_instance_volumes(instance))
    for volume in () if keep_volumes else (*await list_former_archives(context, instance), *volumes):
        if owner := definitions.find_database_by_volume(others, definitions.get_first_member_volume(volume) or volume):
            context.output.print_to_stderr(f"volume {volume} remains, because it belongs to database {owner.name}")
        else:
            await remove_volume(context, volume)
    await client.services.remove(server.id)


async def start_removal(context: Context, database: Database) -> None:
    def stop(current: Database) -> Database:
        if current.instance != database.instance:
            raise FailedPrecondition(f"database {database.name} has just been replaced: check it, and try again")
        return replace(current, is_stopped=True)

    await update_record(context.client, database.name, stop, starts_removal=True)


async def remove_downloads(context: Context, name: str) -> None:
    """Delete the archives that a restore or a recovery has downloaded for a database."""
    volumes = {each.volume.name for each in await context.client.volumes.list_local()}
    for volume in sorted({definitions.get_download_volume(name), *volumes}):
        if definitions.get_download_owner(volume) == name:
            await remove_download(context, volume)


async def remove_volume(context: Context, name: str, engine: str = "") -> None:
    """Delete every copy of a volume that no task uses. A copy on a node that is down is abandoned, with a warning."""
    await remove_volume_readers(context, name)
    key = VolumeKey(engine=engine, name=name)
    reference = get_volume_reference_names(key)[1]
    nodes = await context.fetch_nodes_by_id()
    ready = {each.id for each in nodes.values() if is_node_ready(each)}
    # Removing the record of an unreported volume would leave its files on the node.
    async for _ in Poll(context.clock, REPORT_WAIT_S, lifecycle.POLL_S):
        if all(x.volume.held.made_at or x.volume.node_id not in ready for x in await list_volume_copies(context, key)):
            break
    for entry in await list_volume_copies(context, key):
        node_id = entry.volume.node_id
        is_abandoned = node_id not in ready or entry.volume.missing
        await _retry(context, partial(context.client.volumes.remove_local, reference, node_id, force=is_abandoned))
        if node_id not in ready:
            node = get_node_display_name(node_id, nodes)
            report_warning(
                context,
                f"node {node} is down, so it still has the files of volume {name}; if it returns, run "
                f"`swarmctl volume rm --node {node} {name}`",
            )


async def remove_unless_used(context: Context, obj: Secret | Network) -> None:
    client, noun = context.client, "secret" if isinstance(obj, Secret) else "network"
    if users := definitions.list_users(await client.services.list(), obj):
        report_warning(
            context,
            f"{noun} {obj.name} remains, because {', '.join(users)} still has it; after you change that, run "
            f"`swarmctl {noun} rm {obj.name}`",
        )
        return
    await _retry(context, partial(client.secrets.remove if isinstance(obj, Secret) else client.networks.remove, obj.id))


async def _retry(context: Context, remove: Callable[[], Awaitable[object]]) -> None:
    """Repeat a removal while tasks that are stopping still hold the object."""
    poll = Poll(context.clock, RELEASE_WAIT_S, 5 * lifecycle.POLL_S)
    with suppress(NotFound):
        await retry(remove, poll, FailedPrecondition, InvalidArgument, DeadlineExceeded)
