"""Derives the policies of the cluster jobs, which copy every pinned volume and database. Does no I/O.

Invariants:

- A job exists only while its volume is pinned, so it never uploads an outdated copy.
- The name of a volume's repository depends only on the volume, so that another cluster finds it.
- The jobs stop no task, unless an admin has set that on the job itself.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.stack_expiry import is_older_than_stack
from swarmbus.features.databases.core.cluster_backups import list_claimed_volumes, list_database_policies
from swarmbus.features.volume_backups.core.cluster_jobs import choose_default_schedule, name_cluster_repository
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.stored_policies import list_policies, list_saved_policies
from swarmbus.features.volume_backups.policies import BackupPolicy, JobOverrides, StoredPolicy
from swarmbus.features.volume_backups.records import (
    CLUSTER_RETENTION,
    BackupRun,
)
from swarmbus.features.volume_backups.spec.options import build_backup_schedule
from swarmbus.kit.model.objects import Config, LocalVolume, Object, Service, select_objects
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.specs import (
    ReplicatedJob,
    VolumeCopy,
)
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_volume_key,
)
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.model.workloads.system_tasks import (
    find_system_volume,
    is_system_volume,
    list_node_bound_volumes,
)
from swarmbus.kit.state.view import StoreView

_VOLUME_NAME_MAX: Final = 38
_FIRST_RUN: Final = BackupRun(upload="{{.Service.ID}}")
"""A new job doesn't rely on the uploads of an earlier one, because the destination may have been emptied."""


def list_wanted_policies(
    view: StoreView,
    destination: ClusterDestination,
    recovered: Mapping[str, JobOverrides] = {},
    lost: Mapping[str, str] = {},
) -> dict[str, BackupPolicy]:
    """Return the policies of all cluster jobs, by the name of the job.

    The result depends on services, local volumes, and expiry records, but not on tasks. By repository, ``recovered`` has
    the initial settings of new jobs, and ``lost`` has the snapshots to upload again.
    """
    stored = list_policies(view)
    known = {each.policy.volume: each for each in stored if each.policy.is_cluster}
    own = _index_user_policies(stored)
    plain = list_stored_plain_volumes(view)
    defaults = (*(_build_volume_policy(key, own.get(key)) for key in plain), *list_database_policies(view))
    taken = {service.name.lower() for service in view.services.values()}
    wanted = {}
    for default in defaults:
        key, repository, run = default.volume, default.repository, _FIRST_RUN
        pinned = view.find_pinned_volume(key)
        if pinned is not None and key in known:
            name, old = known[key].job.name, known[key].policy
            overrides = old.overrides
            if (old.repository, old.to) == (repository, destination.to):
                run = old.run
        elif pinned is not None and pinned.held.made_at and not pinned.missing:
            name = next(each for each in _iter_job_names(key) if each.lower() not in taken)
            taken.add(name.lower())
            overrides = recovered.get(repository, JobOverrides())
        else:
            continue
        wanted[name] = replace(
            _apply_overrides(default, overrides),
            destination=(destination.to,),
            keys={reference.target.name: reference.secret_name for reference in destination.task_secrets},
            image=destination.image,
            is_cluster=True,
            run=replace(run, lost_snapshot=lost.get(repository, run.lost_snapshot)),
        )
    return wanted


def _apply_overrides(default: BackupPolicy, overrides: JobOverrides) -> BackupPolicy:
    # A recovered database can have another volume.
    copy = replace(overrides.hooks or default.copy, name=default.copy.name)
    schedule = default.schedule if copy == default.copy else choose_default_schedule(copy)
    return replace(
        default,
        copy=copy,
        schedule=overrides.schedule.schedule if overrides.schedule else schedule,
        keep=CLUSTER_RETENTION if overrides.keep is None else overrides.keep,
        overrides=overrides,
    )


def _build_volume_policy(key: VolumeKey, own: BackupPolicy | None) -> BackupPolicy:
    """Return the defaults of a plain volume. If the user's job has hooks, this one runs them as often."""
    copy = replace(own.copy, stop=False) if own else VolumeCopy(name=key.name, engine=key.engine)
    schedule = choose_default_schedule(copy)
    if own and own.schedule and (copy.before or copy.after):
        schedule = build_backup_schedule(own.schedule.cron, own.schedule.time_zone)
    return BackupPolicy(copy=copy, repository=name_cluster_repository(key), schedule=schedule)


def collect_overrides(
    saved: Sequence[Object], pending: Mapping[str, JobOverrides], restored: Collection[Service]
) -> dict[str, JobOverrides]:
    """Return the settings of a lost cluster's jobs, by repository. That cluster hadn't applied ``pending`` yet.

    The hooks of a user's job that isn't among ``restored`` count as an admin's, because no job is left to supply them.
    """
    stored = list_saved_policies(saved)
    found = {**pending, **{each.policy.repository: each.policy.overrides for each in stored if each.policy.is_cluster}}
    plain = list_plain_volumes(saved)
    own = _index_user_policies(stored)
    for key in sorted((own.keys() & plain.keys()) - _index_user_policies(list_saved_policies(restored)).keys()):
        default = _build_volume_policy(key, own[key])
        known = found.get(default.repository, JobOverrides())
        if known.hooks is None and (default.copy.before or default.copy.after):
            schedule = ReplicatedJob(schedule=default.schedule) if own[key].schedule else None
            found[default.repository] = replace(known, hooks=default.copy, schedule=known.schedule or schedule)
    return {repository: each for repository, each in found.items() if each != JobOverrides()}


def _index_user_policies(stored: Iterable[StoredPolicy]) -> dict[VolumeKey, BackupPolicy]:
    return {each.policy.volume: each.policy for each in stored if not each.policy.is_cluster}


def list_stored_plain_volumes(view: StoreView) -> dict[VolumeKey, LocalVolume]:
    return list_plain_volumes(
        [*view.services.values(), *view.local_volumes.values(), *view.configs.values(), *view.resources.values()]
    )


def list_plain_volumes(objects: Sequence[Object]) -> dict[VolumeKey, LocalVolume]:
    """Return the pinned volumes with users' data that belong to no database and don't expire, in order."""
    services = select_objects(objects, Service)
    system = {find_system_volume(each.spec) for each in services}
    volumes = select_objects(objects, LocalVolume)
    pinned = {get_volume_key(each.held): each for each in volumes if each.kept and not is_system_volume(each, system)}
    excluded = {*list_node_bound_volumes(each.spec) for each in services}
    excluded.update(list_claimed_volumes(objects, pinned))
    excluded.update(iter_expiring_volumes(services, pinned, select_objects(objects, Config)))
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


def _iter_job_names(key: VolumeKey) -> Iterator[str]:
    """Yield names for a volume's job. Any operator can take one of them first."""
    name = "cluster-backup-" + re.sub(r"[^A-Za-z0-9]+", "-", key.name)[:_VOLUME_NAME_MAX].strip("-")
    yield name
    for attempt in count():
        yield f"{name}-{zlib.crc32(f'{key.engine}/{key.name}/{attempt}'.encode()):x}"
