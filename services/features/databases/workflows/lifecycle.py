"""Creates and changes the objects of a database, and waits for them. Every other workflow builds on these steps.

Invariants:

- Each step can be repeated after an interruption.
- An instance gets its origin only in the write that gives it to a server. A repeated step never adds the origin again.
- An archiver never runs while its name belongs to another instance's server.
- Data that a confined server has written is never opened by one that isn't confined, because it can contain code.
- An admin's command never gives a server a secret or a network that an operator may have prepared.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Sequence
from contextlib import aclosing, suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.databases.core import definitions, history, specs, task_output
from swarmbus.features.databases.core.concurrent_changes import merge_settings
from swarmbus.features.databases.core.definitions import get_archiver_name, has_archiver, is_member, read_database
from swarmbus.features.databases.core.member_volumes import SEED_SLOT
from swarmbus.features.databases.core.placement import can_run_database, list_architectures
from swarmbus.features.databases.core.service_keys import DEFINITION
from swarmbus.features.databases.records import MEMBERS, Database, EmptyOrigin, Engine, Instance, Origin, UpgradeOrigin
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.task_contract import (
    ARCHIVE_FACT,
    LEASE_S,
    PROGRAM,
    STATUS_FILE,
    STOP_GRACE_PERIOD_S,
    UNRECOVERABLE_EXIT_CODE,
    Period,
    Program,
)
from swarmbus.features.databases.workflows.configuration import prepare_configuration, reconfigure
from swarmbus.features.databases.workflows.runtimes import ensure_database_image, keeps_newer_runtime
from swarmbus.kit.convergence.verdicts import build_timeout_error, build_wait_error
from swarmbus.kit.errors import (
    AlreadyExists,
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
from swarmbus.kit.model.networking.network_drivers import choose_stack_network_driver, is_overlay
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.networking.route_costs import DYNAMIC_PORTS
from swarmbus.kit.model.objects import Network, Secret, Service, Task
from swarmbus.kit.model.port_protections import list_removed_protections
from swarmbus.kit.model.spec_edits import replace_labels, replace_task
from swarmbus.kit.model.specs import Replicated, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import TaskState, UpdateState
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
from swarmbus.kit.model.workloads.confinement import CONFINEMENT_REQUIREMENTS, is_confined
from swarmbus.kit.model.workloads.spec_equivalence import RELOADED_SECRET_LABEL
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.local_volumes import find_pinned_copy, list_volume_copies
from swarmbus.operations.task_replacements import explain_failed_start

POLL_S: Final = 0.1
PLACEMENT_WAIT_S: Final = 30.0
"""The time that a new server gets to be assigned a node, before its archiver is placed without regard to it."""
STOP_WAIT_S: Final = STOP_GRACE_PERIOD_S + 60.0
FAILOVER_WAIT_S: Final = 3.0 * LEASE_S
"""The time that the members get to elect a primary."""
_CONFLICTS_MAX: Final = 10
_LOG_LINES: Final = 5


# -- reading


async def list_databases(context: Context) -> tuple[Database, ...]:
    """Return the databases that the user can see, sorted by name."""
    services = await context.client.services.list(Filters(labels={DEFINITION.label: ""}))
    return tuple(filter(None, map(read_database, services)))


async def get_database(context: Context, name: str) -> Database:
    """Return a database by its exact name. Raises NotFound, or FailedPrecondition if the service is something else."""
    server = await find_service(context.client, name)
    if server is None:
        raise NotFound(f"database {name!r} not found", hint="run `swarmctl db ls` to list the databases")
    return _parse_server(server)


async def reread_database(context: Context, database: Database) -> Database:
    """Return a database's current definition. Raises Conflict if another command has given it other data."""
    current = await get_database(context, database.name)
    if current.instance != database.instance:
        raise Conflict(f"another command has given database {database.name} other data: check it, and try again")
    return current


async def find_database(context: Context, name: str) -> Database | None:
    """Like ``get_database``, but return None if no service has the name."""
    server = await find_service(context.client, name)
    return None if server is None else _parse_server(server)


async def find_service(client: Client, name: str) -> Service | None:
    """Return the service with exactly this name. A reference could also match the prefix of an ID."""
    return next((each for each in await client.services.list(Filters(names=(name,))) if each.name == name), None)


async def find_archiver(client: Client, database: Database) -> Service | None:
    service = await find_service(client, get_archiver_name(database.name))
    return service if service is not None and is_member(service, database) else None


async def find_volume_node(context: Context, volume: str) -> NodeId | None:
    """Return the node that a volume is pinned to, if any."""
    copy = await find_pinned_copy(context, VolumeKey(engine="", name=volume))
    return None if copy is None else copy.node_id


async def describe_volume_outage(context: Context, volume: str) -> str:
    """Return the reason that no task can use a volume now, or an empty string."""
    copies = [each.volume for each in await list_volume_copies(context, VolumeKey(engine="", name=volume))]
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


def _parse_server(server: Service) -> Database:
    try:
        return definitions.parse_database(server.spec)
    except definitions.InvalidDefinition as reason:
        error = FailedPrecondition(f"service {server.name} {reason}")
        if DEFINITION.is_set(server.spec):
            error.add_note(
                f"if `swarmctl service update` changed it, undo that change: see `swarmctl history {server.name}`"
            )
        raise error from None


# -- creating and changing


def new_instance(name: str, engine: Engine, major_version: int, *, is_preview: bool) -> Instance:
    """Return an instance with volume names that have never been used."""
    return definitions.build_instance(name, engine, major_version, secrets.token_hex(4), is_preview=is_preview)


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
        databases = filter(None, map(definitions.read_database, services))
        confine = confine or any(each.stack == stack and each.is_confined for each in databases)
    if confine and not any(has_capability(each, NodeCapability.CONFINEMENT) for each in nodes):
        raise FailedPrecondition(
            f"cannot create database {name}: it must be confined, and no node can do that",
            hint=f"{CONFINEMENT_REQUIREMENTS}; `supervisor doctor` on a node shows what it lacks",
        )
    return Database(
        name=name,
        engine=engine,
        instance=new_instance(name, engine, major_version or max(versions), is_preview=is_preview),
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
    entries = await list_volume_copies(context, VolumeKey(engine="", name=volume))
    copies = [each.volume for each in entries if not each.volume.missing]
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
) -> bool:
    """Create or update a database's objects, and return whether a service changed. ``wait_until_ready`` waits for them.

    ``origin`` and ``server_node`` apply only if the server doesn't have this instance yet. If it has other data, that
    must be the instance ``replaces``, whose server and archiver are stopped first, and whose volumes remain. A server
    keeps its minor version unless ``refresh_runtime`` is set, and a newer one unless ``allows_downgrade`` is set too. For
    a stopped database, the call returns after the server has exited.

    ``base`` is the definition from which the caller derived this one. Settings that another command has changed since
    then are kept. With ``version``, the server's service must not have changed at all.

    A new generation of the same data also needs ``replaces``, but stops nothing first.
    """
    client = context.client
    server = await find_service(client, database.name)
    current = None if server is None else _parse_server(server)
    # Existing data keeps its extensions. ``check_settings`` checks those that a user adds.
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
    await _check_change(context, database, origin, server, current)
    has_instance = current is not None and definitions.has_same_volumes(current.instance, database.instance)
    if server is not None and has_instance:
        origin = definitions.read_origin(server.spec)
        if refresh_runtime and not allows_downgrade:
            refresh_runtime = not await keeps_newer_runtime(context, database, server)
    # A server with a source mount may also have the previous major version in its image.
    if (
        server is not None
        and has_instance
        and not refresh_runtime
        and (origin or not definitions.find_source_mount(server.spec))
    ):
        image, architectures = server.spec.task.container.image, list_architectures(server.spec)
    else:
        image, architectures = await ensure_database_image(context, database, origin)
    references = await ensure_references(context, database, server, image, architectures)
    periods = await _fetch_last_periods(context, current, database)
    if current is not None and not has_instance:
        for name in (current.name, get_archiver_name(current.name)):
            await stop_service(context, name)
    database, is_changed = await _apply_server(
        context, database, current, references, origin, server_node, version, periods
    )
    if database.is_stopped:
        await wait_until_stopped(context, database.name)  # The archiver must receive the server's last commits.
    if has_archiver(database):
        if isinstance(origin, UpgradeOrigin):
            image, architectures = await ensure_database_image(context, database, None)
            references = replace(references, image=image, architectures=architectures)
        is_changed |= await apply_archiver(context, database, references)
    return is_changed


async def ensure_references(
    context: Context, database: Database, server: Service | None, image: str, architectures: tuple[str, ...]
) -> specs.References:
    return specs.References(
        image=image,
        architectures=architectures,
        secret_ids={
            name: (await _ensure_secret(context, database, name, server)).id
            for name in specs.list_secret_files(database)
        },
        network_id=(await _ensure_network(context, database, server)).id if database.has_network else None,
    )


def _identify_data(instance: Instance) -> tuple[str, ...]:
    return instance.data_volume, instance.generation, instance.former_generation


async def _check_change(
    context: Context, database: Database, origin: Origin | None, server: Service | None, current: Database | None
) -> None:
    """Raise an error if a definition could endanger data, or give a user's data or code more privileges."""
    name, data = database.name, database.instance.data_volume
    if server is not None and definitions.is_being_removed(server):
        raise FailedPrecondition(f"database {name} is partly removed: run `swarmctl db rm {name}` to finish")
    if current is not None and (current.engine, current.stack) != (database.engine, database.stack):
        raise FailedPrecondition(f"cannot change the engine or the stack of database {name}")
    if database.remote_backup != (current and current.remote_backup) and not await context.is_admin():
        raise PermissionDenied("only admins can choose where backups are stored: ask an admin")
    volumes = {*definitions.list_instance_volumes(database.instance), definitions.get_source_volume(origin)}
    for service in await context.client.services.list():
        mounted = volumes.intersection(definitions.list_mounted_volumes(service.spec))
        is_own = service.name in {name, get_archiver_name(name)}
        if is_own and not is_member(service, database):
            raise AlreadyExists(f"cannot create database {name}: service {service.name} exists, and is not part of it")
        if (mounted or is_own) and is_confined(service.spec.task) and not database.is_confined:
            raise FailedPrecondition(
                f"database {name} must be confined, because the confined {service.name} has its data"
            )
        other = None if is_own else read_database(service)
        if other is not None and other.instance.data_volume == data and not (other.is_stopped or database.is_stopped):
            raise FailedPrecondition(
                f"database {other.name} runs on volume {data}: run `swarmctl db stop {other.name}`"
            )


async def _ensure_secret(context: Context, database: Database, name: str, server: Service | None) -> Secret:
    found, is_admin = await _find_secret(context.client, name), not await context.is_operator()
    if found is None:
        annotations = specs.build_annotations(database, name)
        annotations = specs.with_admin_label(annotations) if is_admin else annotations
        password = secrets.token_hex(24).encode()
        return await context.client.secrets.create(SecretSpec(annotations=annotations, data=password))
    is_used = server is not None and any(each.secret_name == name for each in server.spec.task.container.secrets)
    if not definitions.can_adopt(found, database, is_admin=is_admin and not is_used):
        raise _build_adoption_error("secret", found, database)
    return found


async def _find_secret(client: Client, name: str) -> Secret | None:
    return next((x for x in await client.secrets.list(Filters(names=(name,))) if x.superseded_by is None), None)


async def _ensure_network(context: Context, database: Database, server: Service | None) -> Network:
    spec, is_admin = specs.build_network_spec(database), not await context.is_operator()
    found = next(iter(await context.client.networks.list(Filters(names=(spec.annotations.name,)))), None)
    if found is None:
        annotations = specs.with_admin_label(spec.annotations) if is_admin else spec.annotations
        return await context.client.networks.create(replace(spec, annotations=annotations))
    is_used = server is not None and any(each.target == found.id for each in server.spec.task.networks)
    if not (definitions.can_adopt(found, database, is_admin=is_admin and not is_used) and is_overlay(found)):
        raise _build_adoption_error("network", found, database)
    # The leader has checked the alias only against the names on the server's current networks.
    if server is not None and database.declared_as and not is_used:
        raise FailedPrecondition(
            f"service {server.name} has left the network {found.name}",
            hint=f"undo that change: see `swarmctl history {server.name}`",
        )
    return found


def _build_adoption_error(noun: str, found: Secret | Network, database: Database) -> AlreadyExists:
    if not is_member(found, database):
        return AlreadyExists(
            f"{noun} {found.name} exists, and is not part of database {database.name}: choose another name"
        )
    return AlreadyExists(
        f"{noun} {found.name} exists, and an operator may have created or changed it",
        hint=f"run `swarmctl {noun} rm {found.name}`, or choose another name",
    )


async def can_continue(context: Context, database: Database) -> bool:
    """Return whether the user can rely on a database's mark as unfinished. An admin can if an admin created it."""
    if not database.is_confined or await context.is_operator():
        return True
    secret = await _find_secret(context.client, definitions.get_app_secret_name(database.name))
    return secret is not None and definitions.is_from_admin(secret)


async def _apply_server(
    context: Context,
    database: Database,
    replaced: Database | None,
    references: specs.References,
    origin: Origin | None,
    node_id: NodeId | None,
    version: int | None,
    periods: Sequence[Period],
) -> tuple[Database, bool]:
    """Store the server's spec. Returns the stored definition, and whether the spec changed.

    The write conflicts if the leader has removed the origin since it was read.
    """
    for _ in range(_CONFLICTS_MAX):
        server = await find_service(context.client, database.name)
        current = None if server is None else _parse_server(server)
        stored = None if current is None else current.instance
        # While the runtime was uploaded, another command may have created the database, or given it other data.
        if stored not in (database.instance, replaced and replaced.instance):
            break
        if version is not None and (server is None or server.meta.version != version):
            break
        if server is not None and stored is not None and definitions.has_same_volumes(stored, database.instance):
            origin = definitions.read_origin(server.spec)
        merged = database if current is None or replaced is None else merge_settings(replaced, database, current)
        merged = await _with_terms(context, merged, current, periods)
        spec = specs.build_server_spec(merged, references, origin, node_id=None if origin is None else node_id)
        with suppress(Conflict):
            async with reconfigure(context, current, merged):
                return merged, await store_service(context.client, server, spec)
    raise Conflict(f"database {database.name} is being changed by another command: try again")


async def _fetch_last_periods(context: Context, current: Database | None, database: Database) -> tuple[Period, ...]:
    """Return the periods of an archiver, if the new definition stops it or gives it another archive."""
    if current is None or not (
        database.is_stopped or current.instance.archive_volume != database.instance.archive_volume
    ):
        return ()
    with suppress(SwarmError):
        if not current.is_stopped and (archiver := await find_archiver(context.client, current)):
            for each in await context.client.services.status_reports(archiver.id):
                return task_output.parse_summary(each.report.facts.get(ARCHIVE_FACT, ""), archiver.name).periods
    return ()


async def _with_terms(
    context: Context, database: Database, current: Database | None, periods: Sequence[Period]
) -> Database:
    terms = () if current is None else history.read_terms(current, await context.client.services.list())
    volume = history.get_backed_up_volume(database)
    now = await fetch_cluster_time(context) if terms and terms[-1].volume != volume else 0.0
    return history.with_terms(database, history.continue_terms(history.record_periods(terms, periods), volume, now))


async def apply_archiver(context: Context, database: Database, references: specs.References) -> bool:
    avoided = None
    if not database.is_stopped and await find_volume_node(context, database.instance.archive_volume) is None:
        eligible = [
            each.id for each in await context.list_nodes() if can_run_database(each, database, references.architectures)
        ]
        avoided = await wait_for_server_node(context, database) if len(eligible) > 1 else None
    server = await find_service(context.client, database.name)
    is_filling = server is not None and bool(definitions.find_source_mount(server.spec))
    spec = specs.build_archiver_spec(database, references, avoided_node_id=avoided, is_filling=is_filling)
    for _ in range(_CONFLICTS_MAX):
        with suppress(Conflict):
            return await store_service(context.client, await find_archiver(context.client, database), spec)
    raise Conflict(f"database {database.name} is being changed by another command: try again")


async def store_service(client: Client, stored: Service | None, spec: ServiceSpec) -> bool:
    if stored is None:
        await client.services.create(spec)
        return True
    spec = replace_task(spec, force_update=stored.spec.task.force_update)
    has_same_data = definitions.list_mounted_volumes(stored.spec)[:1] == definitions.list_mounted_volumes(spec)[:1]
    if has_same_data and (versions := stored.spec.annotations.labels.get(RELOADED_SECRET_LABEL)):
        labels = {**spec.annotations.labels, RELOADED_SECRET_LABEL: versions}
        spec = replace_labels(spec, labels)
    # Storing the same spec resumes the update of members that a failure has paused.
    is_paused = stored.update_status is not None and stored.update_status.state is UpdateState.PAUSED
    if spec != stored.spec or is_paused:
        # The loopback address follows the database's setting ``public``. Any other protection is a user's.
        removed = {(each.option, each.value) for each in list_removed_protections(stored.spec, spec)}
        await client.services.put(
            stored.id, stored.meta.version, spec, drop_settings=removed == {("address", specs.LOOPBACK)}
        )
    return spec != stored.spec


async def wait_for_server_node(context: Context, database: Database) -> NodeId | None:
    async for _ in Poll(context.clock, PLACEMENT_WAIT_S, POLL_S):
        for task in sorted(await context.client.services.tasks(database.name), key=lambda each: each.slot):
            if task.node_id is not None and task.desired_state <= TaskState.RUNNING:
                return task.node_id
    return None


# -- waiting


async def stop_service(context: Context, name: str) -> None:
    """Scale a service to zero if it exists, and wait until its tasks have exited."""
    service = await find_service(context.client, name)
    if service is not None and service.spec.mode != Replicated(replicas=0):
        await context.client.services.scale(service.id, 0)
    await wait_until_stopped(context, name)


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
        stored = _parse_server(server)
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
                is_new = definitions.read_origin((await context.client.services.get(database.name)).spec) is not None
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


async def wait_for_members(context: Context, database: Database, *, timeout_s: float | None = None) -> None:
    """Wait until every member runs the current spec and is healthy, and the primary has committed a transaction."""
    await wait_for_service(context, database.name, timeout_s=timeout_s)
    await _wait_for_primary(context, database, timeout_s)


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
        error = FailedPrecondition(f"database {database.name} has no running archiver, because {outage}")
        name = get_archiver_name(database.name)
        error.add_note(f"try again when the archiver has returned or has moved: see `swarmctl why {name}`")
        raise error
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
