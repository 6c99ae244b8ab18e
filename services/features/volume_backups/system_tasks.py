"""Defines the system tasks of volume backups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar, Final, Self

from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import SavedVolume, Service
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.storage.local_volumes import VolumeKey, is_background_copy
from swarmbus.kit.model.task_declarations import RestoreTask, SystemTask, VolumeTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

TESTED_VOLUME: Final = "SWARMBUS_RESTORE_TEST"
"""Environment variable of a restore test's job: the name of the volume whose backup is tested."""
REPLACED_NODE: Final = "SWARMBUS_RESTORE_REPLACES"
"""Environment variable of a restore job: the ID of the node whose pinned copy it replaces, which can be empty."""
OWNING_SLOT: Final = "SWARMBUS_RESTORE_SLOT"
"""Environment variable of a restore job: the ``LocalVolume.slot`` of a volume that has no pin to take it from."""


class Backup(VolumeTask, frozen=True, kw_only=True):
    """A job that backs up a volume."""

    KIND: ClassVar[str] = "backup"

    repository: str = ""
    """Name of the repository at the destination."""
    destination: tuple[str, ...] = ()
    """The destination as the user wrote it, followed by the backup store's port if it is a directory on a node."""
    keep: tuple[str, ...] = ()
    """Retention flags for restic, such as ``--keep-daily=7``."""

    @property
    def to(self) -> str:
        return next(iter(self.destination), "")


class Restore(RestoreTask, frozen=True, kw_only=True):
    """A job that creates a volume from a backup, for a restore or a restore test."""

    KIND: ClassVar[str] = "restore"

    tested: str = ""
    """For a restore test, the name of the volume whose backup is tested."""

    @property
    def own_volume(self) -> VolumeKey | None:
        return self.volume if self.tested else None


class BackupStore(SystemTask, frozen=True, kw_only=True):
    """A service that serves a directory of backup repositories on one node."""

    KIND: ClassVar[str] = "backup-store"

    node_id: NodeId
    """The node that the store runs on, or empty if an admin removed its placement constraint."""
    path: str

    @property
    def data_node_id(self) -> NodeId:
        return self.node_id

    def with_node(self, node_id: NodeId) -> Self:
        return replace(self, node_id=node_id)


def list_backup_jobs(services: Iterable[Service]) -> Iterator[tuple[Service, Backup]]:
    for service in services:
        if service.spec.task.copies is not None and isinstance(backup := classify_system_task(service.spec), Backup):
            yield service, backup


def list_restore_jobs(services: Iterable[Service]) -> Iterator[tuple[Service, Restore]]:
    return ((job, kind) for job in services if isinstance(kind := classify_system_task(job.spec), Restore))


def get_backup(job: ServiceSpec) -> Backup:
    backup = classify_system_task(job)
    assert isinstance(backup, Backup), "the caller found the job by its kind"
    return backup


def get_snapshots(job: Service) -> tuple[SavedVolume, ...]:
    """Return the snapshots that the leader has recorded for a backup job, oldest first."""
    return job.job_status.saved if job.job_status else ()


def is_cluster_job(spec: ServiceSpec) -> bool:
    """Return whether a service is a backup job that copies a volume to the cluster's destination."""
    return is_background_copy(spec.task) and isinstance(classify_system_task(spec), Backup)


def is_same_repository(one: TaskSpec, other: TaskSpec) -> bool:
    """Return False if both templates are backups, and they write to different repositories."""
    match classify_system_task(one), classify_system_task(other):
        case Backup() as first, Backup() as second:
            return (first.repository, first.destination) == (second.repository, second.destination)
        case _:
            return True
