"""Applies a database's roles, passwords, and settings to its running servers.

Invariant: a change is stored only after the running servers have accepted it, and a task that lacks it is replaced.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.core.specs import build_configuration
from swarmbus.features.databases.previous_release import explain_configuration_failure
from swarmbus.features.databases.records import Configuration, Database
from swarmbus.features.databases.task_contract import PROGRAM, UNRECOVERABLE_EXIT_CODE, ConfigurationChange, Program
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.text import get_last_line
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import with_forced_update
from swarmbus.operations.stored.kinds import Journal


def prepare_configuration(database: Database, current: Database | None) -> Database:
    """Return a definition whose new roles have new passwords."""
    stored = {} if current is None else current.roles
    roles = {
        name: replace(role, salt=role.salt or stored.get(name, role).salt or secrets.token_hex(8))
        for name, role in database.roles.items()
    }
    # Other data has its own stored passwords, which an unfinished rotation would keep valid.
    if current is None or current.instance.data_volume != database.instance.data_volume:
        database = replace(database, next_password_hash="")
    return replace(database, roles=roles)


def _select_reloaded(database: Database) -> Configuration:
    """Return the configuration that a running server applies. It reads the locale only to create its data."""
    return replace(build_configuration(database), locale="")


async def send_configuration(
    context: Context, database: Database, next_password: str = "", adopted_hash: str = ""
) -> set[str]:
    """Apply a definition in the running servers, and return their tasks' IDs. Raises FailedPrecondition."""
    configuration, reached = build_configuration(database), set[str]()
    change = ConfigurationChange(configuration=configuration, next_password=next_password, adopted_hash=adopted_hash)
    up = await context.fetch_up_node_ids()
    for task in await _list_active_tasks(context.client, database.name):
        if task.status.state is not TaskState.RUNNING or task.node_id not in up:
            continue
        argv = (*PROGRAM, Program.CONFIGURE.value)
        code, _, errors = await context.client.exec.run(task.id, argv, msgspec.json.encode(change))
        if code == 0:
            reached.add(task.id)
        # A task that lacks the new password gets it from the secret when it is replaced.
        elif not (adopted_hash and code == UNRECOVERABLE_EXIT_CODE):
            reason = get_last_line(errors).removeprefix("error: ")
            reason = explain_configuration_failure(database.name, reason)
            raise FailedPrecondition(f"cannot configure database {database.name}: {reason or f'exit code {code}'}")
    return reached


@asynccontextmanager
async def reconfigure(
    context: Context, old: Database | None, new: Database, next_password: str = "", adopted_hash: str = ""
) -> AsyncIterator[None]:
    """Apply a changed configuration, which the block stores. A server whose data is replaced need not respond."""
    if (
        old is None
        or old.instance.data_volume != new.instance.data_volume
        or _select_reloaded(old) == _select_reloaded(new)
    ):
        yield
        return
    client = context.client
    before = await client.services.get(new.name)
    try:
        reached = await send_configuration(context, new, next_password, adopted_hash)
        yield
    except SwarmError:
        with suppress(SwarmError):
            if stored := await find_record(client, new.name):
                await send_configuration(context, stored.spec)
        raise
    after, tasks = await client.services.get(new.name), await _list_active_tasks(client, new.name)
    is_missed = any(each.id not in reached and each.spec_version <= before.spec_version for each in tasks)
    if is_missed and is_same_work(before.spec, after.spec):
        context.output.print_to_stderr(f"warning: restarting {new.name}, because one of its servers missed the change")
        await client.services.update(new.name, with_forced_update)


async def restore_configuration(context: Context, stored: Database, journal: Journal[Any]) -> None:
    """Undo a change that the servers have accepted, but that a canceled operation hasn't stored."""
    try:
        await send_configuration(context, stored)
    except FailedPrecondition as error:
        journal.warn(f"{stored.name} may keep the change until it restarts: {error}")


async def check_configuration(context: Context, name: str) -> None:
    """Raise FailedPrecondition if a server that has started can't apply its roles or its settings."""
    sent = Configuration()
    # Another command can change the definition during a request, which would then undo that change.
    while record := await find_record(context.client, name):
        if (wanted := _select_reloaded(record.spec)) == sent:
            return
        await send_configuration(context, record.spec)
        sent = wanted


async def _list_active_tasks(client: Client, name: str) -> list[Task]:
    tasks = await client.services.tasks(name)
    return [each for each in tasks if max(each.desired_state, each.status.state) <= TaskState.RUNNING]
