"""Derives the cluster jobs, which copy every pinned volume to the one destination of the cluster. Does no I/O.

A cluster job is an ordinary backup job that uploads through the state store. It exists in addition to the user's job, if the
volume has one. A feature that knows its volumes better claims them through ``ClusterBackupsPart``.

Invariants:

- A job exists only while its volume is pinned, so it never uploads an outdated copy.
- The name of a volume's repository depends only on the volume, so that another cluster finds it.
- The jobs stop no task, unless an admin has set that on the job itself.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import ClassVar, Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.dispatcher.core.orchestrator.stack_expiry import is_older_than_stack
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.job_overrides import JobOverrides
from swarmbus.features.volume_backups.core.stores import iter_backup_jobs
from swarmbus.features.volume_backups.records import (
    CLUSTER_RETENTION,
    COPY_SQLITE,
    KEEP_CURRENT,
    LOST_SNAPSHOT,
    OVERRIDES_LABEL,
    REQUEST,
    SAVE,
    SKIP_UNCHANGED,
)
from swarmbus.features.volume_backups.spec.options import NIGHTLY, build_backup_schedule
from swarmbus.features.volume_backups.system_tasks import Backup, is_cluster_job, is_same_repository
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.objects import Config, LocalVolume, Object, Resource, Service
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.storage.local_volumes import (
    BACKGROUND_COPY_LABEL,
    NODE_ENGINE_NAME,
    VolumeKey,
    can_mount_volume,
    get_volume_key,
)
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.model.workloads.system_tasks import (
    classify_system_task,
    find_system_volume,
    is_system_volume,
    list_node_bound_volumes,
)
from swarmbus.kit.state.view import StoreView

VOLUME_KIND: Final = "volume"
EVERY_MINUTE: Final = "* * * * *"
EVERY_FIVE_MINUTES: Final = "*/5 * * * *"
HOURLY: Final = "0 * * * *"
HOOKS, SCHEDULE, KEEP = "hooks", "schedule", "keep"
"""The entries of ``OVERRIDES_LABEL``. ``HOOKS`` includes ``stop``."""
_RETRY: Final = RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=15.0, max_attempts=1)
_REQUESTS: Final = frozenset({KEEP_CURRENT, LOST_SNAPSHOT, REQUEST, SKIP_UNCHANGED})
"""The variables through which a command passes a request to a job's next run."""
_VOLUME_NAME_MAX: Final = 38


class ItemCoverage(Value, frozen=True, kw_only=True):
    """The status of the cluster's copy of one volume or database."""

    kind: str
    name: str
    as_of: float = 0.0
    """The time up to which the copy has the data, or 0 if there is no copy."""
    uploaded_at: float = 0.0
    """The time of the last upload's data. A later ``as_of`` means that the data hasn't changed since."""
    repository: str = ""
    problem: str = ""
    """A clause that names the item. It is empty while the first copy is on schedule."""
    remedy: Remedy = NO_REMEDY
    is_warning: bool = False
    """Whether the copy is current despite the problem."""
    is_unreachable: bool = False
    """Whether the destination is the cause, so that all items share the problem."""
    is_deferred: bool = False
    """Whether the problem is that the first copy waits for its schedule."""


class ClusterBackupsPart(FeaturePart, frozen=True, kw_only=True):
    """The part of a feature that backs up its own volumes to the cluster's destination. It performs no I/O."""

    MODULE: ClassVar[str] = "cluster_backups"

    list_claimed_volumes: Callable[[Sequence[Object], Iterable[VolumeKey]], Iterable[VolumeKey]]
    """Given all services and pinned volumes, returns the volumes that aren't backed up or recovered as plain ones."""
    list_jobs: Callable[[StoreView, ClusterDestination], Iterable[ServiceSpec]]
    """Returns results of ``build_cluster_job``, at most one for a volume. They must not depend on the time."""
    list_coverage: Callable[[StoreView, float], Iterable[ItemCoverage]]
    """Returns the coverage of the feature's items at a time, including those that have no job yet."""


def build_cluster_job(
    destination: ClusterDestination,
    copy: VolumeCopy,
    repository: str,
    *,
    cron: str,
    env: Mapping[str, str] = {},
) -> ServiceSpec:
    """Return a cluster job. ``list_wanted_jobs`` gives it a unique name, and applies an admin's settings."""
    key = get_volume_key(copy)
    container = ContainerSpec(
        image=destination.image,
        command=(*SAVE, *CLUSTER_RETENTION, repository, destination.to),
        # A new job doesn't rely on the uploads of an earlier one, because the destination may have been emptied.
        env=tuple(map("=".join, {SKIP_UNCHANGED: "{{.Service.ID}}", **env}.items())),
        labels={BACKGROUND_COPY_LABEL: "yes"},
        isolation="none",
        secrets=destination.task_secrets,
    )
    spec = ServiceSpec(
        annotations=Annotations(name=next(_iter_job_names(key))),
        mode=ReplicatedJob(schedule=build_backup_schedule(cron, "UTC")),
        task=TaskSpec(driver="process", container=container, restart=_RETRY, copies=copy),
    )
    kind = Backup(volume=key, repository=repository, destination=(destination.to,), keep=CLUSTER_RETENTION)
    return declare_system_task(spec, kind)


def list_wanted_jobs(
    view: StoreView, destination: ClusterDestination, recovered: Mapping[str, JobOverrides] = {}
) -> list[ServiceSpec]:
    """Return the specs of all cluster jobs. That of an existing job has its name, and equals its spec if it is current.

    The result depends on services, local volumes, and expiry records, but not on tasks. ``recovered`` has the initial
    settings of new jobs, by repository.
    """
    known = index_cluster_jobs(view)
    own = {backup.volume: job for job, backup in iter_backup_jobs(view) if not is_cluster_job(job.spec)}
    plain = list_plain_volumes(
        view.services.values(), view.local_volumes.values(), view.configs.values(), view.resources.values()
    )
    specs = [_build_volume_job(destination, key, own.get(key)) for key in plain]
    specs += (*part.list_jobs(view, destination) for part in load_parts(ClusterBackupsPart))
    wanted: dict[VolumeKey, ServiceSpec] = {}
    taken = {each.name.lower() for each in view.services.values()}
    for spec in specs:
        key = _get_backup(spec).volume
        pinned = view.find_pinned_volume(key)
        if pinned is not None and key in known:
            wanted[key] = apply_overrides(spec, known[key].spec)
        elif pinned is not None and pinned.held.made_at and not pinned.missing:
            name = next(each for each in _iter_job_names(key) if each.lower() not in taken)
            taken.add(name.lower())
            wanted[key] = replace(spec, annotations=replace(spec.annotations, name=name))
            if overrides := recovered.get(_get_backup(spec).repository):
                wanted[key] = _restore_overrides(wanted[key], overrides)
    return list(wanted.values())


def index_cluster_jobs(view: StoreView) -> dict[VolumeKey, Service]:
    return {backup.volume: job for job, backup in iter_backup_jobs(view) if is_cluster_job(job.spec)}


def list_plain_volumes(
    services: Iterable[Service],
    volumes: Iterable[LocalVolume],
    configs: Iterable[Config],
    resources: Iterable[Resource] = (),
) -> dict[VolumeKey, LocalVolume]:
    """Return the pinned volumes with users' data that no feature claims and that don't expire, in order."""
    services = list(services)
    system = {find_system_volume(each.spec) for each in services}
    pinned = {get_volume_key(each.held): each for each in volumes if each.kept and not is_system_volume(each, system)}
    excluded = {*list_node_bound_volumes(each.spec) for each in services}
    objects: list[Object] = [*services, *resources]
    excluded.update(*part.list_claimed_volumes(objects, pinned) for part in load_parts(ClusterBackupsPart))
    excluded.update(iter_expiring_volumes(services, pinned, configs))
    return {key: pinned[key] for key in sorted(pinned.keys() - excluded)}


def iter_expiring_volumes(
    services: Sequence[Service], volumes: Mapping[VolumeKey, LocalVolume], configs: Iterable[Config]
) -> Iterator[VolumeKey]:
    """Yield the volumes that an expiry deletes. A record, which an operator can write, can also list lasting ones."""
    for record in configs:
        if (expiry := parse_expiry_record(record)) is None:
            continue
        for key in filter(expiry.includes_volume, volumes):
            users = (x for x in services if not x.spec.task.copies and can_mount_volume(x.spec.task, key))
            is_shared = not all(expiry.includes(x.spec.annotations.labels) or belongs_to_command(x) for x in users)
            if not (is_shared or is_older_than_stack(volumes[key], record)):
                yield key


def name_cluster_repository(key: VolumeKey) -> str:
    """Return the repository of a plain volume. Its suffix separates it from those of other kinds of data."""
    return f"{key.name}.{key.engine or NODE_ENGINE_NAME}"


def list_overrides(job: ServiceSpec) -> set[str]:
    """Return the settings of a cluster job that an admin has chosen."""
    return set(job.annotations.labels.get(OVERRIDES_LABEL, "").split())


def apply_overrides(wanted: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return a job with the name, the labels, and the admin's settings of its current spec."""
    overrides, backup, mode = list_overrides(current), _get_backup(wanted), wanted.mode
    copy = (current if HOOKS in overrides else wanted).task.copies
    assert copy is not None, "a backup job copies a volume"
    if SCHEDULE in overrides:
        mode = current.mode
    elif HOOKS in overrides and copy != wanted.task.copies:
        mode = ReplicatedJob(schedule=build_backup_schedule(choose_default_cron(copy), "UTC"))
    if KEEP in overrides:
        backup = replace(backup, keep=_get_backup(current).keep)
    command = (*SAVE, *(("--still",) if copy.stop else ()), *backup.keep, backup.repository, *backup.destination)
    env = {each.partition("=")[0]: each for each in wanted.task.container.env}
    if is_same_repository(wanted.task, current.task):
        env |= {name: each for each in current.task.container.env if (name := each.partition("=")[0]) in _REQUESTS}
    container = replace(wanted.task.container, command=command, env=tuple(env.values()))
    task = replace(wanted.task, container=container, copies=copy, force_update=current.task.force_update)
    annotations = replace(current.annotations, labels={**current.annotations.labels, **wanted.annotations.labels})
    return declare_system_task(replace(wanted, annotations=annotations, mode=mode, task=task), backup)


def collect_overrides(
    saved: Sequence[Object], pending: Mapping[str, JobOverrides], restored: Iterable[Service]
) -> dict[str, JobOverrides]:
    """Return the settings of a lost cluster's jobs, by repository. That cluster hadn't applied ``pending`` yet.

    The hooks of a user's job that isn't among ``restored`` count as an admin's, because no job is left to supply them.
    """
    services, found = [each for each in saved if isinstance(each, Service)], dict(pending)
    for job in (each.spec for each in services if is_cluster_job(each.spec)):
        names, backup = list_overrides(job), _get_backup(job)
        found[backup.repository] = JobOverrides(
            hooks=job.task.copies if HOOKS in names else None,
            schedule=job.mode if SCHEDULE in names and isinstance(job.mode, ReplicatedJob) else None,
            keep=backup.keep if KEEP in names else None,
        )
    plain = list_plain_volumes(
        services,
        (each for each in saved if isinstance(each, LocalVolume)),
        (),
        (each for each in saved if isinstance(each, Resource)),
    )
    own = _index_user_jobs(services)
    for key in sorted((own.keys() & plain.keys()) - _index_user_jobs(restored).keys()):
        repository, copy = name_cluster_repository(key), own[key].spec.task.copies
        known = found.get(repository, JobOverrides())
        if known.hooks is None and copy is not None and (copy.before or copy.after):
            schedule = known.schedule or _inherit_schedule(own[key])
            found[repository] = replace(known, hooks=copy, schedule=schedule)
    return {repository: each for repository, each in found.items() if each != JobOverrides()}


def with_lost_snapshot(job: ServiceSpec, lost: Mapping[str, str]) -> ServiceSpec:
    """Return a job that uploads its data again if its repository is in ``lost``, which has the IDs of snapshots."""
    backup = _get_backup(job)
    if backup.repository not in lost:
        return job
    env = {each.partition("=")[0]: each for each in job.task.container.env}
    env[LOST_SNAPSHOT] = f"{LOST_SNAPSHOT}={lost[backup.repository]}"
    container = replace(job.task.container, env=tuple(env.values()))
    return replace_task(job, container=container)


def list_job_repositories(view: StoreView) -> set[str]:
    return {_get_backup(each.spec).repository for each in index_cluster_jobs(view).values()}


def _index_user_jobs(services: Iterable[Service]) -> dict[VolumeKey, Service]:
    others = (each for each in services if not is_cluster_job(each.spec))
    return {kind.volume: each for each in others if isinstance(kind := classify_system_task(each.spec), Backup)}


def _restore_overrides(job: ServiceSpec, overrides: JobOverrides) -> ServiceSpec:
    backup, task = _get_backup(job), job.task
    if overrides.hooks is not None:  # A recovered database can have another volume.
        task = replace(task, copies=replace(overrides.hooks, name=backup.volume.name))
    if overrides.keep is not None:
        backup = replace(backup, keep=overrides.keep)
        command = (*SAVE, *backup.keep, backup.repository, *backup.destination)
        task = replace(task, container=replace(task.container, command=command))
    values = {HOOKS: overrides.hooks, KEEP: overrides.keep, SCHEDULE: overrides.schedule}
    names = " ".join(name for name, value in values.items() if value is not None)
    annotations = replace(job.annotations, labels={**job.annotations.labels, OVERRIDES_LABEL: names})
    chosen = replace(job, annotations=annotations, mode=overrides.schedule or job.mode, task=task)
    return apply_overrides(job, declare_system_task(chosen, backup))


def choose_default_cron(copy: VolumeCopy) -> str:
    """Return a schedule that suits the cost of a run: a stop is downtime, and a hook usually writes a full dump.

    Other volumes are copied as often as PostgreSQL, so that a recovered row doesn't refer to a file that is missing.
    """
    if copy.stop:
        return NIGHTLY
    return HOURLY if copy.after or copy.before not in {"", f"{COPY_SQLITE} {copy.name}"} else EVERY_MINUTE


def _build_volume_job(destination: ClusterDestination, key: VolumeKey, own: Service | None) -> ServiceSpec:
    """Return the job of a plain volume. If the user's job has hooks, this one runs them as often."""
    copy = replace((own and own.spec.task.copies) or VolumeCopy(name=key.name, engine=key.engine), stop=False)
    spec = build_cluster_job(destination, copy, name_cluster_repository(key), cron=choose_default_cron(copy))
    if own is not None and (copy.before or copy.after):
        return replace(spec, mode=_inherit_schedule(own) or spec.mode)
    return spec


def _inherit_schedule(own: Service) -> ReplicatedJob | None:
    if (schedule := get_cron_schedule(own)) is None:
        return None
    return ReplicatedJob(schedule=build_backup_schedule(schedule.cron, schedule.time_zone))


def _get_backup(job: ServiceSpec) -> Backup:
    backup = classify_system_task(job)
    assert isinstance(backup, Backup), "a cluster job is a backup job"
    return backup


def _iter_job_names(key: VolumeKey) -> Iterator[str]:
    """Yield names for a volume's job. Any operator can take one of them first."""
    name = "cluster-backup-" + re.sub(r"[^A-Za-z0-9]+", "-", key.name)[:_VOLUME_NAME_MAX].strip("-")
    yield name
    for attempt in count():
        yield f"{name}-{zlib.crc32(f'{key.engine}/{key.name}/{attempt}'.encode()):x}"
