"""Defines the services for volume backups, including their commands and secrets.

These are backup jobs, restore jobs, and backup stores. A backup store is a service that stores backups in a directory
on a node.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.records import (
    ACCESS,
    BACKUP_SERVER_SECRET,
    FILL,
    JOB_TAG_PREFIX,
    KEEP_CURRENT,
    KEY,
    RECOVERY_KEY,
    REQUEST,
    RETENTION_TAG,
    SAVE,
    SKIP_UNCHANGED,
    STORE,
)
from swarmbus.features.volume_backups.spec.destinations import (
    STORE_VOLUME,
    Destination,
    NodeDestination,
    parse_destination,
)
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.system_tasks import (
    REPLACED_NODE,
    TESTED_VOLUME,
    Backup,
    BackupStore,
    Restore,
    is_cluster_job,
)
from swarmbus.features.volume_backups.workflows.settings import (
    BackupJobSettings,
    apply_options,
    describe_changes,
    format_settings,
    get_job_settings,
)
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound, Problem, reject
from swarmbus.kit.model.objects import Node, Secret, Service, get_allocated_ports
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.specs import (
    Annotations,
    IngressConfig,
    Mount,
    PortConfig,
    ReplicatedJob,
    RestartPolicy,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import MountType, RestartCondition, TaskState
from swarmbus.kit.model.storage.local_volumes import (
    NODE_ENGINE_NAME,
    VolumeKey,
    get_source_engine,
    list_volume_sources,
)
from swarmbus.kit.model.syntax.wildcards import extract_slot_number
from swarmbus.kit.model.task_declarations import declare_system_task, update_declaration
from swarmbus.kit.model.workloads.manager_tasks import constrain_to_managers
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import with_forced_update
from swarmbus.operations.system_services import (
    ONCE,
    build_service_name,
    choose_unused_service_name,
    with_secrets,
)

PORT: Final = "backups"
FIRST_PORT: Final = 4260
"""The default port of a backup store."""
RETRY: Final = RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=60.0, max_attempts=2)
KEY_READER_NAME: Final = "read-backup-key"
READY_TIMEOUT_S: Final = 60.0
SLOT: Final = re.compile(r"{{\s*\.Task\.Slot\s*}}")
SERVICE: Final = re.compile(r"{{\s*\.Service\.Name\s*}}")
_OWN_SNAPSHOTS: Final = f"{RETENTION_TAG}={JOB_TAG_PREFIX}" + "{{.Service.ID}}"


def list_backup_jobs(services: Iterable[Service]) -> Iterator[tuple[Service, Backup]]:
    """Yield the services that are backup jobs."""
    for service in services:
        if isinstance(kind := classify_system_task(service.spec), Backup):
            yield service, kind


def find_backup_job(services: Iterable[Service], key: VolumeKey, *, is_cluster: bool = False) -> Service | None:
    """Return the user's backup job of a volume, or its cluster job, if it has one."""
    found = (service for service, backup in list_backup_jobs(services) if backup.volume == key)
    return next((each for each in found if is_cluster_job(each.spec) is is_cluster), None)


def choose_repository_name(services: Iterable[Service], key: VolumeKey) -> str:
    """Return the name of a volume's restic repository: the volume's name, with a prefix if another volume's job uses
    that.
    """
    names = {
        backup.volume: backup.repository for job, backup in list_backup_jobs(services) if not is_cluster_job(job.spec)
    }
    if key in names:
        return names[key]
    name = key.name
    while name.lower() in map(str.lower, names.values()):
        name = f"{key.engine or NODE_ENGINE_NAME}-{name}"
    return name


class BackupRepository(NamedTuple):
    """The location of a volume's backups."""

    repository: str
    where: tuple[str, ...]
    """The destination arguments: the location and, for a directory on a node, the port of its backup store."""
    given: tuple[SecretReference, ...]
    image: str = ""
    """For the cluster's destination, the runtime with restic, because the nodes may have none."""


def get_job_repository(service: Service) -> BackupRepository:
    """Return the repository that a job writes to."""
    [(_, backup)] = list_backup_jobs((service,))
    container = service.spec.task.container
    image = container.image if is_cluster_job(service.spec) else ""
    return BackupRepository(backup.repository, backup.destination, container.secrets, image)


def find_volume_consumers(services: Iterable[Service], key: VolumeKey) -> list[Service]:
    """Return the services that mount a volume, once for each mount."""
    found = []
    for service in services:
        task = service.spec.task
        if get_source_engine(task, key.name) != key.engine:
            continue
        for source in list_volume_sources(task):
            pattern = SLOT.sub("\0", service.name.join(SERVICE.split(source)))
            if pattern == key.name or extract_slot_number(pattern, "\0", key.name) is not None:
                found.append(service)
    return found


def get_consumer_constraints(services: Iterable[Service], key: VolumeKey) -> tuple[str, ...]:
    """Return the placement constraints of the services that mount a volume."""
    users = (user.spec.task.placement for user in find_volume_consumers(services, key))
    return tuple(dict.fromkeys(*placement.constraints for placement in users))


def build_default_backup_job(services: Sequence[Service], key: VolumeKey) -> ServiceSpec:
    """Return a backup job with default settings and no destination, for ``apply_backup_options`` to complete."""
    repository = choose_repository_name(services, key)
    name = choose_unused_service_name(services, build_service_name("backup", repository))
    keep = BackupJobSettings().keep
    spec = with_secrets(service_spec(name, command=(*SAVE, *keep, repository), restart=RETRY), ())
    copied = VolumeCopy(name=key.name, engine=key.engine)
    spec = replace(spec, mode=ReplicatedJob(), task=replace(spec.task, copies=copied))
    return declare_system_task(spec, Backup(volume=key, repository=repository, keep=keep))


def apply_backup_options(
    spec: ServiceSpec, options: BackupOptions, where: tuple[str, ...] | None, given: Iterable[SecretReference]
) -> ServiceSpec:
    """Return a backup job's spec with only the requested changes applied. Raises InvalidArgument.

    ``where`` has the arguments for the requested destination, if any. ``given`` has the secrets that the request needs.
    """
    settings, backup, task = apply_options(get_job_settings(spec), options), classify_system_task(spec), spec.task
    assert isinstance(backup, Backup), "settings_of checked the kind"
    assert task.copies is not None, "a backup job copies a volume"
    where = where or backup.destination
    still = ("--still",) if settings.stop else ()
    command = (*SAVE, *still, *settings.keep, backup.repository, *where)
    current = {each.target.name: each for each in task.container.secrets}
    # Never replace the job's encryption key, because no other key can open its repository.
    files = current | {each.target.name: each for each in given if each.target.name != KEY or KEY not in current}
    key_file = next((each for each in (ACCESS, RECOVERY_KEY) if each in current), KEY)
    needed = (*settings.secrets, key_file, *((BACKUP_SERVER_SECRET,) if len(where) > 1 else ()))
    container = replace(task.container, command=command, args=(), secrets=tuple(files[name] for name in needed))
    # A new destination may already contain snapshots. Limit the retention policy to the job's own snapshots until a
    # request explicitly sets ``keep``.
    if options.keep is not None:
        container = replace(container, env=tuple(each for each in container.env if each != _OWN_SNAPSHOTS))
    elif _is_new_destination(get_job_settings(spec), settings) and not spares_other_snapshots(spec):
        container = replace(container, env=(*container.env, _OWN_SNAPSHOTS))
    if where != backup.destination:
        container = replace(container, env=_without_keep_current(container.env))
    copied = replace(task.copies, stop=settings.stop, before=settings.before, after=settings.after)
    mode = replace(spec.mode if isinstance(spec.mode, ReplicatedJob) else ReplicatedJob(), schedule=settings.schedule)
    changed = replace(spec, mode=mode, task=replace(task, container=container, copies=copied))
    return update_declaration(spec, changed, replace(backup, destination=where, keep=settings.keep))


def with_keep_current(spec: ServiceSpec, now: float) -> ServiceSpec:
    """Return a job whose next backup closes the other branches of its repository."""
    kind, container = classify_system_task(spec), spec.task.container
    assert kind is not None, "the caller found the job by its kind"
    container = replace(container, env=(*_without_keep_current(container.env), f"{KEEP_CURRENT}={now}"))
    return update_declaration(spec, replace_task(spec, container=container), kind)


def with_forced_upload(spec: ServiceSpec) -> ServiceSpec:
    """Return a job that runs now, and creates a snapshot even if its volume is unchanged."""
    kind, forced = classify_system_task(spec), with_forced_update(spec)
    assert kind is not None, "the caller found the job by its kind"
    request = f"{SKIP_UNCHANGED}={forced.task.force_update + 1}"
    env = tuple(request if each.partition("=")[0] == SKIP_UNCHANGED else each for each in spec.task.container.env)
    task = replace(forced.task, container=replace(forced.task.container, env=env))
    return update_declaration(spec, replace(forced, task=task), kind)


def with_request(spec: ServiceSpec, request: str) -> ServiceSpec:
    """Return a job whose next run has the data of now, because a user waits for it. ``request`` is for ``REQUEST``."""
    kind, env = classify_system_task(spec), spec.task.container.env
    assert kind is not None, "the caller found the job by its kind"
    env = (*(each for each in env if each.partition("=")[0] != REQUEST), f"{REQUEST}={request}")
    return update_declaration(spec, replace_container(spec, env=env), kind)


def _without_keep_current(env: Iterable[str]) -> tuple[str, ...]:
    return tuple(each for each in env if each.partition("=")[0] != KEEP_CURRENT)


def spares_other_snapshots(spec: ServiceSpec) -> bool:
    """Return whether a job's retention policy applies only to the snapshots that the job creates."""
    return _OWN_SNAPSHOTS in spec.task.container.env


def describe_job_changes(old: ServiceSpec, new: ServiceSpec) -> list[str]:
    """Return a line for each job setting that changed, plus one if the scope of the retention policy changed."""
    lines = describe_changes(get_job_settings(old), get_job_settings(new))
    if spares_other_snapshots(old) != spares_other_snapshots(new) and get_job_settings(new).keep:
        lines.append(_describe_retention_scope(new))
    return lines


def _describe_retention_scope(spec: ServiceSpec) -> str:
    if spares_other_snapshots(spec):
        return "snapshots that are already in the repository are not deleted until you set keep"
    return "keep applies to all snapshots of the volume in the repository"


def _is_new_destination(old: BackupJobSettings, new: BackupJobSettings) -> bool:
    return not old.to or parse_destination(old.to) != parse_destination(new.to)


async def create_or_update_backup_job(
    context: Context, key: VolumeKey, options: BackupOptions, request: str = ""
) -> Service:
    """Create or change the job that backs a volume up, report the settings that changed, and return the job."""
    client, output = context.client, context.output
    services = await client.services.list()
    known = find_backup_job(services, key)
    spec = build_default_backup_job(services, key) if known is None else known.spec
    old = get_job_settings(spec)
    # Validate the options first, so that a conflict is rejected before a secret or a backup store is created.
    apply_options(old, options)
    given = await get_backup_secret_references(context, options.destination, options.given, creates_key=True)
    where = (
        None
        if options.to is None or options.destination is None
        else await prepare_destination_args(context, options.to, options.destination, given)
    )
    wanted = apply_backup_options(spec, options, where, given)
    if known is None:
        job = await client.services.create(with_request(wanted, request) if request else wanted)
        output.print_to_stderr(
            f"created backup job {job.name}, which keeps {format_settings(get_job_settings(wanted))['keep']}"
        )
        if get_job_settings(wanted).keep:
            output.print_to_stderr(f"  {_describe_retention_scope(wanted)}")
        return job
    if wanted == spec:
        return known
    job = await client.services.update(known.id, lambda current: apply_backup_options(current, options, where, given))
    new = get_job_settings(job.spec)
    output.print_to_stderr(f"updated backup job {job.name}")
    for line in describe_job_changes(spec, job.spec):
        output.print_to_stderr(f"  {line}")
    if _is_new_destination(old, new):
        output.print_to_stderr(f"earlier backups remain in {old.to}: restore them with --from {old.to}")
    return job


def build_restore_job_spec(
    name: str,
    key: VolumeKey,
    source: BackupRepository,
    args: Iterable[str],
    constraints: Iterable[str],
    env: Mapping[str, str],
) -> ServiceSpec:
    """Return a job, called ``name``, that restores a backup as the volume ``key``."""
    command = (*FILL, *args, source.repository, *source.where)
    spec = with_secrets(service_spec(name, command=command, restart=ONCE, constraints=constraints), source.given)
    container = replace(spec.task.container, env=tuple(f"{variable}={value}" for variable, value in env.items()))
    copied = VolumeCopy(name=key.name, engine=key.engine, is_new=True)
    spec = replace(spec, mode=ReplicatedJob(), task=replace(spec.task, container=container, copies=copied))
    kind = Restore(volume=key, tested=env.get(TESTED_VOLUME, ""), replaces=env.get(REPLACED_NODE))
    return declare_system_task(spec, kind)


def with_image(spec: ServiceSpec, image: str) -> ServiceSpec:
    """Return the spec of a job that takes restic from the runtime ``RESTIC_RUNTIME`` of an image."""
    return replace_container(spec, image=image)


def constrain_reader(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec of a temporary task, which runs on a manager if it can read all of the cluster's repositories."""
    is_cluster = any(each.target.name in {ACCESS, RECOVERY_KEY} for each in spec.task.container.secrets)
    return constrain_to_managers(spec) if is_cluster else spec


async def ensure_generated_secret(context: Context, name: str) -> tuple[Secret, bool]:
    """Get or create a randomly generated cluster secret. Return the secret and whether it was created."""
    try:
        return await context.client.secrets.get(name), False
    except NotFound:
        spec = SecretSpec(annotations=Annotations(name=name), data=secrets.token_urlsafe(32).encode())
        try:
            return await context.client.secrets.create(spec), True
        except AlreadyExists:
            return await context.client.secrets.get(name), False


async def read_encryption_key(context: Context) -> str:
    """Return the backup encryption key.

    No API returns secret data, so a temporary task reads the key. The key never appears in a log or an argument.
    """
    client = context.client
    known = build_secret_reference(await _require_encryption_key(context), KEY)
    name = choose_unused_service_name(await client.services.list(), KEY_READER_NAME)
    created = await client.services.create(with_secrets(service_spec(name, command=("sleep", "60")), [known]))
    try:
        await client.services.wait(created.id, timeout_s=READY_TIMEOUT_S)
        task = next(each for each in await client.services.tasks(created.id) if each.status.state is TaskState.RUNNING)
        code, out, err = await client.exec.run(task.id, ("sh", "-c", f'cat "$SWARMBUS_SECRETS_DIR/{KEY}"'))
    finally:
        await client.services.remove(created.id)
    if code != 0:
        raise FailedPrecondition(f"cannot read the backup key: {err.decode(errors='replace').strip()}")
    return out.decode()


async def get_backup_secret_references(
    context: Context, destination: Destination | None, given: Mapping[str, str], *, creates_key: bool
) -> list[SecretReference]:
    """Return the secret references for a backup. ``given`` has the destination's credentials.

    If the encryption key is created, tell the user how to display it.
    """
    missing, found = [], []
    for variable, name in given.items():
        try:
            found.append(build_secret_reference(await context.client.secrets.get(name), variable))
        except NotFound:
            hint = f"`swarmctl secret create {name} FILE`"
            missing.append(
                Problem(path="--secret", reason="refers to a secret that does not exist", value=name, hint=hint)
            )
    reject(missing)
    key, is_new = (
        await ensure_generated_secret(context, KEY) if creates_key else (await _require_encryption_key(context), False)
    )
    if is_new:
        context.output.print_to_stderr(
            "backups are encrypted: run `swarmctl volume key` and store the key safely, in case the cluster is lost"
        )
    found.append(build_secret_reference(key, KEY))
    if isinstance(destination, NodeDestination):
        found.append(
            build_secret_reference(
                (await ensure_generated_secret(context, BACKUP_SERVER_SECRET))[0], BACKUP_SERVER_SECRET
            )
        )
    return found


async def _require_encryption_key(context: Context) -> Secret:
    try:
        return await context.client.secrets.get(KEY)
    except NotFound as error:
        error.add_note(
            "get the key with `swarmctl volume key` on the cluster that created the backups, then run `swarmctl "
            f"secret create {KEY} FILE`"
        )
        raise


async def prepare_destination_args(
    context: Context, text: str, destination: Destination, given: Sequence[SecretReference]
) -> tuple[str, ...]:
    """Return the arguments for a destination. For a directory on a node, create its backup store if needed."""
    if not isinstance(destination, NodeDestination):
        return (text,)
    return text, str(get_backup_store_port(await ensure_backup_store(context, destination, given[-1])))


async def ensure_backup_store(context: Context, destination: NodeDestination, store_secret: SecretReference) -> Service:
    """Return the backup store for a directory on a node, and create the store if it doesn't exist."""
    client = context.client
    node = await client.nodes.get(destination.node)
    services = await client.services.list()
    found = find_backup_store(services, node, destination)
    if found is not None:
        return found
    port = PortConfig(name=PORT, target_port=FIRST_PORT, ingress=IngressConfig(addresses=(LOOPBACK,)))
    name = choose_backup_store_name(services, node, destination)
    context.output.print_to_stderr(
        f"creating service {name}, which stores backups in {destination.path} on {node.name}"
    )
    has_volume = destination.path == STORE_VOLUME
    directory = "{{.Task.Volume}}/repositories" if has_volume else destination.path
    spec = service_spec(
        name,
        command=(*STORE, f'{{{{.Task.Port "{PORT}"}}}}', directory),
        ports=(port,),
        constraints=(f"node.id=={node.id}",),
    )
    if has_volume:
        mount = Mount(type=MountType.VOLUME, source=f"backups-{node.id}", target="/backup-store")
        spec = replace_container(spec, mounts=(mount,))
    kind = BackupStore(node_id=node.id, path=destination.path)
    created = await client.services.create(declare_system_task(with_secrets(spec, [store_secret]), kind))
    await client.services.wait(created.id, timeout_s=READY_TIMEOUT_S, stable_s=0.5)
    return await client.services.get(created.id)


def find_backup_store(services: Iterable[Service], node: Node, destination: NodeDestination) -> Service | None:
    """Return the backup store for a directory on a node, or None if there isn't one."""
    wanted = BackupStore(node_id=node.id, path=destination.path)
    return next((each for each in services if classify_system_task(each.spec) == wanted), None)


def choose_backup_store_name(services: Iterable[Service], node: Node, destination: NodeDestination) -> str:
    return choose_unused_service_name(services, build_service_name("backups", f"{node.name}{destination.path}"))


def get_backup_store_port(service: Service) -> int:
    """Return the port at which every node can reach a backup store."""
    ports = get_allocated_ports(service)
    found = next((port.published_port for port in ports if port.name == PORT), 0)
    if not found:
        raise FailedPrecondition(f"service {service.name} publishes no port {PORT!r}")
    return found
