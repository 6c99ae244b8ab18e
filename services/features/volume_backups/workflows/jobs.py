"""Finds the backup jobs and the consumers of a volume, and builds a restore job."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.records import (
    FILL,
)
from swarmbus.features.volume_backups.system_tasks import (
    REPLACED_NODE,
    TESTED_VOLUME,
    Restore,
    get_backup,
    is_cluster_job,
)
from swarmbus.features.volume_backups.workflows.repositories import (
    BackupRepository,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.specs import (
    ReplicatedJob,
    ServiceSpec,
    VolumeCopy,
)
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    get_source_engine,
    list_volume_sources,
)
from swarmbus.kit.model.syntax.wildcards import extract_slot_number
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.operations.system_services import (
    ONCE,
    with_secrets,
)

SLOT: Final = re.compile(r"{{\s*\.Task\.Slot\s*}}")
SERVICE: Final = re.compile(r"{{\s*\.Service\.Name\s*}}")


def get_job_repository(service: Service) -> BackupRepository:
    """Return the repository that a job writes to."""
    backup = get_backup(service.spec)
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
    spec = replace_container(spec, image=source.image, env=tuple(map("=".join, env.items())))
    spec = replace_task(spec, copies=VolumeCopy(name=key.name, engine=key.engine, is_new=True))
    kind = Restore(volume=key, tested=env.get(TESTED_VOLUME, ""), replaces=env.get(REPLACED_NODE))
    return declare_system_task(replace(spec, mode=ReplicatedJob()), kind)
