"""The control loop that finishes volume restores. Its work queue is keyed by the service IDs of restore jobs.

A client asks the user to confirm that a backup replaces an unavailable volume, and creates a job that restores the
backup on another node. The job records which node had the pinned copy (``Restore.replaces``). The client only watches
from then on, so the outcome doesn't depend on it:

- If the volume becomes available again or is pinned elsewhere, this loop removes the job, and the pin is unchanged.
- Otherwise, when the job completes, one transaction pins the restored copy and labels the job as applied.
- A failed job remains, so that users can read its logs.

Invariants:

- A restore never replaces a copy that a task could have used since the user confirmed the restore.
- While a job isn't applied, no task starts on the unfinished copy or an empty one (``local_volumes/pinning.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_tasks_using_volume,
    get_or_build_copy,
    has_sharing_replicas,
    is_on_former_node,
    mark_copy_old,
)
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.orchestrator.global_mode import FilteredServiceLoop
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION, SnapshotSelector
from swarmbus.features.volume_backups.system_tasks import OWNING_SLOT, Restore
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up, is_task_active
from swarmbus.kit.model.objects import LocalVolume, Service, Task, get_job_iteration
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.status.volume_availability import find_available_copy
from swarmbus.kit.model.task_declarations import RestoreTask
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.system_tasks import (
    RESTORE_APPLIED_LABEL,
    classify_system_task,
    find_unapplied_restore,
)
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

APPLIED_RETENTION_S = 30.0
"""How long an applied job is retained, so that its client can read the result."""


class VolumeRestoreLoop(FilteredServiceLoop):
    name = "volume restores"
    tables = frozenset({Table.NODE, Table.SERVICE, Table.TASK, Table.LOCAL_VOLUME})

    def __init__(self, pinning: VolumePinningLoop) -> None:
        super().__init__(_is_pinning_restore)
        self._pinning = pinning

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return all restores, because any event may make a volume available."""
        if isinstance(event.object, Service):
            super().on_store_event(view, event)
        return list(self._services)

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        return (task.service_id,) if task.service_id in self._services else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            yield
            job = view.services.get(ServiceId(str(key)))
            if job is None:
                continue
            if (restore := find_unapplied_restore(job.spec)) is not None:
                steps += self._advance_restore(view, job, restore, now)
                if self._pinning.is_report_expected(view, now):
                    wakes[key] = now + 1.0
            elif now >= (remove_at := job.meta.updated_at + APPLIED_RETENTION_S):
                steps.append(AtomicWriteStep(key=key, removes=(job,)))
            else:
                wakes[key] = remove_at
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _advance_restore(
        self, view: PlannerView, job: Service, restore: RestoreTask, now: float
    ) -> Iterator[AtomicWriteStep]:
        tasks = [
            task for task in view.tasks_of_service(job.id).values() if task.job_iteration == get_job_iteration(job)
        ]
        done = next((task for task in tasks if task.status.state is TaskState.COMPLETE), None)
        targets = [task.node_id for task in tasks if task.node_id is not None]
        pinned = view.find_pinned_volume(restore.volume)
        if self._is_obsolete(view, job, restore, targets):
            created = (get_or_build_copy(view, each, restore.volume) for each in targets[-1:])
            unused = [each for each in created if done is not None or (each.held.made_at and _is_newer(each, job))]
            old = (*mark_copy_old(view, pinned, each.node_id) for each in unused if pinned is not None)
            yield AtomicWriteStep(key=job.id, puts=tuple(old), removes=(job,))
        elif done is not None and done.node_id is not None and _can_apply(view, job, done, pinned):
            if pinned is not None and is_on_former_node(view, pinned) and self._pinning.is_report_expected(view, now):
                return  # The node that has just joined may have the volume.
            restored = get_or_build_copy(view, done.node_id, restore.volume)
            slot = pinned.slot if pinned else _read_owning_slot(job)
            if has_sharing_replicas(view, restore.volume):
                slot = 0
            restored = replace(restored, kept=True, slot=slot, missing=False, moved_to=None)
            lost = () if pinned is None or pinned.id == restored.id else (replace(pinned, kept=False, slot=0),)
            yield AtomicWriteStep(key=job.id, puts=(*lost, restored, _mark_applied(job, now)))

    def _is_obsolete(self, view: PlannerView, job: Service, restore: RestoreTask, targets: Sequence[NodeId]) -> bool:
        """Return whether the situation in which the user confirmed a restore has changed."""
        key, pinned = restore.volume, view.find_pinned_volume(restore.volume)
        if self._pinning.find_restore_job(view, key) != job or (pinned and pinned.node_id != restore.replaces):
            return True
        if any(is_task_active(task) for node in targets for task, _ in find_tasks_using_volume(view, node, key)):
            return True
        # A task keeps writing to a volume that went missing after the task started, as when its directory was renamed.
        source = None if pinned is None else view.nodes.get(pinned.node_id)
        # A node that is restarting counts too. Otherwise, the restore changes the pin while a task there keeps writing.
        if source is not None and (is_node_ready(source) or expected_by(source)):
            users = find_tasks_using_volume(view, source.id, key)
            if any(is_task_active(task) and task.status.state is TaskState.RUNNING for task, _ in users):
                return True
        # The copy that the job is creating doesn't count as available, unless it is the pinned one.
        copies = [each for each in self._pinning.list_copies(view, key) if each.kept or each.node_id not in targets]
        if pinned is not None and is_on_former_node(view, pinned):
            # A host that has rejoined since the confirmation may have the current data, even if that isn't verified.
            new = (each for each in copies if not each.kept and _is_newer(each, job))
            copies = [each for each in new if not any(find_tasks_using_volume(view, each.node_id, key))]
        return find_available_copy(copies, view.nodes) is not None


def _read_owning_slot(job: Service) -> int:
    text = parse_assignments(job.spec.task.container.env).get(OWNING_SLOT, "")
    return int(text) if text.isdecimal() and len(text) < 10 else 0


def _is_newer(copy: LocalVolume, job: Service) -> bool:
    """Return whether a copy was first reported after a job was created. A pending write has no time yet."""
    return not 0 < copy.meta.created_at < job.meta.created_at


def _is_pinning_restore(service: Service) -> bool:
    """The job of a restore test is excluded, because its volume is never pinned."""
    job = None if service.spec.task.copies is None else classify_system_task(service.spec)
    return isinstance(job, Restore) and job.replaces is not None


def _can_apply(view: PlannerView, job: Service, done: Task, pinned: LocalVolume | None) -> bool:
    """Return whether a completed job has the requested snapshot on a running node, and the old copy is known to be lost.

    The state of a node is unknown after a leader change, until the node registers or is marked as down.
    """
    source = None if pinned is None else view.nodes.get(pinned.node_id)
    if (source is not None and source.status.state is NodeState.UNKNOWN) or (pinned and pinned.move is not None):
        return False
    variables = parse_assignments(job.spec.task.container.env)
    try:
        selection = msgspec.json.decode(variables.get(SELECTION, ""), type=SnapshotSelector)
    except msgspec.DecodeError:
        return False
    is_requested = any(selection.matches_snapshot(each.id, each.at) for each in done.status.saved)
    return is_requested and done.node_id is not None and is_node_up(view.nodes.get(done.node_id))


def _mark_applied(job: Service, now: float) -> Service:
    return replace(
        job, spec=add_labels(job.spec, {RESTORE_APPLIED_LABEL: "yes"}), meta=replace(job.meta, updated_at=now)
    )
