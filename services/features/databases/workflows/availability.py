"""Makes a database highly available or single, and moves its primary.

Slot 1 has the single server's volume, so a conversion copies no data itself. To become highly available, a database
gets the members' spec in one write. To become single, it hands over to slot 1, stops, and gets the single spec.

Invariants:

- A single server gets a member's volume only if that volume has every acknowledged commit. This is decided while all
  members are stopped, and the write that follows fails if the service has changed since.
- The standbys' volumes are deleted only after the single server has accepted its data.
- Each step follows from the stored definition, so a new leader can continue a conversion.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.records import Database, Instance
from swarmbus.features.databases.task_contract import PROGRAM, Program
from swarmbus.features.databases.workflows import lifecycle, operations, removal
from swarmbus.features.databases.workflows.runtimes import fetch_architectures
from swarmbus.kit.errors import Conflict, FailedPrecondition
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.status.volume_availability import get_node_display_name
from swarmbus.operations.context import Context
from swarmbus.operations.temporary_tasks import run_temporary_task

FIRST_SLOT: Final = 1
HAND_OVER_WAIT_S: Final = 120.0
"""The time that slot 1 gets to catch up, so that it can become the primary."""
_ATTEMPTS_MAX: Final = 5
_RETRY_S: Final = 1.0


async def apply_change(
    context: Context,
    database: Database,
    base: Database,
    *,
    refresh_runtime: bool = False,
) -> Database:
    """Store a definition that was derived from ``base``, and convert the database if the definition requires that.

    Returns the new definition. ``finish_change`` is the next step.
    """
    if not definitions.is_converting(database):
        if base.is_stopped_to_convert:
            database = replace(database, is_stopped=False, is_stopped_to_convert=False)
        await lifecycle.apply_database(context, database, refresh_runtime=refresh_runtime, base=base)
        if not database.is_stopped:
            await remove_former_members(context, database)
        return database
    if database.is_highly_available:
        return await _add_members(context, database, base)
    return await make_single(context, database, base)


async def check_conversion(context: Context, database: Database) -> None:
    """Raise FailedPrecondition if a database can't gain or lose its standbys now."""
    name = database.name
    if database.is_stopped and not database.is_stopped_to_convert:
        raise FailedPrecondition(f"database {name} is stopped: run `swarmctl db start {name} --detach` first")
    if database.unfinished is not None:
        raise FailedPrecondition(
            f"database {name} is part of an unfinished {database.unfinished.operation}",
            hint="`swarmctl db ls` shows how to finish it",
        )
    if not database.instance.generation:
        check_high_availability(await context.list_nodes(), database, await fetch_architectures(context, database))
    elif outage := await lifecycle.describe_member_outage(context, database.instance.data_volume):
        raise FailedPrecondition(
            f"database {name} can become single only on its first member, but {outage}",
            hint=f"try again when that member has returned or has been replaced: see `swarmctl why {name}`",
        )


async def _add_members(context: Context, database: Database, base: Database) -> Database:
    await check_conversion(context, database)
    if (resumed := await _find_earlier_members(context, base)) is not None:
        members = await lifecycle.with_instance(context, database, resumed)
        await _pin_earlier_members(context, members)
        context.output.print_to_stderr(f"starting the members of {database.name} on the volumes that they had")
    else:
        # The members must inherit neither an origin, nor a volume that the single server rejects.
        await lifecycle.wait_until_ready(context, base)
        await remove_former_members(context, base)
        context.output.print_to_stderr(
            f"restarting {database.name} as the primary; it cannot fail over until the standbys have copied its data"
        )
        members = await lifecycle.with_new_generation(context, database)
    await lifecycle.apply_database(context, members, refresh_runtime=True, replaces=base.instance, base=base)
    return members


async def _find_earlier_members(context: Context, single: Database) -> Instance | None:
    """Return the instance that the volumes have, if a cluster restore has undone its definition."""
    volume = single.instance.data_volume
    if await lifecycle.list_members(context, single) or await lifecycle.describe_volume_outage(context, volume):
        return None
    marked = await _inspect_first_volume(context, single, Program.DESCRIBE_GENERATION)
    return definitions.find_resumed_instance(single.instance, marked)


async def _pin_earlier_members(context: Context, database: Database) -> None:
    """Pin the members' volumes. Raises FailedPrecondition if too few of them exist to elect a primary."""
    volumes = definitions.list_member_volumes(database.instance)
    found = [each for each in volumes if await lifecycle.pin_existing_copy(context, each)]
    if len(found) < 2 and await _inspect_first_volume(context, database, Program.DESCRIBE_SEED) != "true":
        raise FailedPrecondition(
            f"database {database.name} needs volume {' or '.join(volumes[1:])} to elect a primary",
            hint=f"bring back a node that has one, or run `swarmctl db restore {database.name} --as NEW_NAME`",
        )


async def _inspect_first_volume(context: Context, database: Database, program: Program) -> str:
    spec = specs.build_inspection_spec(database, (await context.client.services.get(database.name)).spec)
    call = TaskCall[None, bytes](command=(*PROGRAM, program.value))
    output = await run_temporary_task(context, spec, call, f"read the volume of {database.name}")
    return output.decode(errors="replace").strip()


async def make_single(context: Context, database: Database, base: Database) -> Database:
    """Replace the members with a single server that has the settings of ``database``, and wait until it is ready."""
    await check_conversion(context, database)
    instance = replace(base.instance, generation="", former_generation=base.instance.generation)
    single = await lifecycle.with_instance(
        context, replace(database, is_stopped=False, is_stopped_to_convert=False), instance
    )
    for _ in range(_ATTEMPTS_MAX):
        current = await lifecycle.reread_database(context, base)
        if not current.is_stopped:
            await _hand_over_to_first_slot(context, current)
            context.output.print_to_stderr(f"stopping the members of {database.name}")
        stopped = replace(
            current, is_stopped=True, is_stopped_to_convert=True, is_highly_available=database.is_highly_available
        )
        await lifecycle.apply_database(context, stopped, base=current)
        server = await context.client.services.get(database.name)
        await lifecycle.wait_until_stopped(context, database.name)
        if not definitions.is_scaled_down(server):
            continue
        if not await _has_every_commit(context, stopped):
            context.output.print_to_stderr(
                f"starting {database.name} again, because another member may have later data"
            )
            started = replace(stopped, is_stopped=False, is_stopped_to_convert=False)
            await lifecycle.apply_database(context, started, base=stopped)
            await lifecycle.wait_until_ready(context, started, timeout_s=HAND_OVER_WAIT_S)
            continue
        with suppress(Conflict):
            await lifecycle.apply_database(
                context, single, refresh_runtime=True, replaces=base.instance, base=base, version=server.meta.version
            )
            await lifecycle.wait_until_ready(context, single)
            await remove_former_members(context, single)
            return single
    raise Conflict(f"database {database.name} kept changing, so it did not become single: try again")


async def _hand_over_to_first_slot(context: Context, database: Database) -> None:
    """Make slot 1 the primary, unless no other member has been the primary since it was."""
    deadline = context.clock.monotonic() + HAND_OVER_WAIT_S
    while (await context.client.services.lease(database.name)).last_holder_slot not in {0, FIRST_SLOT}:
        try:
            await _switch_to(context, database, FIRST_SLOT)
        except FailedPrecondition as error:
            if context.clock.monotonic() > deadline:
                error.add_note(f"{database.name} keeps its members, because the first one must become the primary")
                raise
            await asyncio.sleep(_RETRY_S)


async def _has_every_commit(context: Context, database: Database) -> bool:
    """Return whether slot 1 of a stopped database has everything that any member has acknowledged.

    Only the lease's holder commits, and a member acquires the lease only if it has every acknowledged commit. A task
    that is being stopped can't acquire it, even on a node that is unreachable.
    """
    lease = await context.client.services.lease(database.name)
    if lease.scope != database.instance.generation:
        return False
    if lease.last_holder_slot:
        return lease.last_holder_slot == FIRST_SLOT
    # Either the members have never worked, or a cluster restore or a promotion has emptied the lease.
    if await lifecycle.has_origin(context, database.name):
        return True
    return await _inspect_first_volume(context, database, Program.DESCRIBE_SEED) == "true"


async def remove_former_members(context: Context, database: Database) -> None:
    """Delete the volumes and the password that a single server's standbys had, once that server runs."""
    if database.instance.generation or not database.instance.former_generation:
        return
    volumes = await removal.list_former_member_volumes(context, database.instance)
    if volumes:
        await lifecycle.wait_until_ready(context, database)
        await operations.wait_until_filled(context, database)
        await lifecycle.reread_database(context, database)
    for volume in volumes:
        await removal.remove_volume(context, volume)
    for each in await removal.list_leftovers(context, database.name):
        if each.name == definitions.get_member_secret_name(database.name):
            await removal.remove_unless_used(context, each)


# -- switchovers


async def switch_over(context: Context, name: str, node: str | None = None) -> str:
    """Make a standby the primary, and return the name of its node. Nothing changes if ``node`` has the primary."""
    await operations.check_idle(context, name)
    database = await lifecycle.get_database(context, name)
    if not database.instance.generation:
        hint = f"to make it highly available, run `swarmctl db update {name} --ha`"
        raise FailedPrecondition(
            f"cannot switch over {name}: it has no standby", hint=hint if definitions.has_archiver(database) else ""
        )
    nodes = await context.fetch_nodes_by_id()
    await lifecycle.find_server_task(context, database)
    slot = 0
    if node is not None:
        node_id, members = (await context.client.nodes.get(node)).id, await lifecycle.list_members(context, database)
        if not (slot := next((each.slot for each in members if each.node_id == node_id), 0)):
            names = sorted(get_node_display_name(each.node_id, nodes) for each in members if each.node_id)
            raise FailedPrecondition(
                f"cannot switch over {name} to {node}: that node has no healthy member",
                hint=f"the healthy members are on {', '.join(names)}",
            )
    primary = await _switch_to(context, database, slot)
    assert primary.node_id is not None, "a running task has a node"
    return get_node_display_name(primary.node_id, nodes)


async def _switch_to(context: Context, database: Database, slot: int) -> Task:
    """Hand over to a slot, or with 0 to any standby. Returns the new primary."""
    old = await lifecycle.find_server_task(context, database)
    # The primary confirms its own role too, because the store lists it for a while after its host fails.
    await lifecycle.run_in_task(context, old, (*PROGRAM, Program.SWITCH_OVER.value, *([str(slot)] if slot else [])))
    new = await lifecycle.find_server_task(context, database)
    if new.slot != slot and (slot or new.slot == old.slot):
        raise FailedPrecondition(f"member {new.slot} of {database.name} became the primary instead: try again")
    return new
