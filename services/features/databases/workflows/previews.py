"""Checks and describes a creation, a restore, or a promotion for the dashboard. Only ``Preview.run`` changes anything.

It repeats every check, so these only report errors early, and reject a request from an outdated page.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import NamedTuple

from swarmbus.features.databases.core.history_selection import format_periods
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.workflows import attachments, lifecycle, management, promote, restore
from swarmbus.features.databases.workflows.status import DatabaseStatus
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_count
from swarmbus.operations.context import Context, fetch_cluster_time


class SeenDatabase(NamedTuple):
    """A database as the user saw it."""

    name: str
    data_volume: str


class Preview(NamedTuple):
    title: str
    arguments: tuple[str, ...]
    subjects: tuple[str, ...]
    """The databases that the command changes."""
    effects: tuple[str, ...]
    warnings: tuple[str, ...]
    run: Callable[[Context], Awaitable[str]]


async def preview_creation(context: Context, name: str, *, engine: str, is_ha: bool, app: str) -> Preview:
    kind, version = management.parse_engine(engine)
    stack = await attachments.choose_stack_for_target(context, name, app) if app else None
    stack = await management.choose_stack(context, name) if stack is None else stack
    settings = management.Settings(is_highly_available=is_ha or None)
    new = settings.apply(await lifecycle.new_database(context, name, kind, version, stack=stack))
    await _check_unused(context, name)
    await management.check_settings(context, new, None)
    engine, place = f"{kind}:{new.instance.major_version}", f" in stack {stack}" if stack else ""
    effects = [f"Creates the empty {engine} database {name}{place}, with a generated password and no public port."]
    warnings = []
    if is_ha:
        effects.append("It runs on three nodes, and a standby takes over if the primary fails.")
    if kind is Engine.POSTGRES:
        effects.append(
            f"It is backed up continuously within the cluster, with {format_count(new.history_days, 'day')} of history."
        )
    elif await context.is_operator():
        warnings.append(f"It has no hourly backup until an admin runs `swarmctl db backup {name}`.")
    else:
        effects.append("It is backed up every hour within the cluster.")
    if app:
        effects.append(f"Then {app} gets its URL, which restarts the services that receive it.")
    flags = (*(("--ha=true",) if is_ha else ()), *((f"--attach={app}",) if app else ()))
    arguments = ("db", "create", name, f"--engine={engine}", *flags)

    async def run(context: Context) -> str:
        database = await management.run_creation(context, name, engine, stack, settings)
        await management.finish_change(context, database, needs_all_members=True)
        try:
            if app:
                await attachments.attach_database(context, name, app)
        except SwarmError as error:
            error.add_note(f"database {name} was created; to attach it, run `swarmctl db attach {name} {app}`")
            raise
        return f"{name} is ready"

    return Preview(f"Create {name}", arguments, (name,), tuple(effects), tuple(warnings), run)


async def preview_restore(context: Context, name: str, *, source: SeenDatabase, at: int) -> Preview:
    """``at`` is a Unix time. Like ``--at``, it means the end of its second."""
    status = await _fetch_unchanged(context, source)
    database, time = status.definition, format_timestamp(at)
    if not 0 < at <= await fetch_cluster_time(context):
        raise InvalidArgument.at("time", "must be in the past", time)
    if status.restorable and not any(each.start < at + 1 <= each.end for each in status.restorable):
        periods = format_periods(status.restorable)
        raise FailedPrecondition(f"cannot restore {source.name} to {time}: its history covers only {periods}")
    if database.engine is Engine.VALKEY and await context.is_operator():
        raise PermissionDenied("only admins can restore a Valkey database: ask an admin")
    await lifecycle.new_database(context, name, database.engine, stack=database.stack, source=database)
    await _check_unused(context, name)
    is_postgres = database.engine is Engine.POSTGRES
    data = f"every commit of {source.name} up to" if is_postgres else f"the newest backup of {source.name} from before"
    effects = (
        f"Creates the database {name}, with {data} {time}.",
        f"Nothing changes for {source.name} and its applications.",
        f"The copy has its own URL and password. After you have checked it, you can give its data to {source.name}.",
    )
    unknown = "The restorable period is unknown. The restore fails if the backups do not cover this time."
    moment = datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    arguments = ("db", "restore", source.name, f"--as={name}", f"--at={moment}")
    warnings = (unknown,) if is_postgres and not status.restorable else ()

    async def run(context: Context) -> str:
        request = restore.RestoreRequest(source=source.name, name=name, at=moment)
        result = await restore.restore_database(context, request)
        return result.describe()

    return Preview(f"Restore {source.name} to {time} as {name}", arguments, (name,), effects, warnings, run)


async def preview_promotion(context: Context, name: str, *, volume: str, replaced: SeenDatabase) -> Preview:
    if name == replaced.name:
        raise InvalidArgument.at("replace", "must name another database", name)
    candidate = (await _fetch_unchanged(context, SeenDatabase(name, volume))).definition
    status = await _fetch_unchanged(context, replaced)
    old = status.definition
    await promote.check_promotion(context, candidate, old)
    effects = (
        f"Restarts {old.name} with the data of {name}. It keeps its URL and password.",
        f"Keeps the current data and backups of {old.name} as a stopped database, so you can switch back.",
        f"Removes the name {name}.",
    )
    users = ", ".join(status.attached) or "its clients"
    warnings = (f"Disconnects {users}. Any change that {name} lacks will no longer be in {old.name}.",)
    arguments = ("db", "promote", name, f"--replace={old.name}")

    async def run(context: Context) -> str:
        seen = (volume, replaced.data_volume)
        retired = await promote.promote_database(context, name, old.name, force=True, seen=seen)
        outcome = f"the previous data is in the stopped database {retired}"
        if status.has_cluster_backup:
            return outcome
        return (
            f"{outcome}\n"
            f"if you keep backup files of the cluster, create a new one, because an earlier one gives {old.name} that data"
        )

    return Preview(f"Give {old.name} the data of {name}", arguments, (name, old.name), effects, warnings, run)


async def _fetch_unchanged(context: Context, seen: SeenDatabase) -> DatabaseStatus:
    status = await management.fetch_status(context, seen.name)
    if status.definition.instance.data_volume != seen.data_volume:
        raise FailedPrecondition(f"database {seen.name} has other data than the page showed: check it, and try again")
    return status


async def _check_unused(context: Context, name: str) -> None:
    if await lifecycle.find_service(context.client, name) is not None:
        raise AlreadyExists(f"a database or a service named {name} already exists: choose another name")
