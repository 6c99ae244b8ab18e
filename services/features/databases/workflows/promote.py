"""Gives a database's name to the instance of another database, for ``swarmctl db promote`` and ``db upgrade``.

The steps are: stop the candidate; store the old instance as a stopped database; give the name the candidate's instance;
and remove the candidate's services. The operation can be undone until the name has the new instance. An instance moves
as it is, and then gains or loses its standbys to match the name.

Invariants:

- Both instances belong to a database at all times, and no step deletes a volume.
- Two databases share an instance only while one of them is stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import count
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history, specs
from swarmbus.features.databases.core.inheritance import describe_promotion, inherit_settings
from swarmbus.features.databases.records import Database, Operation, Unfinished
from swarmbus.features.databases.workflows import lifecycle, operations, remote_backup, removal
from swarmbus.features.databases.workflows.attached import check_clients_are_visible
from swarmbus.features.databases.workflows.differences import print_differences
from swarmbus.features.databases.workflows.expiry import is_expiring, remove_expiry
from swarmbus.features.databases.workflows.management import finish_change, finish_conversion
from swarmbus.features.databases.workflows.runtimes import Images
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
)
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind, report_warning
from swarmbus.operations.stored.submission import run_operation

LAST_COPY_TIMEOUT_S: Final = 60.0
"""The longest that a promotion waits for the last remote copy of the old instance."""


class Promotion(operations.Prepared, frozen=True, kw_only=True):
    """With only the two names, the request can follow an active promotion, but changes nothing."""

    name: str
    replaced: str
    stack: str = ""
    volume: str = ""
    replaced_volume: str = ""
    """The data volumes that the two databases had when the user confirmed."""
    retired: str = ""


class Switch(Value):
    """The checkpoint of a promotion or an upgrade."""

    candidate: Database
    old: Database
    retired: str
    """The name of the stopped database that gets the old instance."""
    is_candidate_ready: bool = True


async def promote_database(
    context: Context, name: str, replaced: str, *, force: bool, seen: tuple[str, str] | None = None
) -> str | None:
    """Make ``replaced`` serve the data of ``name``. Returns the name of the previous data, or None if the user declines.

    ``seen`` has the data volumes of both databases, if the user has confirmed the promotion earlier.
    """
    if name == replaced:
        raise InvalidArgument.at("--replace", "must name another database", replaced)
    if await operations.find_active(context, name, replaced):
        return await run_operation(context, PROMOTION, Promotion(name=name, replaced=replaced))
    candidate, old = await lifecycle.get_database(context, name), await lifecycle.get_database(context, replaced)
    await check_promotion(context, candidate, old)
    print_differences(context, describe_promotion(candidate, old))
    question = (
        f"The applications of {replaced} will see the data of {name}, without any later changes. The current data "
        "remains as a stopped database. Continue? [y/N] "
    )
    needs_prompt = not (force or has_data_of(old, candidate))
    if needs_prompt and not context.confirm(question, "db promote", "changes the data that applications see"):
        return None
    volume, replaced_volume = seen or (candidate.instance.data_volume, old.instance.data_volume)
    promotion = Promotion(
        name=name,
        replaced=replaced,
        stack=old.stack,
        volume=volume,
        replaced_volume=replaced_volume,
        retired=await choose_retired_name(context, candidate, old),
        images=await upload_switch_images(context, candidate, old),
    )
    return await run_operation(context, PROMOTION, promotion)


def has_data_of(database: Database, other: Database) -> bool:
    return database.instance.data_volume == other.instance.data_volume


async def check_promotion(context: Context, candidate: Database, old: Database) -> None:
    """Raise a SwarmError if a database can't replace another."""
    _check_finished(candidate)
    if not has_data_of(old, candidate):
        await check_replaceable(context, old)
        await _check_candidate(context, candidate, old)
    elif candidate.unfinished is None or candidate.unfinished.other != old.name:
        raise FailedPrecondition(
            f"{candidate.name} and {old.name} have the same data: `swarmctl db ls` shows what to do"
        )


async def choose_retired_name(context: Context, candidate: Database, old: Database) -> str:
    """Return the name for the old instance. An attempt that was canceled by force may have stored it."""
    if candidate.unfinished is not None and has_data_of(old, candidate):
        return candidate.unfinished.retired
    stored = (x.name for x in await lifecycle.list_databases(context) if x.name != old.name and has_data_of(x, old))
    return next(stored, "") or await choose_unused_name(context, old, "-old")


async def upload_switch_images(context: Context, candidate: Database, old: Database) -> Images:
    serving = replace(old, instance=candidate.instance)
    images = await operations.upload_images(context, serving)
    if old.instance.major_version != serving.instance.major_version:
        images |= await operations.upload_server_image(context, old)
    return images


async def _promote(context: Context, promotion: Promotion, journal: Journal[Switch]) -> str:
    if (switch := journal.checkpoint) is None:
        candidate = await operations.get_confirmed(context, promotion.name, promotion.volume)
        old = await operations.get_confirmed(context, promotion.replaced, promotion.replaced_volume)
        await check_promotion(context, candidate, old)
        await copy_before_replacement(context, old)
        switch = Switch(candidate=candidate, old=old, retired=promotion.retired)
        await journal.save("switching the data", switch)
    return await switch_instance(context, switch, journal)


async def switch_instance(context: Context, switch: Switch, journal: Journal[Switch]) -> str:
    """Give the name the candidate's instance, wait until it is ready, and return the name of the previous data."""
    name = switch.old.name
    if not journal.is_forward_only:
        if not has_data_of(await lifecycle.get_database(context, name), switch.candidate):
            await _store_switch(context, switch)
        await journal.save("starting the new data", switch, forward_only=True)
    with operations.abandon_on_failure(journal):
        serving = await _complete_switch(context, switch)
        try:
            await lifecycle.wait_until_ready(context, serving)
        except (FailedPrecondition, DeadlineExceeded) as error:
            error.add_note(_suggest_return(switch))
            raise
        await finish_change(context, serving)
        await finish_conversion(context, name)
    return switch.retired


async def _store_switch(context: Context, switch: Switch) -> None:
    for each in (switch.candidate, switch.old):
        await remote_backup.wait_for_backup(context, each)
    candidate = await lifecycle.reread_database(context, switch.candidate)
    old = await operations.get_confirmed(context, switch.old.name, switch.old.instance.data_volume)
    pending = candidate.unfinished or Unfinished(operation=Operation.PROMOTE, other=old.name)
    pending = replace(pending, other=old.name, retired=switch.retired)
    await remove_expiry(context, candidate)
    marked = replace(candidate, is_stopped=True, expires_at=None, unfinished=pending)
    await lifecycle.apply_database(context, marked, base=candidate)
    stored = await removal.find_same(context, replace(old, name=switch.retired))
    previous = await _build_retired(context, old, stored, switch.retired)
    await lifecycle.apply_database(context, previous, replaces=stored.instance if stored else None)
    serving = replace(
        await lifecycle.with_instance(context, old, candidate.instance),
        is_stopped=False,
        is_stopped_to_convert=False,
        extensions=tuple(dict.fromkeys((*old.extensions, *candidate.extensions))),
        locale=candidate.locale,
        constraints=_select_constraints(context, old, await _list_data_nodes(context, candidate)),
        unfinished=None,
    )
    context.output.print_to_stderr(f"switching {old.name} to the data of {candidate.name}")
    await lifecycle.apply_database(context, serving, replaces=old.instance, base=old)


async def _complete_switch(context: Context, switch: Switch) -> Database:
    """Give the new instance its archiver and its backup job, and remove the candidate's services."""
    stored = await operations.get_confirmed(context, switch.old.name, switch.candidate.instance.data_volume)
    serving = replace(stored, is_stopped=False, is_stopped_to_convert=False)
    await lifecycle.apply_database(context, serving, base=stored)
    await remote_backup.apply_backups(context, serving)
    await removal.discard_database(context, switch.candidate, keep_volumes=True)
    return serving


def _suggest_return(switch: Switch) -> str:
    return f"to return to the previous data, run `swarmctl db promote {switch.retired} --replace {switch.old.name}`"


async def undo_switch(context: Context, switch: Switch, journal: Journal[Switch], *, is_stopped: bool) -> bool:
    """Return the name to its state before the operation. Returns False if it has other data, which it then keeps."""
    name = switch.old.name
    if await removal.find_same(context, replace(switch.candidate, name=name)):
        journal.warn(f"{name} keeps the new data, because it may have accepted writes; {_suggest_return(switch)}")
        with operations.abandon_on_failure(journal):
            await _complete_switch(context, switch)
            await finish_conversion(context, name)
        return False
    if (old := await removal.find_same(context, switch.old)) is None:
        return False
    await lifecycle.apply_database(context, replace(old, is_stopped=is_stopped, is_stopped_to_convert=False), base=old)
    await removal.discard_database(context, replace(old, name=switch.retired), keep_volumes=True)
    return True


async def _undo(context: Context, promotion: Promotion, journal: Journal[Switch]) -> None:
    switch = journal.checkpoint
    if switch is None or not await undo_switch(context, switch, journal, is_stopped=switch.old.is_stopped):
        return
    if (stored := await removal.find_same(context, switch.candidate)) is not None:
        if switch.candidate.expires_at is not None and not await is_expiring(context, stored):
            journal.warn(f"{stored.name} no longer expires: `swarmctl db rm {stored.name}` deletes it")
        restored = replace(stored, is_stopped=switch.candidate.is_stopped, unfinished=None)
        await lifecycle.apply_database(context, restored, base=stored)


def _describe(promotion: Promotion) -> OperationScope:
    name, replaced = promotion.name, promotion.replaced
    return OperationScope(
        title=f"promotion of {name} to database {replaced}",
        subjects=tuple(filter(None, (replaced, name, promotion.retired))),
        stack=promotion.stack,
        timeout_s=operations.COPY_TIMEOUT_S,
        request_key=operations.hash_request(name, replaced),
    )


PROMOTION: Final = OperationKind(
    name="database.promote",
    arguments=Promotion,
    checkpoint=Switch,
    result=str,
    describe=_describe,
    run=operations.with_images(_promote),
    undo=operations.with_images(_undo),
)


def _check_finished(candidate: Database) -> None:
    """Raise FailedPrecondition if a database's data may still be incomplete."""
    name, pending = candidate.name, candidate.unfinished
    if pending is not None and pending.operation is not Operation.PROMOTE:
        raise FailedPrecondition(
            f"cannot promote {name}: it is an unfinished {pending.operation} of {pending.other}",
            hint="`swarmctl db ls` shows how to finish it",
        )


async def check_replaceable(context: Context, old: Database) -> None:
    """Raise a SwarmError if a database's name can't get another instance."""
    if old.is_temporary:
        raise FailedPrecondition(f"cannot replace the data of {old.name}, because the database expires")
    if old.remote_backup is not None and await context.is_operator():
        # The job would keep copying the old archive, and the new data would have no remote copy.
        raise PermissionDenied(
            f"{old.name} has a remote backup, which only an admin can move to other data: ask an admin"
        )


async def copy_before_replacement(context: Context, old: Database) -> None:
    """Bring the remote copy up to date, because its job is about to follow the other instance."""
    if old.remote_backup is None or await lifecycle.describe_volume_outage(context, history.get_backed_up_volume(old)):
        return
    try:
        async with asyncio.timeout(LAST_COPY_TIMEOUT_S):
            await remote_backup.back_up_now(context, old)
    except (FailedPrecondition, TimeoutError) as error:
        reason = str(error) or "the job did not finish in time"
        report_warning(context, f"the remote copy lacks the last changes to {old.name}: {reason}")


async def choose_unused_name(context: Context, source: Database, suffix: str) -> str:
    """Return a name for a database that is derived from another. The objects of an interrupted attempt are reused."""
    client, is_admin = context.client, not await context.is_operator()
    taken = {each.name.lower() for each in await client.services.list()}
    secrets = {each.name.lower(): each for each in await client.secrets.list() if each.superseded_by is None}
    networks = {each.name.lower(): each for each in await client.networks.list()}

    def is_unused(name: str) -> bool:
        key, new = name.lower(), replace(source, name=name)
        objects = (
            *map(secrets.get, definitions.list_secret_names(key)),
            networks.get(definitions.get_network_name(key)),
        )
        can_adopt = all(each is None or definitions.can_adopt(each, new, is_admin=is_admin) for each in objects)
        return can_adopt and taken.isdisjoint((key, definitions.get_archiver_name(key)))

    suffixes = (suffix if number == 1 else f"{suffix}-{number}" for number in count(1))
    return next(filter(is_unused, (source.name[: specs.NAME_LENGTH_MAX - len(each)] + each for each in suffixes)))


async def _check_candidate(context: Context, candidate: Database, old: Database) -> None:
    for database in (candidate, old):
        await check_clients_are_visible(context, database.name)
    services = await context.client.services.list()
    clients = [each.name for each in definitions.list_attached_services(services, candidate)]
    reasons: Iterable[tuple[object, str]] = (
        (candidate.engine is not old.engine, f"it is {candidate.engine}, and {old.name} is {old.engine}"),
        (candidate.stack != old.stack, f"it is not in the same stack as {old.name}"),
        (candidate.is_preview, "it belongs to a preview"),
        (
            candidate.is_confined and not old.is_confined,
            f"it is confined, and {old.name} is not: promote a copy that an admin has restored",
        ),
        (await lifecycle.has_origin(context, candidate.name), "its server has never run"),
        (clients, f"its URL would stop working for {', '.join(clients)}: run `swarmctl db detach` first"),
    )
    reason = next((text for applies, text in reasons if applies), "")
    volumes = definitions.list_member_volumes(candidate.instance)
    outages = [found for each in volumes if (found := await lifecycle.describe_volume_outage(context, each))]
    # Under another name, the members have no record of their last primary, so two of them must start.
    if reason := reason or (outages[0] if len(outages) > len(volumes) // 2 else ""):
        raise FailedPrecondition(f"cannot promote {candidate.name}: {reason}")


async def _build_retired(context: Context, old: Database, stored: Database | None, name: str) -> Database:
    if stored is None:
        new = await lifecycle.new_database(context, name, old.engine, stack=old.stack, source=old)
        stored = replace(inherit_settings(old, new), former_name=old.name)
    stored = await lifecycle.with_instance(context, stored, old.instance)
    return replace(stored, is_highly_available=bool(old.instance.generation), is_stopped=True)


async def _list_data_nodes(context: Context, database: Database) -> list[Node]:
    ids = [await lifecycle.find_volume_node(context, x) for x in definitions.list_member_volumes(database.instance)]
    return [each for each in await context.list_nodes() if each.id in ids]


def _select_constraints(context: Context, old: Database, nodes: list[Node]) -> tuple[str, ...]:
    """Return the constraints that the new data's nodes satisfy. With any other, the server could never start."""
    satisfied = []
    for constraint in old.constraints:
        node = next((x for x in nodes if not satisfies_all_constraints(x, parse_constraints((constraint,)))), None)
        if node is None:
            satisfied.append(constraint)
        else:
            report_warning(
                context, f"removing the constraint {constraint} from {old.name}, because its data is now on {node.name}"
            )
    return tuple(satisfied)
