"""Changes the major version of PostgreSQL, for ``swarmctl db upgrade``.

The upgrade runs in a second database, whose server copies the stopped one's data. Only a copy that has started gets the
name, so no application writes to a copy that may be discarded. A highly available database becomes single first, and
gets new standbys afterward.

Invariant: a copy is promoted only if the original has stayed stopped since before the copy started.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.inheritance import inherit_settings
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.records import Database, Engine, Operation, Unfinished, UpgradeOrigin
from swarmbus.features.databases.workflows import availability, lifecycle, operations, promote, removal
from swarmbus.features.databases.workflows.management import finish_conversion
from swarmbus.features.databases.workflows.promote import Switch
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.features.databases.workflows.removal import drop_log_hint
from swarmbus.features.databases.workflows.runtimes import Images, fetch_architectures
from swarmbus.kit.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
)
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind
from swarmbus.operations.stored.submission import run_operation

TIMEOUT_S: Final = 24 * 3600.0
"""The time after which the old version starts again. It allows for 4 TB at 50 MB/s."""


class Upgrade(operations.Prepared, frozen=True, kw_only=True):
    """With only the name and the version, the request can follow an active upgrade, but changes nothing."""

    name: str
    major_version: int
    switch: Switch | None = None


async def upgrade_database(context: Context, name: str, major_version: int) -> tuple[Database, str]:
    """Upgrade a database. Returns it, and the name of the stopped database with the old version."""
    upgrade = Upgrade(name=name, major_version=major_version)
    if not await operations.find_active(context, name):
        upgrade = await _prepare(context, name, major_version)
    retired = await run_operation(context, UPGRADE, upgrade)
    return await lifecycle.get_database(context, name), retired


async def _prepare(context: Context, name: str, major_version: int) -> Upgrade:
    old = await lifecycle.get_database(context, name)
    if old.engine is not Engine.POSTGRES:
        raise FailedPrecondition(f"cannot upgrade {name}: only PostgreSQL has major version upgrades")
    # A copy without an operation is left by a cluster restore or `operation cancel --force`.
    copy = next((each for each in await lifecycle.list_databases(context) if _is_copy_of(each, old)), None)
    if copy is not None and copy.instance.major_version != major_version:
        raise FailedPrecondition(
            f"an upgrade of {name} to version {copy.instance.major_version} is unfinished",
            hint="`swarmctl db ls` shows how to finish or discard it",
        )
    if copy is None and definitions.is_converting(old) and old.instance.major_version == major_version:
        raise FailedPrecondition(
            f"{name} already has version {major_version}",
            hint=f"to finish the change of its standbys, run `swarmctl db update {name}`",
        )
    await promote.check_replaceable(context, old)
    copy = copy or await _plan_copy(context, old, major_version)
    is_switched, images = promote.has_data_of(old, copy), Images()
    if not is_switched:
        if await _is_outdated(context, old, copy):
            raise FailedPrecondition(
                f"{old.name} has run since an earlier upgrade copied it to {copy.name}",
                hint=f"run `swarmctl db rm {copy.name}`, and upgrade again",
            )
        images = await operations.upload_server_image(context, copy, _build_origin(old))
    images |= await promote.upload_switch_images(context, copy, old)
    retired = await promote.choose_retired_name(context, copy, old)
    switch = Switch(candidate=copy, old=old, retired=retired, is_candidate_ready=is_switched)
    return Upgrade(name=name, major_version=major_version, switch=switch, images=images)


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
    return replace(inherit_settings(old, new), is_confined=old.is_confined, is_stopped=True, unfinished=pending)


def _build_origin(old: Database) -> UpgradeOrigin:
    return UpgradeOrigin(data_volume=old.instance.data_volume, major_version=old.instance.major_version)


async def _upgrade(context: Context, upgrade: Upgrade, journal: Journal[Switch]) -> str:
    if (switch := journal.checkpoint or upgrade.switch) is None:
        raise Conflict(f"another command has just changed database {upgrade.name}: check it, and try again")
    if journal.checkpoint is None:
        await promote.copy_before_replacement(context, await lifecycle.reread_database(context, switch.old))
        await journal.save("stopping the server", switch)
    old = await lifecycle.get_database(context, switch.old.name)
    try:
        if not switch.is_candidate_ready:
            switch = await _upgrade_copy(context, switch, journal)
        if not promote.has_data_of(old, switch.candidate):
            await _check_current(context, old, switch.candidate)
    except FailedPrecondition as error:
        drop_log_hint(error)
        raise
    return await promote.switch_instance(context, switch, journal)


async def _upgrade_copy(context: Context, switch: Switch, journal: Journal[Switch]) -> Switch:
    """Stop a database, and wait until its copy runs."""
    copy, old = (
        switch.candidate,
        await operations.get_confirmed(context, switch.old.name, switch.old.instance.data_volume),
    )
    assert copy.unfinished is not None, "a copy is marked as one"
    node_id = await lifecycle.find_volume_node(context, old.instance.data_volume)
    await _check_current(context, old, copy)
    if not copy.unfinished.stopped_version:
        if old.instance.generation:
            old = await availability.make_single(context, old, old)
        elif not old.is_stopped:
            await availability.remove_former_members(context, old)
        # This checks the permissions while the database still serves.
        await lifecycle.apply_database(context, copy, _build_origin(old), server_node=node_id)
        context.output.print_to_stderr(f"stopping {old.name}")
        await lifecycle.apply_database(context, replace(old, is_stopped=True), base=old)
        version = (await context.client.services.get(old.name)).spec_version
        copy = replace(copy, unfinished=replace(copy.unfinished, stopped_version=version))
        switch = replace(switch, candidate=copy)
        await journal.save("upgrading a copy", switch)
    context.output.print_to_stderr(f"upgrading a copy of {old.name} as {copy.name}")
    await lifecycle.apply_database(context, replace(copy, is_stopped=False), server_node=node_id, base=copy)
    await operations.wait_until_filled(context, copy)
    switch = replace(switch, is_candidate_ready=True)
    await journal.save("switching to the new version", switch)
    return switch


async def _check_current(context: Context, old: Database, copy: Database) -> None:
    if await _is_outdated(context, old, copy):
        raise FailedPrecondition(f"another command started or changed {old.name} during the upgrade")


async def _is_outdated(context: Context, old: Database, copy: Database) -> bool:
    record = await find_record(context.client, copy.name)
    # A user can also have started the copy before the original was stopped.
    has_started = record is not None and not (record.status.origin and record.spec.is_stopped)
    was_stopped = copy.unfinished is not None and copy.unfinished.stopped_version > 0
    return (has_started or was_stopped) and not await _has_stayed_stopped(context, old, copy)


async def _has_stayed_stopped(context: Context, old: Database, copy: Database) -> bool:
    """Return whether a database has the spec with which it was stopped. Starting it changes its definition."""
    server = await context.client.services.get(old.name)
    is_same = copy.unfinished is not None and server.spec_version == copy.unfinished.stopped_version
    return is_same and definitions.is_scaled_down(server)


async def _undo(context: Context, upgrade: Upgrade, journal: Journal[Switch]) -> None:
    if (switch := journal.checkpoint) is None:
        return
    # The copy is stopped first, because it reads the original's volume and may use its quota.
    record = await find_record(context.client, switch.candidate.name)
    if record is not None and promote.has_data_of(record.spec, switch.candidate) and not record.status.is_removing:
        await lifecycle.stop_database(context, record.spec)
    if await promote.undo_switch(context, switch, journal, is_stopped=False):
        await removal.discard_database(context, switch.candidate)
        with operations.abandon_on_failure(journal):
            old = await lifecycle.get_database(context, switch.old.name)
            await lifecycle.wait_until_ready(context, old)
            journal.warn(f"{old.name} runs again with version {old.instance.major_version}, and its data is unchanged")
            await finish_conversion(context, old.name)


def _describe(upgrade: Upgrade) -> OperationScope:
    name, version, switch = upgrade.name, upgrade.major_version, upgrade.switch
    return OperationScope(
        title=f"upgrade of database {name} to version {version}",
        subjects=(name,) if switch is None else (switch.old.name, switch.candidate.name, switch.retired),
        stack="" if switch is None else switch.old.stack,
        timeout_s=TIMEOUT_S,
        request_key=operations.hash_request(name, version),
    )


UPGRADE: Final = OperationKind(
    name="database.upgrade",
    arguments=Upgrade,
    checkpoint=Switch,
    result=str,
    describe=_describe,
    run=operations.with_images(_upgrade),
    undo=operations.with_images(_undo),
)
