"""Prepares the changes to a database, and waits for them. Every other workflow builds on these steps.

The leader validates a change, and derives the services (``core/admission.py``). Each step here can be repeated after an
interruption.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Sequence
from contextlib import aclosing, suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.core import definitions, specs, task_output
from swarmbus.features.databases.core.concurrent_changes import merge_settings
from swarmbus.features.databases.core.definitions import get_archiver_name, has_archiver, is_member
from swarmbus.features.databases.core.member_volumes import SEED_SLOT
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import (
    MEMBERS,
    Database,
    DatabaseRecord,
    EmptyOrigin,
    Engine,
    Instance,
    Origin,
)
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import (
    ARCHIVE_FACT,
    LEASE_S,
    PROGRAM,
    STATUS_FILE,
    STOP_GRACE_PERIOD_S,
    UNRECOVERABLE_EXIT_CODE,
    Program,
)
from swarmbus.features.databases.workflows.configuration import prepare_configuration, reconfigure
from swarmbus.features.databases.workflows.records import (
    CONFLICTS_MAX,
    build_conflict_error,
    fetch_records,
    find_record,
    send_update,
    update_record,
)
from swarmbus.features.databases.workflows.runtimes import ensure_database_runtime, keeps_newer_runtime
from swarmbus.kit.convergence.verdicts import build_timeout_error, build_wait_error
from swarmbus.kit.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
    reject,
)
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.networking.network_drivers import choose_stack_network_driver
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.networking.route_costs import DYNAMIC_PORTS
from swarmbus.kit.model.objects import LocalVolume, Secret, Service, Task
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import STEADY_S
from swarmbus.kit.model.status.progress import IDLE_S, Progress, Stage
from swarmbus.kit.model.status.volume_availability import (
    describe_unavailability,
    get_volume_node_name,
    list_rejoined_copies,
)
from swarmbus.kit.model.storage.local_volumes import NODE_ENGINE_NAME, VolumeKey
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.confinement import CONFINEMENT_REQUIREMENTS
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_volume_copies
from swarmbus.operations.task_replacements import explain_failed_start

POLL_S: Final = 0.1
PLACEMENT_WAIT_S: Final = 30.0
"""The time that a new server gets to be assigned a node."""
STOP_WAIT_S: Final = STOP_GRACE_PERIOD_S + 60.0
FAILOVER_WAIT_S: Final = 3.0 * LEASE_S
"""The time that the members get to elect a primary."""
_LOG_LINES: Final = 5


# -- reading


async def list_databases(context: Context) -> tuple[Database, ...]:
    """Return the databases that the user can see, sorted by name."""
    return tuple(record.spec for record in await fetch_records(context.client))


async def get_record(context: Context, name: str) -> DatabaseRecord:
    """Return a database by its exact name. Raises NotFound, or FailedPrecondition if the service is something else."""
    if (record := await find_record(context.client, name)) is not None:
        return record
    if (service := await find_service(context.client, name)) is None:
        raise NotFound(f"database {name!r} not found", hint="run `swarmctl db ls` to list the databases")
    # Another command may have created both since the first request.
    if (record := await find_record(context.client, name)) is not None:
        return record
    hint = f"see `swarmctl why {name}`" if DEFINITION_LABEL in service.spec.annotations.labels else ""
    raise FailedPrecondition(f"service {name} is not a managed database", hint=hint)


async def get_database(context: Context, name: str) -> Database:
    return (await get_record(context, name)).spec


async def has_origin(context: Context, name: str) -> bool:
    """Return whether a database exists, and its server has never run."""
    record = await find_record(context.client, name)
    return record is not None and record.status.origin is not None


async def reread_database(context: Context, database: Database) -> Database:
    """Return a database's current definition. Raises Conflict if another command has given it other data."""
    current = await get_database(context, database.name)
    if current.instance != database.instance:
        raise Conflict(f"another command has given database {database.name} other data: check it, and try again")
    return current


async def find_database(context: Context, name: str) -> Database | None:
    """Like ``get_database``, but return None if no service has the name."""
    with suppress(NotFound):
        return await get_database(context, name)
    return None


async def find_service(client: Client, name: str) -> Service | None:
    """Return the service with exactly this name. A reference could also match the prefix of an ID."""
    return next((each for each in await client.services.list(Filters(names=(name,))) if each.name == name), None)


async def find_archiver(client: Client, database: Database) -> Service | None:
    service = await find_service(client, get_archiver_name(database.name))
    return service if service is not None and is_member(service, database) else None


async def list_copies(context: Context, volume: str) -> list[LocalVolume]:
    """Return the copies of a database's volume on all nodes."""
    return [each.volume for each in await list_volume_copies(context, VolumeKey(engine="", name=volume))]


async def find_volume_node(context: Context, volume: str) -> NodeId | None:
    """Return the node that a volume is pinned to, if any."""
    return next((each.node_id for each in await list_copies(context, volume) if each.kept), None)


async def describe_volume_outage(context: Context, volume: str) -> str:
    """Return the reason that no task can use a volume now, or an empty string."""
    copies = await list_copies(context, volume)
    copy = next((each for each in copies if each.kept), None)
    if copy is None:
        return f"no node has the volume {volume}"
    nodes = await context.fetch_nodes_by_id()
    if rejoined := list_rejoined_copies(copies, nodes):
        pins = (f"`swarmctl volume pin {volume} {get_volume_node_name(each, nodes)}`" for each in rejoined)
        return (
            f"the volume {volume} needs a pin in the restored cluster (run {' or '.join(pins)} if that copy is current)"
        )
    reason = describe_unavailability(copy, nodes)
    node = nodes[copy.node_id].name if copy.node_id in nodes else copy.node_id
    return reason and f"the volume {volume} is unavailable on {node} ({reason})"


async def describe_member_outage(context: Context, *volumes: str) -> str:
    """Like ``describe_volume_outage``, for the first of several volumes that has one. A new volume has none."""
    for volume in volumes:
        if await find_volume_node(context, volume) and (outage := await describe_volume_outage(context, volume)):
            return outage
    return ""


# -- creating and changing


async def new_database(
    context: Context,
    name: str,
    engine: Engine = Engine.POSTGRES,
    major_version: int | None = None,
    *,
    stack: str = "",
    is_preview: bool = False,
    confine: bool = False,
    source: Database | None = None,
    taken_ports: Collection[int] = (),
) -> Database:
    """Return the definition of a new database with the default settings. Nothing is changed.

    The database is confined if the user is an operator, if its stack has a confined database, or with ``confine``. A copy
    of a confined ``source`` is confined too. In the source's own stack, the other databases don't count, so that the
    copy can replace it. ``taken_ports`` are those of other databases that aren't stored yet.
    """
    reject(specs.find_name_problems(name, stack))
    versions = ENGINE_VERSIONS[engine]
    if major_version is not None and major_version not in versions:
        hint = f"use {' or '.join(f'{engine}:{each}' for each in versions)}"
        raise InvalidArgument.at("engine", "is not an available version", f"{engine}:{major_version}", hint)
    nodes = [each for each in await context.list_nodes() if each.backed_up_at is None]
    services = await context.client.services.list()
    confine = confine or (source is not None and source.is_confined) or await context.is_operator()
    if stack and (source is None or source.stack != stack):
        # A confined application doesn't count, or its operators could delete an admin's database and its backups.
        databases = await list_databases(context)
        confine = confine or any(each.stack == stack and each.is_confined for each in databases)
    if confine and not any(has_capability(each, NodeCapability.CONFINEMENT) for each in nodes):
        raise FailedPrecondition(
            f"cannot create database {name}: it must be confined, and no node can do that",
            hint=f"{CONFINEMENT_REQUIREMENTS}; `supervisor doctor` on a node shows what it lacks",
        )
    token = secrets.token_hex(4)  # The volumes get names that have never been used.
    return Database(
        name=name,
        engine=engine,
        instance=definitions.build_instance(name, engine, major_version or max(versions), token, is_preview=is_preview),
        port=_choose_ports(name, 1, services, taken_ports)[0],
        stack=stack,
        has_network=confine or choose_stack_network_driver(nodes) == OVERLAY,
        is_confined=confine,
        is_reloadable=True,
        is_preview=is_preview,
    )


def _choose_ports(name: str, count: int, services: Sequence[Service], taken: Collection[int]) -> tuple[int, ...]:
    ports = (
        port for each in services for port in (*each.spec.endpoint.ports, *(each.endpoint or each.spec.endpoint).ports)
    )
    free = sorted({*DYNAMIC_PORTS} - {each.published_port for each in ports} - {*taken})
    if len(free) < count:
        raise FailedPrecondition(f"cannot create database {name}: all ports from {DYNAMIC_PORTS[0]} on are published")
    return tuple(secrets.SystemRandom().sample(free, count))


async def with_instance(
    context: Context, database: Database, instance: Instance, taken_ports: Collection[int] = ()
) -> Database:
    """Return a definition with another instance, and with the ports that the instance's members need."""
    database = replace(database, instance=instance)
    if (count := definitions.count_member_ports(database)) == len(database.member_ports):
        return database
    services = await context.client.services.list()
    return replace(database, member_ports=_choose_ports(database.name, count, services, {database.port, *taken_ports}))


async def with_new_generation(context: Context, database: Database, taken_ports: Collection[int] = ()) -> Database:
    """Return the definition with which a single database's data is replicated. Nothing is changed."""
    instance = replace(database.instance, generation=secrets.token_hex(8))
    return await with_instance(context, replace(database, is_highly_available=True), instance, taken_ports)


async def pin_existing_copy(context: Context, volume: str) -> bool:
    """Pin a volume to the node that has it, and return whether one does. A cluster backup lacks the later pins."""
    copies = [each for each in await list_copies(context, volume) if not each.missing]
    if copies and not any(each.kept for each in copies):
        if len(copies) > 1:
            raise FailedPrecondition(f"several nodes have volume {volume}: run `swarmctl volume pin {volume} NODE`")
        await context.client.volumes.pin(f"{NODE_ENGINE_NAME}/{volume}", copies[0].node_id)
    return bool(copies)


async def apply_database(
    context: Context,
    database: Database,
    origin: Origin | None = None,
    *,
    server_node: NodeId | None = None,
    refresh_runtime: bool = False,
    allows_downgrade: bool = False,
    replaces: Instance | None = None,
    base: Database | None = None,
    version: int | None = None,
) -> None:
    """Create or update a database and its objects. ``wait_until_ready`` waits for them.

    ``origin`` applies only if the database doesn't have this instance yet. If it has other data, that must be the instance
    ``replaces``, which is stopped first, and whose volumes remain. A server keeps its minor version unless
    ``refresh_runtime`` is set, and a newer one unless ``allows_downgrade`` is set too. For a stopped database, the call
    returns after the server has exited.

    ``base`` is the definition from which the caller derived this one. Settings that another command has changed since
    then are kept. With ``version``, the server's service must not have changed at all.

    A new generation of the same data also needs ``replaces``, but stops nothing first.
    """
    record = await find_record(context.client, database.name)
    current = None if record is None else record.spec
    reject(specs.find_database_problems(database, current if isinstance(origin, EmptyOrigin) else database))
    # A definition that was read before a promotion or a conversion would bring the replaced data back.
    if (
        current is not None
        and current.instance != replaces
        and _identify_data(current.instance) != _identify_data(database.instance)
    ):
        raise Conflict(f"another command has given database {database.name} other data: check it, and try again")
    if current is not None and definitions.is_archive_of(database.instance, archive := current.instance.archive_volume):
        # The archiver may have moved since the caller read the definition.
        database = replace(database, instance=replace(database.instance, archive_volume=archive))
    database = prepare_configuration(database, current)
    if base is not None and current is not None:
        database = merge_settings(base, database, current)
    runtime = None
    if record is not None and definitions.has_same_volumes(record.spec.instance, database.instance):
        origin = record.status.origin
        if not refresh_runtime or (not allows_downgrade and await keeps_newer_runtime(context, record)):
            runtime = record.runtime
    runtime = runtime or await ensure_database_runtime(context, database, origin)
    await ensure_secrets_and_network(context, database)
    if current is not None and current.instance.data_volume != database.instance.data_volume:
        await stop_database(context, current)
    request = UpdateDatabaseRequest(
        database=database,
        server_version=version,
        runtime=runtime,
        origin=origin,
        server_node_id=server_node,
        periods=await _fetch_last_periods(context, current) if current and database.is_stopped else (),
    )
    await _store_merged(context, request, current)
    if database.is_stopped:
        await wait_until_stopped(context, database.name)


async def _store_merged(context: Context, request: UpdateDatabaseRequest, replaced: Database | None) -> None:
    """Store a definition, with the settings that other commands have changed while the runtime was uploaded."""
    database = request.database
    for _ in range(CONFLICTS_MAX):
        record = await find_record(context.client, database.name)
        current = None if record is None else record.spec
        if (current and current.instance) not in (database.instance, replaced and replaced.instance):
            break
        merged = database if current is None or replaced is None else merge_settings(replaced, database, current)
        with suppress(Conflict):
            async with reconfigure(context, current, merged):
                return await send_update(context.client, replace(request, database=merged, base=current))
        if request.server_version is not None:
            break
    raise build_conflict_error(database.name)


async def stop_database(context: Context, database: Database) -> None:
    """Stop a database without any other change, and wait until its server and its archiver have exited."""

    def stop(current: Database) -> Database:
        if current.instance.data_volume != database.instance.data_volume:
            raise Conflict(f"another command has given database {database.name} other data: check it, and try again")
        return replace(current, is_stopped=True)

    await update_record(context.client, database.name, stop, periods=await _fetch_last_periods(context, database))
    for name in (database.name, get_archiver_name(database.name)):
        await wait_until_stopped(context, name)


async def ensure_secrets_and_network(context: Context, database: Database) -> None:
    """Create those that are missing. The leader checks that the database may use the others."""
    client, is_admin = context.client, not await context.is_operator()

    def annotate(name: str) -> Annotations:
        annotations = specs.build_annotations(database, name)
        return specs.with_admin_label(annotations) if is_admin else annotations

    for name in specs.list_secret_files(database):
        if await _find_secret(client, name) is None:
            await client.secrets.create(SecretSpec(annotations=annotate(name), data=secrets.token_hex(24).encode()))
    network = definitions.get_network_name(database.name)
    if database.has_network and not await client.networks.list(Filters(names=(network,))):
        await client.networks.create(replace(specs.build_network_spec(database), annotations=annotate(network)))


def _identify_data(instance: Instance) -> tuple[str, ...]:
    return instance.data_volume, instance.generation, instance.former_generation


async def _find_secret(client: Client, name: str) -> Secret | None:
    return next((x for x in await client.secrets.list(Filters(names=(name,))) if x.superseded_by is None), None)


async def can_continue(context: Context, database: Database) -> bool:
    """Return whether the user can rely on a database's mark as unfinished. An admin can if an admin created it."""
    if not database.is_confined or await context.is_operator():
        return True
    secret = await _find_secret(context.client, definitions.get_app_secret_name(database.name))
    return secret is not None and definitions.is_from_admin(secret)


async def _fetch_last_periods(context: Context, database: Database) -> tuple[tuple[float, float], ...]:
    """Return the periods that a running archiver reports."""
    with suppress(SwarmError):
        if not database.is_stopped and (archiver := await find_archiver(context.client, database)):
            for each in await context.client.services.status_reports(archiver.id):
                summary = task_output.parse_summary(each.report.facts.get(ARCHIVE_FACT, ""), archiver.name)
                return tuple((period.start, period.end) for period in summary.periods)
    return ()


async def wait_until_placed(context: Context, database: Database) -> None:
    async for _ in Poll(context.clock, PLACEMENT_WAIT_S, POLL_S):
        tasks = await context.client.services.tasks(database.name)
        if any(task.node_id and task.desired_state <= TaskState.RUNNING for task in tasks):
            return


# -- waiting


async def wait_until_stopped(context: Context, name: str) -> None:
    """Wait until a service has no task that may be running, except on nodes that are down."""
    if (service := await find_service(context.client, name)) is None:
        return
    async for _ in Poll(context.clock, STOP_WAIT_S, POLL_S):
        up = await context.fetch_up_node_ids()
        tasks = await context.list_service_tasks(service)
        if all(each.status.state.terminal or each.node_id not in up for each in tasks):
            return
    raise FailedPrecondition(f"service {name} has not stopped: run `swarmctl why {name}`")


async def wait_until_ready(context: Context, database: Database, *, timeout_s: float | None = None) -> None:
    """Wait until a database accepts connections. Its archiver may still be starting.

    After a restore or an upgrade, this restarts the server once without the volume that it was filled from. Raises
    FailedPrecondition with the server's last log lines if it can't start, and DeadlineExceeded after ``timeout_s``.
    A highly available database is ready once its primary has committed, which takes one standby.
    """
    if database.instance.generation:
        await _wait_for_primary(context, database, timeout_s)
        return
    await wait_for_service(context, database.name, timeout_s=timeout_s)
    server = await find_service(context.client, database.name)
    if server is not None and definitions.find_source_mount(server.spec):
        stored = await get_database(context, database.name)
        await apply_database(context, stored, base=stored)
        await wait_for_service(context, database.name, timeout_s=timeout_s)


async def _wait_for_primary(context: Context, database: Database, timeout_s: float | None) -> None:
    async def explain_failure() -> SwarmError:
        """Wait for all members. The failure of one counts only if the others don't elect a primary either."""
        failure: SwarmError = _build_no_primary_error(database)
        try:
            await wait_for_service(context, database.name, timeout_s=timeout_s)
        except FailedPrecondition as error:
            failure = error
            with suppress(SwarmError):
                is_new = await has_origin(context, database.name)
                seeds = (each for each in await context.client.services.tasks(database.name) if each.slot == SEED_SLOT)
                if is_new and any(each.attempt or each.status.state.terminal for each in seeds):
                    return error  # No other member can create the data.
        except SwarmError as error:
            return error
        await asyncio.sleep(FAILOVER_WAIT_S)
        return failure

    async with asyncio.TaskGroup() as group:
        failing = group.create_task(explain_failure(), name="wait for members")
        while not failing.done():
            with suppress(SwarmError):  # The other wait reports an error that lasts.
                members = await list_members(context, database)
                primary = await _select_primary(context, database, members) if len(members) > MEMBERS // 2 else None
                if primary is not None and await _can_commit(context, database, primary, failing):
                    failing.cancel()
                    return
            await asyncio.sleep(2 * POLL_S)
    raise failing.result()


async def _can_commit(context: Context, database: Database, primary: Task, deadline: asyncio.Task[SwarmError]) -> bool:
    """Return whether a member commits before it loses the lease. The store lists it for a while after its host fails."""

    async def commit() -> bool:
        try:
            await run_in_task(context, primary, (*PROGRAM, Program.POSITION.value))
        except SwarmError as error:
            # An operator's application can use an admin's database, in which the operator can't run programs.
            return isinstance(error, PermissionDenied)
        return True

    async with asyncio.TaskGroup() as group:
        attempt = group.create_task(commit(), name="test commit")
        while not (await asyncio.wait((attempt,), timeout=5 * POLL_S))[0]:
            with suppress(SwarmError):
                if deadline.done() or await _select_primary(context, database, (primary,)) is None:
                    attempt.cancel()
                    return False
    return attempt.result()


async def wait_for_archiver(context: Context, database: Database, *, timeout_s: float | None = None) -> None:
    """Wait until an archiver has opened its archive. It has no health check, so even one that fails runs briefly."""
    name = get_archiver_name(database.name)
    await wait_for_service(context, name, timeout_s=timeout_s)
    try:
        async with asyncio.timeout(STEADY_S):
            task = await find_archiver_task(context, database)
            while (await context.client.exec.run(task.id, ("cat", STATUS_FILE)))[0] != 0:  # noqa: ASYNC110 - no event
                await asyncio.sleep(2 * POLL_S)
    except TimeoutError, PermissionDenied:
        return  # It keeps running, or this user can't check it.
    except SwarmError:
        await wait_for_service(context, name, timeout_s=timeout_s, stable_s=STEADY_S)


async def wait_for_service(
    context: Context, name: str, *, timeout_s: float | None = None, stable_s: float = 0.0
) -> None:
    """Wait until a server or an archiver runs. Unlike for other services, an unrecoverable exit ends the wait."""
    client, last = context.client, None
    tasks = await client.services.tasks(name)
    earlier = {each.id for each in tasks if each.status.state.terminal}
    replaced = {each.spec_version for each in tasks} - {(await client.services.get(name)).spec_version}
    steps = client.services.progress(name, stable_s=stable_s, idle_s=IDLE_S if timeout_s is None else None)
    try:
        async with asyncio.timeout(timeout_s), aclosing(steps):
            async for last in steps:
                await _raise_if_failed(client, last, earlier, replaced)
    except TimeoutError:
        error = build_timeout_error(name, last, timeout_s or 0.0)
        await explain_failed_start(context, error, name)
        raise error from None


async def _raise_if_failed(
    client: Client, progress: Progress, earlier: Collection[str], replaced_versions: set[int]
) -> None:
    """A task with a replaced spec doesn't count, because the new spec may be the remedy for its failure."""
    if progress.stage is Stage.FAILED:
        if progress.failed_task:
            # The log lines belong in the message, because a command that removes the failed server drops the hints.
            progress = replace(
                progress, message="; ".join((progress.message, *progress.notes[:1])), notes=progress.notes[1:]
            )
        raise build_wait_error(progress)
    for task in await client.tasks.list(Filters(service_ids=(progress.service_id,))):
        is_current = task.id not in earlier and task.spec_version not in replaced_versions
        if is_current and task.status.exit_code == UNRECOVERABLE_EXIT_CODE:
            lines = await client.last_log_lines(task.id, _LOG_LINES)
            cause = f": {lines[-1].removeprefix('error: ')}" if lines else ""
            raise FailedPrecondition(
                f"{progress.name} cannot start{cause}", hint=f"full logs: `swarmctl logs {progress.name}`"
            )


# -- running programs


async def find_server_task(context: Context, database: Database) -> Task:
    """Return the server's running task, or that of the primary. Raises FailedPrecondition if there is none."""
    server = await find_service(context.client, database.name)
    if not database.instance.generation:
        return await _find_running_task(context, database, server)
    async for _ in Poll(context.clock, FAILOVER_WAIT_S, 2 * POLL_S):
        await _find_running_task(context, database, server)
        if primary := await _select_primary(context, database, await list_members(context, database)):
            return primary
    raise _build_no_primary_error(database)


async def list_members(context: Context, database: Database) -> list[Task]:
    """Return the server's healthy tasks on nodes that are up."""
    up = await context.fetch_up_node_ids()
    tasks = await context.client.services.tasks(database.name)
    return [x for x in tasks if is_task_serving(x) and x.node_id in up]


async def lacks_member(context: Context, database: Database) -> bool:
    return bool(database.instance.generation) and len(await list_members(context, database)) < MEMBERS


async def _select_primary(context: Context, database: Database, members: Sequence[Task]) -> Task | None:
    holder_id = (await context.client.services.lease(database.name)).holder_id
    return next((each for each in members if each.id == holder_id), None)


def _build_no_primary_error(database: Database) -> FailedPrecondition:
    return FailedPrecondition(f"database {database.name} has no writable primary: run `swarmctl why {database.name}`")


async def find_archiver_task(context: Context, database: Database) -> Task:
    """Return the archiver's running task. Raises FailedPrecondition if there is none."""
    if not has_archiver(database):
        reason = "it belongs to a preview" if database.is_preview else "only PostgreSQL has one"
        raise FailedPrecondition(f"database {database.name} has no archive, because {reason}")
    archiver = await find_archiver(context.client, database)
    # A task on a node that is down is still listed as running.
    outage = await describe_member_outage(context, database.instance.archive_volume)
    if archiver is not None and specs.LOST_ARCHIVE_CONSTRAINT in archiver.spec.task.placement.constraints:
        outage = "the node with its archive was removed"
    if outage and not database.is_stopped:
        raise FailedPrecondition(
            f"database {database.name} has no running archiver, because {outage}",
            hint=f"try again when the archiver has returned or has moved: see `swarmctl why {get_archiver_name(database.name)}`",
        )
    return await _find_running_task(context, database, archiver)


async def _find_running_task(context: Context, database: Database, service: Service | None) -> Task:
    if database.is_stopped:
        raise FailedPrecondition(f"database {database.name} is stopped: run `swarmctl db start {database.name}`")
    if service is None:
        raise FailedPrecondition(f"database {database.name} is incomplete: run `swarmctl db update {database.name}`")
    for task in await context.list_service_tasks(service):
        if is_task_serving(task):
            return task
    raise FailedPrecondition(f"{service.name} is not running: run `swarmctl why {service.name}`")


async def run_in_server(
    context: Context, database: Database, program: Program, *arguments: str, data: bytes = b""
) -> bytes:
    """Run a program in the server's task, and return its output. Raises FailedPrecondition with its error."""
    return await run_in_task(
        context, await find_server_task(context, database), (*PROGRAM, program.value, *arguments), data
    )


async def run_in_archiver(context: Context, database: Database, program: Program, *arguments: str) -> bytes:
    """Like ``run_in_server``, in the archiver's task."""
    return await run_in_task(
        context, await find_archiver_task(context, database), (*PROGRAM, program.value, *arguments)
    )


async def run_in_task(context: Context, task: Task, argv: Sequence[str], data: bytes = b"") -> bytes:
    code, output, errors = await context.client.exec.run(task.id, argv, data)
    if code != 0:
        lines = errors.decode(errors="replace").strip().splitlines()[-_LOG_LINES:]
        raise FailedPrecondition(" / ".join(lines).removeprefix("error: ") or f"the program exited with code {code}")
    return output
