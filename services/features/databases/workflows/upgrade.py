"""Changes the major version of PostgreSQL, for ``swarmctl db upgrade``.

The upgrade runs in a second database, whose server copies the stopped one's data. Only a copy that has started gets the
name, so no application writes to a copy that may be discarded. A highly available database becomes single first, and
gets new standbys afterward.

Invariant: a copy is promoted only if the original has stayed stopped since before the copy started.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.records import Database, Engine, Operation, Unfinished, UpgradeOrigin
from swarmbus.features.databases.workflows import availability, lifecycle, promote
from swarmbus.features.databases.workflows.management import finish_conversion, set_stopped
from swarmbus.features.databases.workflows.removal import drop_log_hint, remove_database
from swarmbus.features.databases.workflows.runtimes import fetch_architectures
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted
from swarmbus.operations.context import Context


async def upgrade_database(context: Context, name: str, major_version: int) -> tuple[Database, str]:
    """Upgrade a database. Returns it, and the name of the stopped database with the old version."""
    old = await lifecycle.get_database(context, name)
    if old.engine is not Engine.POSTGRES:
        raise FailedPrecondition(f"cannot upgrade {name}: only PostgreSQL has major version upgrades")
    copy = next((each for each in await lifecycle.list_databases(context) if _is_copy_of(each, old)), None)
    if copy is not None and copy.instance.major_version != major_version:
        error = FailedPrecondition(f"an upgrade of {name} to version {copy.instance.major_version} is unfinished")
        error.add_note("`swarmctl db ls` shows how to finish or discard it")
        raise error
    if copy is None and definitions.is_converting(old) and old.instance.major_version == major_version:
        error = FailedPrecondition(f"{name} already has version {major_version}")
        error.add_note(f"to finish the change of its standbys, run `swarmctl db update {name}`")
        raise error
    if copy is None or not definitions.has_same_volumes(copy.instance, old.instance):
        await promote.check_replaceable(context, old)
        if copy is None:
            copy = await _plan_copy(context, old, major_version)
            await promote.copy_before_replacement(context, old)
        context.output.on_interrupt = (
            f"no data is lost, but {name} may be stopped: run this command again, or see `swarmctl db ls`"
        )
        if old.instance.generation and not (copy.unfinished and copy.unfinished.stopped_version):
            old = await availability.make_single(context, old, old)
        copy = await _upgrade_copy(context, old, copy)
    assert copy.unfinished is not None, "a copy is marked as one"
    retired = await promote.switch_instance(context, copy, await lifecycle.get_database(context, name), copy.unfinished)
    return await lifecycle.get_database(context, name), retired


def _is_copy_of(database: Database, old: Database) -> bool:
    pending = database.unfinished
    is_marked = pending is not None and (pending.operation, pending.other) == (Operation.UPGRADE, old.name)
    # An operator can write the mark, so the copy must be one that the same users can change.
    return is_marked and (database.stack, database.is_confined) == (old.stack, old.is_confined)


async def _plan_copy(context: Context, old: Database, major_version: int) -> Database:
    current = old.instance.major_version
    if major_version <= current:
        raise InvalidArgument.at("--version", f"must be newer than {current}, which {old.name} has", str(major_version))
    name = await promote.choose_unused_name(context, old, f"-v{major_version}")
    new = await lifecycle.new_database(context, name, old.engine, major_version, stack=old.stack, source=old)
    if not old.is_stopped_to_convert:
        # Only a running server can shut down cleanly, as pg_upgrade requires.
        await lifecycle.find_server_task(context, old)
    if old.instance.generation and old.is_highly_available:
        # Otherwise, it would stay single.
        check_high_availability(await context.list_nodes(), old, await fetch_architectures(context, new))
    pending = Unfinished(operation=Operation.UPGRADE, other=old.name)
    # The copy gets the original's name, so it has that isolation even if the stack now has confined services.
    return replace(promote.copy_settings(old, new), is_confined=old.is_confined, is_stopped=True, unfinished=pending)


async def _upgrade_copy(context: Context, old: Database, copy: Database) -> Database:
    """Stop a database, and wait until its copy runs. After a failure, start the database again."""
    assert copy.unfinished is not None, "a copy is marked as one"
    server = await lifecycle.find_service(context.client, copy.name)
    # A user can also have started the copy before the original was stopped.
    has_started = server is not None and not (copy.is_stopped and definitions.read_origin(server.spec))
    if (has_started or copy.unfinished.stopped_version) and not await _has_stayed_stopped(context, old, copy):
        error = FailedPrecondition(f"{old.name} has run since an earlier upgrade copied it to {copy.name}")
        error.add_note(f"run `swarmctl db rm {copy.name}`, and upgrade again")
        raise error
    origin = UpgradeOrigin(data_volume=old.instance.data_volume, major_version=old.instance.major_version)
    node_id = await lifecycle.find_volume_node(context, old.instance.data_volume)
    try:
        if not copy.unfinished.stopped_version:
            # This uploads the runtimes and checks the permissions while the database still serves.
            await lifecycle.apply_database(context, copy, origin, server_node=node_id)
            context.output.print_to_stderr(f"stopping {old.name}")
            await lifecycle.apply_database(context, replace(old, is_stopped=True), base=old)
            version = (await context.client.services.get(old.name)).spec_version
            copy = replace(copy, unfinished=replace(copy.unfinished, stopped_version=version))
        context.output.print_to_stderr(f"upgrading a copy of {old.name} as {copy.name}")
        await lifecycle.apply_database(context, replace(copy, is_stopped=False), server_node=node_id, base=copy)
        await lifecycle.wait_for_service(context, copy.name)
        if not await _has_stayed_stopped(context, old, copy):
            raise FailedPrecondition(f"another command started or changed {old.name} during the upgrade")
    except (FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted) as error:
        await _abandon(context, old.name, copy)
        drop_log_hint(error)
        error.add_note(f"{old.name} runs again with version {old.instance.major_version}, and its data is unchanged")
        raise
    return copy


async def _has_stayed_stopped(context: Context, old: Database, copy: Database) -> bool:
    """Return whether a database has the spec with which it was stopped. Starting it changes its definition."""
    server = await context.client.services.get(old.name)
    current = definitions.read_database(server)
    is_same = copy.unfinished is not None and server.spec_version == copy.unfinished.stopped_version
    return is_same and current is not None and current.is_stopped


async def _abandon(context: Context, name: str, copy: Database) -> None:
    # The copy is stopped first, because it reads the original's volume and may use its quota.
    await lifecycle.stop_service(context, copy.name)
    old = await set_stopped(context, name, is_stopped=False)
    if (stored := await lifecycle.find_database(context, copy.name)) is not None and stored.instance == copy.instance:
        await remove_database(context, stored.name, force=True)
    await lifecycle.wait_until_ready(context, old)
    await finish_conversion(context, name)
    context.output.on_interrupt = ""
