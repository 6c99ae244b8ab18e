"""Gives a database's name to the instance of another database, for ``swarmctl db promote`` and ``db upgrade``.

The steps are: stop the candidate; store the old instance as a stopped database; give the name the candidate's instance;
and remove the candidate's services. Each step can be repeated, and the candidate is removed last, so the same command
finishes an interrupted promotion. An instance moves as it is, and then gains or loses its standbys to match the name.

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
from swarmbus.features.databases.records import Database, Operation, Unfinished
from swarmbus.features.databases.workflows import lifecycle, remote_backup
from swarmbus.features.databases.workflows.expiry import remove_expiry
from swarmbus.features.databases.workflows.management import finish_change, finish_conversion
from swarmbus.features.databases.workflows.removal import remove_database
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.operations.context import Context

LAST_COPY_TIMEOUT_S: Final = 60.0
"""The longest that a promotion waits for the last remote copy of the old instance."""


async def promote_database(context: Context, name: str, replaced: str, *, force: bool = False) -> str | None:
    """Make ``replaced`` serve the data of ``name``. Returns the name of the previous data, or None if the user declines."""
    if name == replaced:
        raise InvalidArgument.at("--replace", "must name another database", replaced)
    candidate, old = await lifecycle.get_database(context, name), await lifecycle.get_database(context, replaced)
    pending = candidate.unfinished
    check_finished(candidate)
    if not definitions.has_same_volumes(candidate.instance, old.instance):
        await check_replaceable(context, old)
        await check_candidate(context, candidate, old)
        question = (
            f"The applications of {replaced} will see the data of {name}, without any later changes. The current data "
            "remains as a stopped database. Continue? [y/N] "
        )
        if not force and not context.confirm(question, "db promote", "changes the data that applications see"):
            return None
        await copy_before_replacement(context, old)
    elif pending is None or pending.other != replaced:
        raise FailedPrecondition(f"{name} and {replaced} have the same data: `swarmctl db ls` shows what to do")
    context.output.on_interrupt = f"no data is lost: to finish, run `swarmctl db promote {name} --replace {replaced}`"
    return await switch_instance(
        context, candidate, old, pending or Unfinished(operation=Operation.PROMOTE, other=replaced)
    )


async def switch_instance(context: Context, candidate: Database, old: Database, pending: Unfinished) -> str:
    """Give ``old`` the candidate's instance, wait until it is ready, and return the name of the previous data."""
    for each in (candidate, old):
        await remote_backup.wait_for_backup(context, each)
    # A prompt, a last copy, or an upgrade can take long.
    candidate, old = await lifecycle.reread_database(context, candidate), await lifecycle.reread_database(context, old)
    retired, serving = pending.retired, replace(old, is_stopped=False, is_stopped_to_convert=False)
    # After an interruption, the name may already have the data, and may have gained or lost its standbys since.
    if not definitions.has_same_volumes(old.instance, candidate.instance):
        others = [each for each in await lifecycle.list_databases(context) if each.name != old.name]
        stored = next((each for each in others if definitions.has_same_volumes(each.instance, old.instance)), None)
        retired = stored.name if stored else await choose_unused_name(context, old, "-old")
        marked = replace(
            candidate, is_stopped=True, expires_at=None, unfinished=replace(pending, other=old.name, retired=retired)
        )
        await remove_expiry(context, candidate)
        await lifecycle.apply_database(context, marked, base=candidate)
        previous = await _build_retired(context, old, stored, retired)
        await lifecycle.apply_database(context, previous, replaces=stored.instance if stored else None)
        serving = replace(
            await lifecycle.with_instance(context, serving, candidate.instance),
            extensions=tuple(dict.fromkeys((*old.extensions, *candidate.extensions))),
            constraints=_select_constraints(context, old, await _list_data_nodes(context, candidate)),
            unfinished=None,
        )
    context.output.print_to_stderr(f"switching {old.name} to the data of {candidate.name}")
    await lifecycle.apply_database(context, serving, replaces=old.instance, base=old)
    await remote_backup.apply_backups(context, serving)
    try:
        await lifecycle.wait_until_ready(context, serving)
    except FailedPrecondition as error:
        error.add_note(f"to return to the previous data, run `swarmctl db promote {retired} --replace {old.name}`")
        await remove_database(context, candidate.name, force=True, keep_volumes=True)
        raise
    await remove_database(context, candidate.name, force=True, keep_volumes=True)
    await finish_change(context, serving)
    await finish_conversion(context, old.name)
    context.output.on_interrupt = ""
    return retired


def check_finished(candidate: Database) -> None:
    """Raise FailedPrecondition if a database's data may still be incomplete."""
    name, pending = candidate.name, candidate.unfinished
    if pending is not None and pending.operation is not Operation.PROMOTE:
        error = FailedPrecondition(f"cannot promote {name}: it is an unfinished {pending.operation} of {pending.other}")
        error.add_note("`swarmctl db ls` shows how to finish it")
        raise error


async def check_replaceable(context: Context, old: Database) -> None:
    """Raise a SwarmError if a database's name can't get another instance."""
    if old.is_preview or old.expires_at is not None:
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
        context.output.print_to_stderr(f"warning: the remote copy lacks the last changes to {old.name}: {reason}")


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


async def check_candidate(context: Context, candidate: Database, old: Database) -> None:
    services = await context.client.services.list()
    server = next(each for each in services if each.name == candidate.name)
    clients = [each.name for each in definitions.list_attached_services(services, candidate)]
    reasons: Iterable[tuple[object, str]] = (
        (candidate.engine is not old.engine, f"it is {candidate.engine}, and {old.name} is {old.engine}"),
        (candidate.stack != old.stack, f"it is not in the same stack as {old.name}"),
        (candidate.is_preview, "it belongs to a preview"),
        (candidate.is_confined and not old.is_confined, f"it is confined, and {old.name} is not"),
        (definitions.read_origin(server.spec), "its server has never run"),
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
        stored = replace(copy_settings(old, new), former_name=old.name)
    stored = await lifecycle.with_instance(context, stored, old.instance)
    return replace(stored, is_highly_available=bool(old.instance.generation), is_stopped=True)


def copy_settings(source: Database, target: Database) -> Database:
    """Return a database with the settings that belong to another's data. Access and placement aren't among them."""
    return replace(
        target, memory_bytes=source.memory_bytes, extensions=source.extensions, history_days=source.history_days
    )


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
            context.output.print_to_stderr(
                f"warning: removing the constraint {constraint} from {old.name}, because its data is now on {node.name}"
            )
    return tuple(satisfied)
