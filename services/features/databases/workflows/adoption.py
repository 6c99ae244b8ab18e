"""Creates a database on an existing data volume, for ``swarmctl db adopt``.

A cluster backup lacks the instances that were created after it, but their volumes are still on the nodes.

Invariant: the server gets no origin, and no step deletes a volume.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.records import Database, Instance
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.management import finish_change, parse_engine
from swarmbus.features.databases.workflows.removal import drop_log_hint, remove_database
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_volume_copies


async def adopt_volume(context: Context, volume: str, name: str, engine: str, stack: str, *, confine: bool) -> None:
    """Start a database with the data and the archive of an instance that belongs to none. Raises a SwarmError."""
    if await context.get_role() is not UserRole.ADMIN:
        raise PermissionDenied("only admins can adopt a volume: ask an admin")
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
        await _claim_volumes(context, new)
    elif existing.instance == instance:
        new = replace(existing, is_stopped=False)
    else:
        raise AlreadyExists(f"database {name} already exists")
    context.output.on_interrupt = "no data is lost: run this command again to finish"
    await lifecycle.apply_database(context, new, base=existing)
    try:
        await lifecycle.wait_until_ready(context, new)
    except FailedPrecondition as error:
        await remove_database(context, name, keep_volumes=True)  # The user's `db rm` would delete the data.
        drop_log_hint(error)
        error.add_note(f"volume {volume} is kept: check that --engine has the version that wrote it")
        raise
    await finish_change(context, new)
    context.output.on_interrupt = ""


async def _check_not_member(context: Context, volume: str, name: str) -> None:
    """Reject the volume of a highly available database, because another member can have later commits."""
    first = definitions.get_first_member_volume(volume) or volume
    for other in definitions.list_former_member_volumes(Instance(major_version=0, data_volume=first)):
        if await list_volume_copies(context, VolumeKey(engine="", name=other)):
            error = FailedPrecondition(
                f"cannot adopt volume {volume}: it belongs to a highly available database, and {other} is a standby's"
            )
            error.add_note(f"restore a remote copy instead: `swarmctl db restore NAME --as {name} --from LOCATION`")
            raise error


async def _claim_volumes(context: Context, new: Database) -> None:
    """Pin an instance's volumes, so that its services start on the nodes that have them."""
    services = await context.client.services.list()
    for volume in definitions.list_instance_volumes(new.instance):
        if users := [each.name for each in services if volume in definitions.list_mounted_volumes(each.spec)]:
            raise FailedPrecondition(f"cannot adopt volume {volume}: it is used by {', '.join(users)}")
        if not await lifecycle.pin_existing_copy(context, volume) and volume == new.instance.data_volume:
            raise NotFound(f"no node has a volume {volume!r}: run `swarmctl volume ls` to list volumes")
