"""Builds the specs of a database's objects from its definition.

Invariants:

- An update stops the old task first, and is never rolled back, because an earlier spec may have earlier data.
- At most one server runs on a volume.
- An update of members pauses at the first that fails, so that the others keep serving.
- Only the origin in its input permits a server to fill an empty volume. ``derivation.py`` adds the origin and the
  configuration, which can change without restarting the server.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases import task_contract as contract
from swarmbus.features.databases.core.declarations import URL_PREFIXES
from swarmbus.features.databases.core.definitions import (
    ARCHIVER_SUFFIX,
    SOURCE_TARGET,
    get_app_secret_name,
    get_archiver_name,
    get_archiver_secret_name,
    get_data_source,
    get_member_secret_name,
    get_network_name,
    get_source_volume,
    has_archiver,
    has_own_archive,
)
from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS, is_extension_name
from swarmbus.features.databases.core.logins import find_role_problems, format_login_template
from swarmbus.features.databases.core.server_tuning import CONNECTIONS_MAX, choose_connection_limit
from swarmbus.features.databases.core.settings import (
    START_SETTINGS,
    find_locale_problems,
    find_memory_problems,
    find_setting_problems,
    select_valid_settings,
)
from swarmbus.features.databases.core.variable_templates import LOGIN_MARK, PASSWORD_MARK, expand_template
from swarmbus.features.databases.records import (
    ADMIN_LABEL,
    APP_DATABASE,
    APP_ROLE,
    MEMBER_LABEL,
    MEMBERS,
    Configuration,
    Database,
    Engine,
    Origin,
)
from swarmbus.features.databases.task_contract import ArchiverSettings, MemberAddress, Program, ServerSettings
from swarmbus.kit.errors import Problem
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.retained_objects import RETAINED_LABEL, format_retained_label
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import DependencyCondition, FailureAction, MountType
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, get_volume_base_name
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.kit.model.validation.validate import FILE_NAME_LENGTH_MAX
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.constraints import KEYS, is_known_key, parse_constraint
from swarmbus.kit.model.workloads.isolation import ADVISORY_READ_ONLY_LABEL, PROCESS_ISOLATION
from swarmbus.kit.model.workloads.leases import LEASE_HOLDER, LEASE_LABEL, LEASE_SCOPE_LABEL, ROUTE_TO_LABEL
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, expiry_label_value, group_label_value
from swarmbus.kit.model.workloads.task_input import SETTINGS
from swarmbus.kit.model.workloads.task_reports import with_status_command

LOOPBACK: Final = "127.0.0.1"
ENGINE_PORTS: Final = {Engine.POSTGRES: 5432, Engine.VALKEY: 6379}
NAME_LENGTH_MAX: Final = FILE_NAME_LENGTH_MAX - len(get_archiver_secret_name(""))
MEMORY_BYTES_MIN: Final = {Engine.POSTGRES: 128 << 20, Engine.VALKEY: 64 << 20}
HISTORY_DAYS_MAX: Final = 365
LOST_ARCHIVE_CONSTRAINT: Final = "node.id==removed-with-archive"
"""Matches no node. It is stored in an archiver from the removal of its node until its move."""

_NAME: Final = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_RESTART: Final = specs.RestartPolicy(delay_s=2.0, backoff_factor=2.0, delay_max_s=30.0)
_UPDATE: Final = specs.UpdateConfig(failure_action=FailureAction.CONTINUE, monitor_s=1.0)
_MEMBER_UPDATE: Final = specs.UpdateConfig(parallelism=1, failure_action=FailureAction.PAUSE, monitor_s=1.0)


class References(Value):
    """The stored objects that a database's services refer to."""

    image: str
    architectures: tuple[str, ...] = ()
    """The architectures that the image has packages for. Without any, the services can run on every node."""
    secret_ids: Mapping[str, SecretId]
    """By the name of the secret."""
    network_id: NetworkId | None = None


class Attachment(Value):
    """The settings with which a service connects to a database."""

    variables: dict[str, str]
    """Templates that read the password from ``secret``."""
    secret: str
    """The name of the secret with the password. The service must have it under the same file name."""
    network: str = ""
    """The name of the network to join, or empty if the service connects to 127.0.0.1."""


def find_database_problems(database: Database, old: Database | None) -> Iterator[Problem]:
    """Yield the errors in a definition. It can keep the extensions of ``old``, even if this release lacks them."""
    yield from find_name_problems(database.name, database.stack)
    if 0 != database.memory_bytes < (least := MEMORY_BYTES_MIN[database.engine]):
        yield Problem(
            path="memory", reason=f"must be at least {least >> 20}MiB", value=f"{database.memory_bytes} bytes"
        )
    if not 1 <= database.history_days <= HISTORY_DAYS_MAX:
        yield Problem(path="history", reason=f"must be 1 to {HISTORY_DAYS_MAX} days", value=str(database.history_days))
    if database.extensions and database.engine is not Engine.POSTGRES:
        yield Problem(path="extensions", reason="apply only to PostgreSQL")
    if database.is_highly_available and database.engine is not Engine.POSTGRES:
        yield Problem(path="ha", reason="applies only to PostgreSQL", hint="remove it")
    elif database.is_highly_available and database.is_temporary:
        yield Problem(path="ha", reason="does not apply to a database that expires", hint="remove it")
    existing = set() if old is None else set(filter(is_extension_name, old.extensions))
    for extension in sorted({*database.extensions} - ALLOWED_EXTENSIONS - existing):
        hint = f"choose from {', '.join(sorted(ALLOWED_EXTENSIONS))}"
        yield Problem(path="extensions", reason="is not an available extension", value=extension[:80], hint=hint)
    for constraint in database.constraints:
        try:
            if not constraint.isprintable():
                yield Problem(path="constraints", reason="must not contain control characters", value=repr(constraint))
            elif not is_known_key(parse_constraint(constraint).key):
                hint = f"use node.labels.NAME, or one of {', '.join(KEYS)}"
                yield Problem(path="constraints", reason="has an unknown key", value=constraint, hint=hint)
        except ValueError as error:
            yield Problem(path="constraints", reason=str(error), value=constraint)
    yield from find_role_problems(database.engine, database.roles)
    yield from find_setting_problems(database.engine, database.settings)
    memory_bytes = database.memory_bytes
    yield from find_memory_problems(
        database, choose_connection_limit(memory_bytes) if memory_bytes else CONNECTIONS_MAX
    )
    yield from find_locale_problems(database)
    if old is not None and old.locale != database.locale:
        hint = "to sort its text differently, use `swarmctl db export`, and `swarmctl db import --locale`"
        yield Problem(path="locale", reason="cannot change after a database is created", hint=hint)
    if not has_own_archive(database.instance):
        yield Problem(path="instance", reason="must have the volumes that were generated for it")


def find_name_problems(name: str, stack: str) -> Iterator[Problem]:
    if not _NAME.fullmatch(name) or len(name) > NAME_LENGTH_MAX:
        reason = f"must be 1 to {NAME_LENGTH_MAX} letters, digits, hyphens, or underscores, with a letter or digit at each end"
        yield Problem(path="name", reason=reason, value=name[:80])
    elif name.lower().endswith(ARCHIVER_SUFFIX):
        yield Problem(path="name", reason=f"must not end with {ARCHIVER_SUFFIX}", value=name)
    elif stack and not is_stack_name(stack):
        yield Problem(path="stack", reason="is not a valid stack name", value=stack[:80])
    elif stack and not name.startswith(f"{stack}_"):
        yield Problem(path="name", reason="must start with its stack's name", value=name, hint=f"use {stack}_{name}")


def build_annotations(database: Database, name: str) -> specs.Annotations:
    """Return the name and labels of one of a database's objects."""
    # Without the second label, pruning or rolling back a preview would remove its database.
    labels = {MEMBER_LABEL: database.name, RETAINED_LABEL: format_retained_label("db", database.name)}
    if database.stack:
        labels[STACK_LABEL] = database.stack
    if database.is_preview:
        labels[EXPIRY_LABEL] = expiry_label_value(database.stack)
    if database.expires_at is not None:
        labels[EXPIRY_LABEL] = group_label_value(database.name)
    return specs.Annotations(name=name, labels=labels)


def with_admin_label(annotations: specs.Annotations) -> specs.Annotations:
    return replace(annotations, labels={**annotations.labels, ADMIN_LABEL: "true"})


def build_network_spec(database: Database) -> specs.NetworkSpec:
    annotations = build_annotations(database, get_network_name(database.name))
    return specs.NetworkSpec(annotations=annotations, driver=specs.DriverConfig(name=OVERLAY))


def list_secret_files(database: Database) -> dict[str, str]:
    """Return the names of a database's secrets, each with its file name in the server's task."""
    files = {get_app_secret_name(database.name): contract.APP_PASSWORD_FILE}
    if has_archiver(database):
        files[get_archiver_secret_name(database.name)] = contract.ARCHIVER_PASSWORD_FILE
    if database.instance.generation:
        files[get_member_secret_name(database.name)] = contract.MEMBER_PASSWORD_FILE
    return files


def build_configuration(database: Database) -> Configuration:
    return Configuration(
        roles=database.roles,
        settings={name: text for name, text in database.settings.items() if name not in START_SETTINGS},
        locale=database.locale,
        next_password_hash=database.next_password_hash,
    )


def build_server_spec(database: Database, references: References, origin: Origin | None = None) -> specs.ServiceSpec:
    chosen = select_valid_settings(database.engine, database.settings)
    settings = ServerSettings(
        name=database.name,
        engine=database.engine,
        major_version=database.instance.major_version,
        has_network=database.has_network,
        has_archiver=has_archiver(database),
        memory_bytes=database.memory_bytes,
        extensions=database.extensions,
        generation=database.instance.generation,
        former_generation=database.instance.former_generation,
        members=_list_member_addresses(database),
        start_settings={name: text for name, text in chosen.items() if name in START_SETTINGS},
    )
    mounts = {contract.DATA_VARIABLE: _build_mount(get_data_source(database.instance), "/data")}
    if source := get_source_volume(origin):
        mounts[contract.SOURCE_VARIABLE] = replace(_build_mount(source, SOURCE_TARGET), read_only=True)
    task = _build_task(database, references, Program.SERVE, settings, mounts)
    container = replace(
        task.container,
        stop_grace_period_s=contract.STOP_GRACE_PERIOD_S,
        health_check=contract.HEALTH_CHECKS[database.engine],
    )
    memory = specs.Resources(memory_bytes=database.memory_bytes)
    ingress = specs.IngressConfig(idle_timeout_s=0.0, addresses=() if database.is_public else (LOOPBACK,))
    port = specs.PortConfig(target_port=ENGINE_PORTS[database.engine], published_port=database.port, ingress=ingress)
    aliases: tuple[str, ...] = (database.declared_as,) if database.declared_as else ()
    if (host := _get_host(database)) != database.name:
        aliases += (host,)  # Version 0.5.0 reads this alias, and removing it would restart the server.
    task = replace(
        task,
        container=container,
        resources=specs.ResourceRequirements(limits=memory, reservations=memory),
        placement=replace(task.placement, constraints=database.constraints),
        networks=tuple(replace(each, aliases=aliases) for each in task.networks),
    )
    spec = _build_service(database, build_annotations(database, database.name), task)
    spec = replace(spec, endpoint=specs.EndpointSpec(ports=(port,)))
    return _with_members(spec, database) if database.instance.generation else spec


def _list_member_addresses(database: Database) -> tuple[MemberAddress, ...]:
    if not database.instance.generation:
        return ()
    if database.has_network:
        port, hosts = ENGINE_PORTS[database.engine], (f"{database.name}.{slot}" for slot in range(1, MEMBERS + 1))
        return tuple(MemberAddress(host=each, port=port, api_port=contract.MEMBER_API_PORT) for each in hosts)
    pairs = zip(database.member_ports[::2], database.member_ports[1::2], strict=True)
    return tuple(MemberAddress(host=LOOPBACK, port=port, api_port=api_port) for port, api_port in pairs)


def _with_members(spec: specs.ServiceSpec, database: Database) -> specs.ServiceSpec:
    """Turn the spec of a single server into that of the members of a highly available database."""
    lease = {LEASE_LABEL: f"{contract.LEASE_S}s", LEASE_SCOPE_LABEL: database.instance.generation}
    container = replace(
        spec.task.container,
        env=(*spec.task.container.env, f"{contract.SLOT_VARIABLE}={{{{.Task.Slot}}}}"),
        labels={**spec.task.container.labels, **lease},
        health_check=contract.MEMBER_HEALTH_CHECK,
    )
    targets = (ENGINE_PORTS[database.engine], contract.MEMBER_API_PORT)
    ports = tuple(
        specs.PortConfig(
            target_port=targets[index % 2],
            published_port=number,
            ingress=specs.IngressConfig(idle_timeout_s=0.0, addresses=(LOOPBACK,), slot=index // 2 + 1),
        )
        for index, number in enumerate(database.member_ports)
    )
    return replace(
        spec,
        annotations=replace(spec.annotations, labels={**spec.annotations.labels, ROUTE_TO_LABEL: LEASE_HOLDER}),
        task=replace(spec.task, container=container),
        mode=specs.Replicated(replicas=0 if database.is_stopped else MEMBERS),
        update=_MEMBER_UPDATE,
        rollback=_MEMBER_UPDATE,
        endpoint=specs.EndpointSpec(ports=(*spec.endpoint.ports, *ports)),
    )


def build_inspection_spec(database: Database, server: specs.ServiceSpec) -> specs.ServiceSpec:
    """Return the spec of a temporary task that has the runtime and the first volume of a database."""
    container = replace(
        server.task.container,
        env=(*server.task.container.env, f"PORT={ENGINE_PORTS[database.engine]}"),
        labels={ADVISORY_READ_ONLY_LABEL: "true"},
        mounts=(replace(_build_mount(database.instance.data_volume, "/data"), read_only=True),),
        health_check=None,
        stop_grace_period_s=1.0,
    )
    networks = tuple(replace(each, aliases=()) for each in server.task.networks)
    task = replace(server.task, container=container, networks=networks, resources=specs.ResourceRequirements())
    labels = {STACK_LABEL: database.stack} if database.stack else {}
    return specs.ServiceSpec(
        annotations=specs.Annotations(name=f"{database.name}-inspection", labels=labels), task=task
    )


def build_archive_inspection_spec(
    database: Database, archiver: specs.ServiceSpec, volume: str, image: str
) -> specs.ServiceSpec:
    """Return the spec of a temporary task that has the runtime and one of the archives of a database."""
    spec = build_inspection_spec(database, archiver)
    name = get_volume_base_name(volume, {STACK_LABEL: database.stack})
    container = replace(
        spec.task.container,
        image=image,
        env=(f'{contract.ARCHIVE_VARIABLE}={{{{.Task.Volume "{name}"}}}}',),
        mounts=(replace(_build_mount(volume, "/archive"), read_only=True),),
        secrets=(),
    )
    return replace_task(spec, container=container, placement=specs.Placement())


def build_archiver_spec(database: Database, references: References, *, is_filling: bool = False) -> specs.ServiceSpec:
    host, port = get_address(database, is_on_network=True)
    settings = ArchiverSettings(
        name=database.name,
        major_version=database.instance.major_version,
        host=host,
        port=port,
        extensions=database.extensions,
        history_days=database.history_days,
    )
    mounts = {contract.ARCHIVE_VARIABLE: _build_mount(database.instance.archive_volume, "/archive")}
    task = _build_task(database, references, Program.ARCHIVE, settings, mounts)
    own = tuple(each for each in task.container.secrets if each.target.name == contract.ARCHIVER_PASSWORD_FILE)
    task = replace(task, container=replace(task.container, secrets=own, stop_grace_period_s=30.0))
    spec = _build_service(database, build_annotations(database, get_archiver_name(database.name)), task)
    # Filling a volume can take hours, in which the archiver would report an outage. Any other server may be unable to
    # start until the archiver has freed disk space.
    if is_filling and not database.instance.generation:
        dependency = specs.Dependency(service=database.name, condition=DependencyCondition.HEALTHY)
        spec = replace(spec, depends_on=(dependency,))
    return spec


def _build_service(database: Database, annotations: specs.Annotations, task: specs.TaskSpec) -> specs.ServiceSpec:
    mode = specs.Replicated(replicas=0 if database.is_stopped else 1)
    spec = specs.ServiceSpec(annotations=annotations, task=task, mode=mode, update=_UPDATE, rollback=_UPDATE)
    return with_status_command(spec, f"cat {contract.STATUS_FILE}")


def _build_task(
    database: Database, references: References, program: Program, settings: Value, mounts: Mapping[str, specs.Mount]
) -> specs.TaskSpec:
    """Return the settings that both services have. ``mounts`` is keyed by the variable that gets the volume's path."""
    labels = {STACK_LABEL: database.stack}
    container = specs.ContainerSpec(
        image=references.image,
        command=(*contract.PROGRAM, program.value),
        env=tuple(_format_path_variable(name, each.source, labels) for name, each in mounts.items()),
        mounts=tuple(mounts.values()),
        secrets=tuple(
            specs.SecretReference(
                secret_id=references.secret_ids[name], secret_name=name, target=specs.FileTarget(name=file)
            )
            for name, file in list_secret_files(database).items()
        ),
        isolation=CONFINED if database.is_confined else PROCESS_ISOLATION,
        # A restore must also work on a node without a sandbox. The programs never write to an origin's volume.
        labels={ADVISORY_READ_ONLY_LABEL: "true"} if program is Program.SERVE else {},
    )
    networks = () if references.network_id is None else (specs.NetworkAttachmentConfig(target=references.network_id),)
    platforms = tuple(specs.Platform(os="linux", architecture=each) for each in references.architectures)
    placement = specs.Placement(max_replicas=1, platforms=platforms)
    return specs.TaskSpec(
        driver="process",
        driver_options={SETTINGS: encode_option(settings)},
        container=container,
        restart=_RESTART,
        placement=placement,
        networks=networks,
    )


def _format_path_variable(name: str, volume: str, labels: Mapping[str, str]) -> str:
    return f'{name}={{{{.Task.Volume "{get_volume_base_name(volume, labels)}"}}}}'


def _build_mount(volume: str, target: str) -> specs.Mount:
    return specs.Mount(type=MountType.VOLUME, source=volume, target=target, labels={PIN_LABEL: "yes"})


def encode_option(value: Value) -> str:
    return msgspec.json.encode(value, order="deterministic").decode()


def _get_host(database: Database) -> str:
    return database.name if database.lacks_host_name else to_host_name(database.name)


def get_address(database: Database, *, is_on_network: bool) -> tuple[str, int]:
    """Return the host and port for a client that can join the database's network, or that uses its node's network."""
    if is_on_network and database.has_network:
        return _get_host(database), ENGINE_PORTS[database.engine]
    return LOOPBACK, database.port


def format_url(database: Database, password: str, *, is_on_network: bool = False, user: str) -> str:
    """Return a database's URL. ``password`` is inserted unchanged, so it can be a template."""
    host, port = get_address(database, is_on_network=is_on_network)
    if database.engine is Engine.VALKEY:
        return f"redis://default:{password}@{host}:{port}"
    return f"postgresql://{user}:{password}@{host}:{port}/{APP_DATABASE}"


def build_attachment(
    database: Database, prefix: str, is_on_network: bool, templates: Mapping[str, str] | None = None
) -> Attachment:
    """Return the settings of a client, whose URL is in ``PREFIX_URL``. An empty prefix means the engine's usual one.

    Only the database with the usual prefix sets the ``PG…`` variables, because libpq reads them for every connection.
    ``templates`` must have passed ``check_templates``. They take precedence over the usual variables.
    """
    secret, prefix = get_app_secret_name(database.name), prefix or URL_PREFIXES[database.engine]
    password = f'{{{{secret "{secret}"}}}}'
    host, port = get_address(database, is_on_network=is_on_network)
    user, name = ("default", "0") if database.engine is Engine.VALKEY else (LOGIN_MARK, APP_DATABASE)
    login = format_login_template(secret) if database.alternates_logins else APP_ROLE
    url = format_url(database, PASSWORD_MARK, is_on_network=is_on_network, user=user)
    fields = {"url": url, "host": host, "port": str(port), "name": name, "user": user, "password": PASSWORD_MARK}
    usual = {f"{prefix}_URL": "{url}"}
    if database.engine is Engine.POSTGRES and prefix == URL_PREFIXES[Engine.POSTGRES]:
        usual |= {"PGHOST": "{host}", "PGPORT": "{port}", "PGUSER": "{user}", "PGPASSWORD": "{password}"}
        usual["PGDATABASE"] = "{name}"
    variables = {
        key: expand_template(text, fields, password, login) for key, text in {**usual, **(templates or {})}.items()
    }
    network = get_network_name(database.name) if is_on_network and database.has_network else ""
    return Attachment(variables=variables, secret=secret, network=network)
