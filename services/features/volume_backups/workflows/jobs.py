"""Defines the services for volume backups, including their commands and secrets.

These are backup jobs, restore jobs, and backup stores. A backup store is a service that stores backups in a directory
on a node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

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
)
from swarmbus.features.volume_backups.spec.destinations import (
    parse_destination,
)
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.system_tasks import (
    REPLACED_NODE,
    TESTED_VOLUME,
    Backup,
    Restore,
    is_cluster_job,
)
from swarmbus.features.volume_backups.workflows.repositories import (
    BackupRepository,
    get_backup_secret_references,
    prepare_destination_args,
)
from swarmbus.features.volume_backups.workflows.settings import (
    BackupJobSettings,
    apply_options,
    describe_changes,
    format_settings,
    get_job_settings,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.specs import (
    ReplicatedJob,
    RestartPolicy,
    SecretReference,
    ServiceSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.storage.local_volumes import (
    NODE_ENGINE_NAME,
    VolumeKey,
    get_source_engine,
    list_volume_sources,
)
from swarmbus.kit.model.syntax.wildcards import extract_slot_number
from swarmbus.kit.model.task_declarations import declare_system_task, update_declaration
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import with_forced_update
from swarmbus.operations.system_services import (
    ONCE,
    build_service_name,
    choose_unused_service_name,
    with_secrets,
)

RETRY: Final = RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=60.0, max_attempts=2)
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
    command = (*FILL, *args, *source.arguments)
    spec = with_secrets(service_spec(name, command=command, restart=ONCE, constraints=constraints), source.given)
    container = replace(spec.task.container, image=source.image, env=tuple(map("=".join, env.items())))
    copied = VolumeCopy(name=key.name, engine=key.engine, is_new=True)
    spec = replace(spec, mode=ReplicatedJob(), task=replace(spec.task, container=container, copies=copied))
    kind = Restore(volume=key, tested=env.get(TESTED_VOLUME, ""), replaces=env.get(REPLACED_NODE))
    return declare_system_task(spec, kind)
