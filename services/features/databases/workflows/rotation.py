"""Replaces a database's password without a restart of its server, as a stored operation.

The server first accepts a second password. The secret's rotation then updates the attached services, or is rolled back
if one of them fails. Finally, the server keeps only the password that the secret has.

Invariant: a password stays valid until no attached service's task has it.
"""

from __future__ import annotations

import secrets
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, rotation, specs
from swarmbus.features.databases.core.logins import PASSWORD_LENGTHS, SECOND_LOGIN, choose_login, hash_password
from swarmbus.features.databases.records import APP_ROLE, Database, Engine
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.attached import check_clients_are_visible
from swarmbus.features.databases.workflows.configuration import reconfigure, restore_configuration
from swarmbus.features.databases.workflows.management import fetch_password, get_role
from swarmbus.features.databases.workflows.operations import abandon_on_failure
from swarmbus.features.databases.workflows.records import update_record
from swarmbus.kit.errors import FailedPrecondition, reject
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.runtime.polling import Poll
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind

_POLL_S: Final = 0.5
_UNDO_WAIT_S: Final = 120.0
"""After this time, both passwords stay valid until the next rotation, so that other operations can run."""


class RotationArguments(Value):
    name: str
    role: str = ""
    """An additional role, whose password is replaced immediately."""


def _describe(arguments: RotationArguments) -> OperationScope:
    name = arguments.name
    reject(specs.find_name_problems(name, ""))
    flags = ("--role", arguments.role) if arguments.role else ()
    remedy = suggest("run ", swarmctl("db rotate", name, *flags))
    return OperationScope(title=f"password rotation of database {name}", subjects=(name,), remedy=remedy)


async def _rotate(context: Context, arguments: RotationArguments, journal: Journal[str]) -> None:
    """The checkpoint is the ID of the secret's new version."""
    name, client = arguments.name, context.client
    database = await lifecycle.get_database(context, name)
    if arguments.role:
        roles = {
            **database.roles,
            arguments.role: replace(get_role(database, arguments.role), salt=secrets.token_hex(8)),
        }
        await lifecycle.apply_database(context, replace(database, roles=roles), base=database)
        return
    if await _finish(context, name) == journal.checkpoint:
        return
    await _check_server(context, database)
    is_first_login = choose_login(await fetch_password(context, database)) == APP_ROLE
    await _prepare_clients(context, database)
    password = secrets.token_hex(32)[: PASSWORD_LENGTHS[SECOND_LOGIN if is_first_login else APP_ROLE]]
    password_hash = hash_password(password)
    await journal.save("switching the attached services to the new password", rotation.get_version_id(password_hash))
    await _store(context, name, password_hash, next_password=password)
    context.output.print_to_stderr(f"{name} accepts the old and the new password")
    secret = definitions.get_app_secret_name(name)
    await client.secrets.rotate(secret, password.encode(), request_id=rotation.get_request_id(password_hash))
    if await _finish(context, name) != journal.checkpoint:
        raise FailedPrecondition(
            f"{name} did not keep the new password: a service failed with it, or {secret} changed",
            hint="run `swarmctl why` to find the service",
        )


async def _undo(context: Context, arguments: RotationArguments, journal: Journal[str]) -> None:
    name = arguments.name
    if (database := await lifecycle.find_database(context, name)) is None:
        return
    if arguments.role in database.roles:
        await restore_configuration(context, database, journal)
    if journal.checkpoint is None:
        return
    with abandon_on_failure(journal):
        if await _finish(context, name, _UNDO_WAIT_S) == journal.checkpoint:
            journal.warn(f"{name} keeps the new password, because its services already had it")
        else:
            await restore_configuration(context, await lifecycle.get_database(context, name), journal)


async def _check_server(context: Context, database: Database) -> None:
    name = database.name
    if database.is_preview:
        raise FailedPrecondition(f"database {name} belongs to a preview: use `swarmctl secret rotate`")
    await check_clients_are_visible(context, name)
    await lifecycle.find_server_task(context, database)
    if await lifecycle.lacks_member(context, database):
        raise FailedPrecondition(f"database {name} lacks a member: run `swarmctl why {name}`")


async def _prepare_clients(context: Context, database: Database) -> None:
    await _wait_for_services(context, database)
    if database.engine is not Engine.POSTGRES:
        return
    services, change = context.client.services, partial(rotation.with_alternating_login, database=database)

    async def list_outdated() -> list[str]:
        # An update would run a job again. Its fixed login works as soon as the rotation has finished.
        clients = definitions.list_attached_services(await services.list(), database)
        return [each.name for each in clients if not is_unscheduled_job(each.spec) and change(each.spec) != each.spec]

    outdated = await list_outdated()
    await _store(context, database.name, "")
    for name in outdated:
        context.output.print_to_stderr(f"updating {name}, so that its user name can follow the password")
        await services.update(name, change)
    await _wait_for_services(context, database)
    for name in await list_outdated():
        raise FailedPrecondition(f"the update of {name} was rolled back: run `swarmctl why {name}`")


async def _finish(context: Context, name: str, timeout_s: float = inf) -> str:
    """End the rotation that is in progress, if any, and return the ID of the password that remains."""
    database = await lifecycle.get_database(context, name)
    if not (password_hash := database.next_password_hash):
        return rotation.get_password_id((await context.client.services.get(name)).spec, name)
    current = await _wait_for_services(context, database, timeout_s)
    await _store(
        context, name, "", adopted_hash=password_hash if current == rotation.get_version_id(password_hash) else ""
    )
    if not database.is_stopped:
        await lifecycle.wait_until_ready(context, database)
    return current


async def _store(
    context: Context, name: str, password_hash: str, *, next_password: str = "", adopted_hash: str = ""
) -> None:
    old = await lifecycle.get_database(context, name)
    async with reconfigure(context, old, replace(old, next_password_hash=password_hash), next_password, adopted_hash):
        change = partial(replace, next_password_hash=password_hash, alternates_logins=old.engine is Engine.POSTGRES)
        await update_record(context.client, name, change)


async def _wait_for_services(context: Context, database: Database, timeout_s: float = inf) -> str:
    """Wait until every task with the password has its current version, and return that version's ID."""
    name, client, reported = database.name, context.client, set[str]()
    waiting = set[str]()
    async for _ in Poll(context.clock, timeout_s, _POLL_S):
        server = await client.services.get(name)
        current = rotation.get_password_id(server.spec, name)
        up = await context.fetch_up_node_ids()
        # Before a rotation, a restart for an earlier password must have finished.
        waiting = {name} if is_being_updated(server) and not database.next_password_hash else set()
        for each in definitions.list_attached_services(await client.services.list(), database):
            tasks = [task for task in await client.services.tasks(each.id) if task.node_id in up]
            if not rotation.has_switched(each, tasks, name, current):
                waiting.add(each.name)
        if not waiting:
            return current
        if unreported := waiting - reported - {name}:
            context.output.print_to_stderr(f"waiting for the tasks of {', '.join(sorted(unreported))}")
        reported |= waiting
    raise FailedPrecondition(f"{min(waiting)} can still need the old password, so {name} accepts both")


ROTATION: Final = OperationKind(
    name="database.rotate",
    arguments=RotationArguments,
    checkpoint=str,
    result=type(None),
    describe=_describe,
    run=_rotate,
    undo=_undo,
)
