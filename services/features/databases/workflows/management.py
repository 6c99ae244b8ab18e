"""Creates and changes databases with a user's settings, for ``swarmctl db`` and for the Python API."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.declarations import parse_declared_engine
from swarmbus.features.databases.core.logins import build_roles
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.core.settings import normalize_locale
from swarmbus.features.databases.records import APP_ROLE, Access, Database, Engine, RemoteBackup, Role
from swarmbus.features.databases.task_contract import APP_PASSWORD_FILE, RUN_DIRECTORY, Program
from swarmbus.features.databases.workflows import availability, lifecycle, operations, removal
from swarmbus.features.databases.workflows.changes import Change, store_change, store_new_database
from swarmbus.features.databases.workflows.configuration import check_configuration
from swarmbus.features.databases.workflows.remote_backup import (
    check_remote_backup,
    probe_destination,
    start_first_backup,
)
from swarmbus.features.databases.workflows.runtimes import fetch_architectures, fetch_stored_locks, find_update
from swarmbus.features.databases.workflows.status import DatabaseStatus, fetch_statuses
from swarmbus.kit.errors import AlreadyExists, DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound, reject
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow
from swarmbus.operations.stored.kinds import report_warning

_READ_PASSWORD: Final = (
    "/bin/sh",
    "-c",
    f'cat {RUN_DIRECTORY}/{APP_PASSWORD_FILE} 2>/dev/null || cat "$SWARMBUS_SECRETS_DIR"/{APP_PASSWORD_FILE}',
)


class Settings(Value):
    """The settings that a user has given. None leaves a setting unchanged."""

    memory_bytes: int | None = None
    extensions: tuple[str, ...] = ()
    """Extensions are only added, because the data may depend on them."""
    constraints: tuple[str, ...] | None = None
    history_days: int | None = None
    is_public: bool | None = None
    is_highly_available: bool | None = None
    backup_to: str | None = None
    """An empty string stops the remote copies."""
    backup_secrets: Mapping[str, str] = {}
    roles: Mapping[str, Access | None] = {}
    """None removes a role."""
    engine_settings: Mapping[str, str | None] = {}
    """None restores a default."""
    locale: str | None = None

    def apply(self, database: Database) -> Database:
        """Return a definition with these settings. Raises InvalidArgument."""
        remote = database.remote_backup
        if self.backup_to is not None and (remote is None or remote.to != self.backup_to):
            remote = RemoteBackup(to=self.backup_to) if self.backup_to else None
        if self.backup_secrets:
            if remote is None:
                raise InvalidArgument.at("--backup-secret", "needs a destination", hint="add --backup-to")
            remote = replace(remote, secrets={**remote.secrets, **self.backup_secrets})
        if self.history_days is not None and not definitions.has_archiver(database):
            raise InvalidArgument.at("history", "applies only to a PostgreSQL database that has backups")
        if remote is not None and database.is_preview:
            raise InvalidArgument.at("--backup-to", "does not apply to a preview's database, which has no backups")
        fields = ("memory_bytes", "constraints", "history_days", "is_public", "is_highly_available")
        given = {name: value for name in fields if (value := getattr(self, name)) is not None}
        extensions = tuple(dict.fromkeys((*database.extensions, *self.extensions)))
        access = {**{name: each.access for name, each in database.roles.items()}, **self.roles}
        given["roles"] = build_roles({name: each for name, each in access.items() if each}, database.roles)
        given["settings"] = {
            name: x for name, x in {**database.settings, **self.engine_settings}.items() if x is not None
        }
        given["locale"] = database.locale if self.locale is None else normalize_locale(self.locale)
        return replace(database, extensions=extensions, remote_backup=remote, **given)


def parse_engine(text: str, path: str = "engine") -> tuple[Engine, int | None]:
    """Parse ``ENGINE[:MAJOR]``. Unlike a stack file, a command accepts any case, and the name ``postgresql``."""
    engine, major_version = parse_declared_engine(text.lower().replace("postgresql", Engine.POSTGRES), path)
    return engine, major_version or None


async def run_creation(
    context: Context, name: str, engine: str | None, stack: str | None, settings: Settings
) -> Database:
    """Store a new database, or complete one that has these settings. ``finish_change`` is the next step."""
    kind, major_version = parse_engine(engine or Engine.POSTGRES)
    await operations.check_idle(context, name)
    existing = await lifecycle.find_database(context, name)
    if existing is None:
        stack = await choose_stack(context, name) if stack is None else stack
        database = settings.apply(await lifecycle.new_database(context, name, kind, major_version, stack=stack))
        await check_settings(context, database, None)
        if database.is_highly_available:
            database = await lifecycle.with_new_generation(context, database)
        return await store_new_database(context, database)
    is_same_engine = kind is existing.engine and major_version in {None, existing.instance.major_version}
    if settings.apply(existing) != existing or not is_same_engine or stack not in {None, existing.stack}:
        raise AlreadyExists(
            f"database {name} already exists, with other settings",
            hint=f"to change it, run `swarmctl db update {name}`",
        )
    context.output.print_to_stderr(f"database {name} already exists, and keeps its data")
    await check_settings(context, existing, existing)
    if definitions.is_converting(existing):
        raise FailedPrecondition(f"a change of database {name} is unfinished: run `swarmctl db update {name}`")
    return await store_change(context, Change(database=existing, base=existing))


async def run_update(
    context: Context, name: str, settings: Settings, *, timeout_s: float | None = None, allows_downgrade: bool = False
) -> Database:
    """Store a database's new settings and the locked minor version. ``finish_change`` is the next step."""
    await operations.check_idle(context, name)
    record = await lifecycle.get_record(context, name)
    existing = record.spec
    database = settings.apply(existing)
    await check_settings(context, database, existing)
    if database.history_days < existing.history_days:
        report_warning(context, f"backups older than {format_count(database.history_days, 'day')} will be deleted")
    if existing.declared_as and database != existing:
        report_warning(
            context,
            f"the file of stack {existing.stack} declares {name}, so its next deployment can revert this change",
        )
    # A new alias or library restarts the server, which a user who changes only a setting doesn't expect.
    refreshes = settings == Settings() or bool(find_update(record, await fetch_stored_locks(context)))
    if existing.lacks_host_name and settings == Settings():
        database = replace(database, lacks_host_name=False)
        context.output.print_to_stderr(
            f"adding the host name {to_host_name(name)}, which applications get at their next deployment or `db attach`"
        )
    change = Change(database=database, base=existing, refreshes_runtime=refreshes, allows_downgrade=allows_downgrade)
    if settings.is_highly_available is None and (obstacle := await describe_conversion_obstacle(context, database)):
        report_warning(context, obstacle)
        return await store_change(context, change)
    try:
        async with asyncio.timeout(timeout_s if definitions.is_converting(database) else None):
            return await store_change(context, replace(change, converts=True))
    except TimeoutError:
        raise DeadlineExceeded(f"timed out waiting for the conversion of database {name}") from None


async def describe_conversion_obstacle(context: Context, database: Database) -> str:
    """Return the reason that a conversion that the user chose earlier can't continue now, or an empty string."""
    try:
        if definitions.is_converting(database):
            await availability.check_conversion(context, database)
    except FailedPrecondition as error:
        state = "single" if database.is_highly_available else "highly available"
        return f"{database.name} stays {state} until the next `swarmctl db update {database.name}`: {error}"
    return ""


async def finish_conversion(context: Context, name: str) -> None:
    """Give a database its standbys, or remove them, if an operation has left it otherwise than the user chose."""
    database = await lifecycle.get_database(context, name)
    if obstacle := await describe_conversion_obstacle(context, database):
        report_warning(context, obstacle)
    elif definitions.is_converting(database):
        try:
            await finish_change(context, await availability.apply_change(context, database, database))
        except FailedPrecondition as error:
            error.add_note(f"only the change of its standbys is unfinished: run `swarmctl db update {name}`")
            raise
    else:
        await availability.remove_former_members(context, database)


async def set_stopped(context: Context, name: str, *, is_stopped: bool) -> Database:
    """Stop or start a database. ``finish_change`` is the next step."""
    await operations.check_idle(context, name)
    existing = await lifecycle.get_database(context, name)
    database = replace(existing, is_stopped=is_stopped, is_stopped_to_convert=False)
    return await store_change(context, Change(database=database, base=existing))


async def finish_change(
    context: Context,
    database: Database,
    *,
    timeout_s: float | None = None,
    needs_all_members: bool = False,
) -> None:
    """Wait until a database and its archiver run or have stopped, and start the first backup of a Valkey.

    Unless ``needs_all_members`` is set, a member whose node is unavailable causes only a warning.
    """
    archiver = definitions.get_archiver_name(database.name)
    if not database.is_stopped and database.instance.generation:
        await _wait_for_members(context, database, timeout_s, needs_all=needs_all_members)
    elif not database.is_stopped:
        await lifecycle.wait_until_ready(context, database, timeout_s=timeout_s)
    await start_first_backup(context, database)
    if not await operations.find_active(context, database.name):
        await check_configuration(context, database.name)
    if not definitions.has_archiver(database):
        return
    if database.is_stopped:
        await lifecycle.wait_until_stopped(context, archiver)
        return
    try:
        if not await _warn_of_archive_outage(context, database):
            await lifecycle.wait_for_archiver(context, database, timeout_s=timeout_s)
    except FailedPrecondition as error:
        if not await _warn_of_archive_outage(context, database):  # A node can fail during the wait.
            error.add_note(f"{database.name} accepts connections, but is not backed up")
            raise


async def _warn_of_archive_outage(context: Context, database: Database) -> bool:
    """Return whether a highly available database's archive is unavailable, as it is if it shares a member's node."""
    volume = database.instance.archive_volume
    if outage := database.instance.generation and await lifecycle.describe_member_outage(context, volume):
        report_warning(context, f"{database.name} is not backed up, because {outage}")
    return bool(outage)


async def _wait_for_members(context: Context, database: Database, timeout_s: float | None, *, needs_all: bool) -> None:
    """Wait for the members that can run, and warn if one can't."""
    name, volumes = database.name, definitions.list_member_volumes(database.instance)
    if not (outage := await lifecycle.describe_member_outage(context, *volumes)):
        try:
            await lifecycle.wait_for_service(context, name, timeout_s=timeout_s)
            await lifecycle.wait_until_ready(context, database, timeout_s=timeout_s)
        except (FailedPrecondition, DeadlineExceeded) as error:
            if needs_all:
                error.add_note(f"to continue with a single server instead, run `swarmctl db update {name} --ha=false`")
            # A node can fail during the wait.
            if needs_all or not (outage := await lifecycle.describe_member_outage(context, *volumes)):
                raise
        else:
            return
    if needs_all:
        raise FailedPrecondition(f"database {name} lacks a member, because {outage}: run `swarmctl why {name}`")
    await lifecycle.wait_until_ready(context, database, timeout_s=timeout_s)
    report_warning(
        context,
        f"{name} lacks a member, because {outage}; an update of its members may be unfinished: run "
        f"`swarmctl why {name}`",
    )


async def fetch_status(context: Context, name: str) -> DatabaseStatus:
    await lifecycle.get_database(context, name)
    for status in await fetch_statuses(context, name):
        return status
    raise NotFound(f"database {name!r} was removed")


async def fetch_url(context: Context, name: str, role: str = APP_ROLE) -> str:
    """Return a URL that works on every node."""
    database = await lifecycle.get_database(context, name)
    return specs.format_url(database, quote(await fetch_password(context, database, role), safe=""), user=role)


async def fetch_password(context: Context, database: Database, role: str = APP_ROLE) -> str:
    """The API never returns a secret, so this reads it in the server's task."""
    if role == APP_ROLE:
        output = await lifecycle.run_in_task(
            context, await lifecycle.find_server_task(context, database), _READ_PASSWORD
        )
    else:
        get_role(database, role)
        output = await lifecycle.run_in_server(context, database, Program.PASSWORD, role)
    return output.decode(errors="replace").removesuffix("\n")


def get_role(database: Database, name: str) -> Role:
    if name not in database.roles:
        raise NotFound(
            f"database {database.name} has no additional role {name!r}",
            hint=f"`swarmctl db inspect {database.name}` lists its roles",
        )
    return database.roles[name]


async def choose_stack(context: Context, name: str) -> str:
    """Return the stack of a new database: none, unless the user can create objects only in certain stacks."""
    patterns = await context.get_permitted_stacks()
    if not patterns:
        return ""
    prefixes = (name[:end] for end, letter in enumerate(name) if letter == "_")
    stack = next((each for each in prefixes if matches_any_stack(each, patterns)), "")
    if not stack:
        hint = f"you have access to {', '.join(patterns)}; use a name such as STACK_{name}"
        raise InvalidArgument.at("name", "must start with the name of one of your stacks", name, hint)
    return stack


async def check_settings(
    context: Context, database: Database, existing: Database | None, *, is_plan: bool = False
) -> None:
    """Raise a SwarmError for settings that can't work. Except for a plan, this writes to a new backup destination."""
    reject(specs.find_database_problems(database, existing))
    if database.remote_backup is not None and database.remote_backup != (existing and existing.remote_backup):
        if database.expires_at is not None:
            raise InvalidArgument.at("--backup-to", "does not apply to a fork that expires")
        await check_remote_backup(context, database.remote_backup)
        if not is_plan:
            await probe_destination(context, database, existing)
    has_same_constraints = existing is not None and existing.constraints == database.constraints
    if existing is not None and existing.is_highly_available != database.is_highly_available:
        if definitions.is_converting(database):
            await availability.check_conversion(context, database)
    elif database.is_highly_available and not has_same_constraints:
        check_high_availability(await context.list_nodes(), database, await fetch_architectures(context, database))
    if has_same_constraints:
        return
    constraints = parse_constraints(database.constraints)
    suitable = [each for each in await context.list_nodes() if satisfies_all_constraints(each, constraints)]
    if not suitable:
        hint = f"change or remove the constraints of database {database.name}, or add a node that satisfies them"
        raise InvalidArgument.at("constraints", "match no node", ", ".join(database.constraints), hint=hint)
    volumes = definitions.list_member_volumes(database.instance)[: None if database.is_highly_available else 1]
    pinned = {volume: await lifecycle.find_volume_node(context, volume) for volume in volumes}
    for volume in (each for each in volumes if pinned[each] not in {None, *(node.id for node in suitable)}):
        target = next((each for each in suitable if each.id not in pinned.values()), suitable[0])
        clear = (
            f"`swarmctl db update {database.name} --constraint ''`, and then "
            if existing and existing.constraints
            else ""
        )
        raise FailedPrecondition(
            f"the constraints exclude the node that has the data of {database.name}, which would stop it",
            hint=f"to move the data first, run {clear}`swarmctl volume mv {volume} {target.name}`",
        )


# -- the Python API


@Workflow
async def create_database(
    client: Client,
    name: str,
    *,
    engine: str = "postgres",
    stack: str | None = None,
    memory_bytes: int | None = None,
    extensions: Sequence[str] = (),
    constraints: Sequence[str] | None = None,
    history_days: int | None = None,
    public: bool | None = None,
    ha: bool | None = None,
    backup_to: str | None = None,
    backup_secrets: Mapping[str, str] | None = None,
    progress: ProgressCallback | None = None,
) -> DatabaseStatus:
    """Create a database and wait until it accepts connections, as ``swarmctl db create`` does.

    ``engine`` is ``postgres``, ``postgres:MAJOR``, or ``valkey``. With ``ha``, PostgreSQL runs on three nodes.
    The call can be repeated, and never changes existing data. Raises InvalidArgument, AlreadyExists if
    the database has other settings, or FailedPrecondition.
    """
    context = Context(client, CallbackReporter(progress))
    settings = Settings(
        memory_bytes=memory_bytes,
        extensions=tuple(extensions),
        constraints=None if constraints is None else tuple(constraints),
        history_days=history_days,
        is_public=public,
        is_highly_available=ha,
        backup_to=backup_to,
        backup_secrets=backup_secrets or {},
    )
    await finish_change(context, await run_creation(context, name, engine, stack, settings), needs_all_members=True)
    return await fetch_status(context, name)


@Workflow
async def set_database_availability(
    client: Client, name: str, *, ha: bool, progress: ProgressCallback | None = None
) -> DatabaseStatus:
    """Make a database highly available or single, and wait for that, as ``swarmctl db update --ha`` does.

    The cluster finishes an interrupted call. Raises NotFound, InvalidArgument, or FailedPrecondition.
    """
    context = Context(client, CallbackReporter(progress))
    database = await run_update(context, name, Settings(is_highly_available=ha))
    await finish_change(context, database, needs_all_members=True)
    return await fetch_status(context, name)


@Workflow
async def switch_over_database(client: Client, name: str, *, to: str | None = None) -> str:
    """Make a standby the primary, as ``swarmctl db switchover`` does, and return the name of its node.

    ``to`` selects the standby by its node. Raises NotFound, or FailedPrecondition if no such standby can take over.
    """
    return await availability.switch_over(Context(client, CallbackReporter(None)), name, to)


@Workflow
async def list_databases(client: Client) -> tuple[DatabaseStatus, ...]:
    """Return the databases with their state and their restorable periods, as ``swarmctl db ls`` does."""
    return await fetch_statuses(Context(client, CallbackReporter(None)))


@Workflow
async def get_database_url(client: Client, name: str, *, role: str = "app") -> str:
    """Return a database's URL with its password, as ``swarmctl db url`` does. The URL works on the cluster's nodes.

    Raises NotFound, PermissionDenied if the user can't run commands in the server's task, or FailedPrecondition if the
    server isn't running.
    """
    return await fetch_url(Context(client, CallbackReporter(None)), name, role)


@Workflow
async def remove_database(
    client: Client, name: str, *, force: bool = False, progress: ProgressCallback | None = None
) -> None:
    """Permanently delete a database, its data, and its archive, as ``swarmctl db rm`` does. Remote backups remain.

    Raises NotFound, or FailedPrecondition if the database is attached to a service and ``force`` isn't set.
    """
    await removal.remove_database(Context(client, CallbackReporter(progress)), name, force=force)
