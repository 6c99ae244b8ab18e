"""The control loop for local volume backups. It stops the tasks that write to a volume, and records the snapshots.

Some backups require that no task writes to the volume during the copy (``VolumeCopy.stop``). Such a backup task waits
on its node until the volume has no writers. This loop therefore stops each task that writes to the volume, and creates
its replacement. The node starts the replacement when the copy finishes or fails (see ``agent/core/volume_locks.py``).

The loop's work queue has the IDs of the tasks that copy a volume. Two more keys give a record to the jobs that lack one,
which are from 0.5.0 or from its backups.

Invariant: a task that is stopped for a backup gets a replacement in the same transaction, regardless of its restart
policy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import iter_local_volume_mounts
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import NewId, with_desired_state
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates, next_spec_version
from swarmbus.features.volume_backups.core.stored_policies import POLICIES, attach_policy, list_policies, read_policy
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.features.volume_backups.records import RESTORE_TEST_LABEL
from swarmbus.features.volume_backups.system_tasks import Backup, get_snapshots, is_cluster_job, is_same_repository
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Cluster, JobStatus, Node, Service, Task
from swarmbus.kit.model.previous_release.nodes import has_changed_release
from swarmbus.kit.model.spec_edits import replace_labels, without_keys
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import Availability, TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.storage.local_volumes import VolumeKey, has_mounts
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView, get_task_node, get_task_spec

_IMPORT: Final = "import"
_NEW_TERM: Final = "new term"


class VolumeBackupLoop:
    name = "backups"
    tables = frozenset({Table.TASK, Table.SERVICE, Table.CLUSTER, Table.NODE})

    def __init__(self, new_id: NewId) -> None:
        self._new_id = new_id

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = [_NEW_TERM]
        for batch in iter_batches(view.tasks.values()):
            yield
            keys += [task.id for task in batch if _is_starting_or_has_snapshots(task)]
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        is_new_job = isinstance(event.new, Service) and event.old is None and event.new.spec.task.copies
        is_upgrade = isinstance(event.new, Node) and has_changed_release(event.old, event.new)
        return (_IMPORT,) if is_new_job or is_upgrade or isinstance(event.new, Cluster) else ()

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (task.id,) if new is not None and _is_starting_or_has_snapshots(task) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            if key in {_IMPORT, _NEW_TERM}:
                steps += _reconcile_records(view, key)
            task = view.tasks.get(TaskId(str(key)))
            service = None if task is None else view.services.get(task.service_id)
            template = None if task is None else get_task_spec(view, task)
            if task is None or service is None or template is None or template.task.copies is None:
                continue
            # Without this check, a job with a new destination inherits the previous one's snapshots, and lists backups
            # that its repository doesn't have.
            is_current = task.status.saved and is_same_repository(template.task, service.spec.task)
            if is_current and (fresh := _record_backup_snapshots(view, service, task)) is not service:
                steps.append(AtomicWriteStep(key=key, puts=(fresh,)))
            is_stopping = template.task.copies.stop and task.status.state is TaskState.STARTING and is_task_active(task)
            if is_stopping and isinstance(backup := classify_system_task(template.task), Backup):
                steps += self._stop_tasks_writing_volume(view, task, backup.volume, now)
        return ReconcilePlan(steps=steps)

    def _stop_tasks_writing_volume(
        self, view: PlannerView, copier: Task, volume: VolumeKey, now: float
    ) -> Iterator[AtomicWriteStep]:
        assert copier.node_id is not None, "a starting task has a node"
        reason = format_reason(Reason(code=ReasonCode.STOPPED_FOR_BACKUP, subject=volume.name))
        for task in view.tasks_of_node(copier.node_id).values():
            service = view.services.get(task.service_id)
            if service is None or not _writes_to_volume(view, task, volume) or is_job(service.spec):
                # Don't stop a job's task. It exits on its own, and stopping it would restart its work from scratch.
                continue
            fresh = build_replacement_task(view, service, task, self._new_id, now, desired=TaskState.READY)
            if view.nodes[copier.node_id].spec.availability is Availability.PAUSE:
                fresh = replace(fresh, node_id=copier.node_id)  # A paused node keeps its tasks.
            yield AtomicWriteStep(key=copier.id, puts=(with_desired_state(task, TaskState.SHUTDOWN, reason), fresh))


def _reconcile_records(view: StoreView, key: Key) -> Iterator[AtomicWriteStep]:
    """Give each job a record, and input that every node can read. It keeps its tasks and its history, and doesn't run."""
    for stored in list_policies(view):
        spec, puts = attach_policy(view, stored.job.id, stored.job.spec, stored.policy)
        if puts or spec != stored.job.spec:
            version = (
                stored.job.spec_version if spec.task == stored.job.spec.task else next_spec_version(view, stored.job)
            )
            job = replace(stored.job, spec=spec, spec_version=version)
            yield AtomicWriteStep(key=key, puts=(*puts, job, *list_unstored_templates(view, job)))
    if key == _NEW_TERM:  # At any other time, a restore may have stored a record ahead of its job.
        for record in view.resources.values():
            if (job_id := POLICIES.get_key(record)) and job_id not in view.services:
                yield AtomicWriteStep(key=key, removes=(record,))


def is_for_current_repository(view: StoreView, job: Service, task: Task) -> bool:
    """Return whether a task of a backup job used the repository that the job uses now."""
    template = get_task_spec(view, task)
    return template is not None and is_same_repository(template.task, job.spec.task)


def is_last_snapshot_lost(job: Service, policy: BackupPolicy) -> bool:
    """Return whether the leader has found a cluster job's newest snapshot missing or damaged."""
    saved = get_snapshots(job)
    return bool(saved) and saved[-1].id == policy.run.lost_snapshot


def clear_backup_history(job: Service) -> Service:
    """Return a backup job without the snapshots and the restore test result of its previous repository."""
    labels = without_keys(job.spec.annotations.labels, RESTORE_TEST_LABEL)
    return replace(
        job,
        spec=replace_labels(job.spec, labels),
        job_status=job.job_status and replace(job.job_status, saved=()),
    )


def _is_starting_or_has_snapshots(task: Task) -> bool:
    return bool(task.status.saved) or task.status.state is TaskState.STARTING


def _writes_to_volume(view: PlannerView, task: Task, key: VolumeKey) -> bool:
    """Return whether a task is running with a volume mounted read-write."""
    template = get_task_spec(view, task)
    node = get_task_node(view, task)
    if template is None or node is None or not has_mounts(template.task) or not is_task_active(task):
        return False
    if task.status.state is not TaskState.RUNNING:
        return False
    return any(each.key == key and not each.mount.read_only for each in iter_local_volume_mounts(task, template, node))


def _record_backup_snapshots(view: StoreView, service: Service, task: Task) -> Service:
    """Return the backup job's service, updated with the snapshot list that a task reported.

    The service is unchanged unless the reported list has a newer snapshot than the stored list, or replaces a lost one.
    """
    status, saved = service.job_status or JobStatus(), task.status.saved
    # The upload that replaces a lost snapshot can have data of the same time.
    is_lost = is_cluster_job(service.spec) and is_last_snapshot_lost(service, read_policy(view, service))
    is_replacement = is_lost and task.job_iteration == status.iteration
    if (
        status.saved
        and saved[-1].at <= status.saved[-1].at
        and not (is_replacement and saved[-1].id != status.saved[-1].id)
    ):
        return service
    sizes = {each.id: each for each in status.saved}
    merged = tuple(each if each.size_bytes else sizes.get(each.id, each) for each in saved)
    return replace(service, job_status=replace(status, saved=merged))
