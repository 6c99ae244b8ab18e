"""Computes how current the copy of each volume at the cluster's destination is. Does no I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import describe_volume_wait_reason
from swarmbus.features.volume_backups.core.cluster_jobs import (
    VOLUME_KIND,
    ClusterBackupsPart,
    ItemCoverage,
    index_cluster_jobs,
    list_plain_volumes,
)
from swarmbus.features.volume_backups.core.status import (
    find_earlier_instant_run,
    find_missed_backup_time,
    find_worst_backup_problem,
    format_volume_reference,
    get_backed_up_time,
)
from swarmbus.features.volume_backups.records import select_job
from swarmbus.features.volume_backups.system_tasks import Backup
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.volumes import BACKUP_FAILED, BACKUP_INCONSISTENT, BACKUP_UNREACHABLE
from swarmbus.kit.model.objects import JobStatus, Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.remedy import get_remedy, suggest, swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView

STALE_GRACE_S: Final = 300.0
"""A copy isn't stale until its run is this late, however often the job runs."""


def list_coverage(view: StoreView, now: float, since: float = 0.0) -> list[ItemCoverage]:
    """Return the coverage of all plain volumes and of the features' items, including those without a job.

    A volume's copy from before ``since`` doesn't count, because its job can predate the current destination.
    """
    jobs = index_cluster_jobs(view)
    volumes = list_plain_volumes(
        view.services.values(), view.local_volumes.values(), view.configs.values(), view.resources.values()
    )
    found = []
    for key, volume in volumes.items():
        item = get_job_coverage(view, jobs.get(key), VOLUME_KIND, format_volume_reference(view, key), now)
        if item.as_of < since and not (key in jobs and find_earlier_instant_run(view, jobs[key]) > since):
            item = replace(item, as_of=0.0)
        if not (item.as_of or item.problem) and key in jobs and _is_waiting_to_stop(view, jobs[key]):
            problem = f"{item.name} has no copy yet: its backup stops its tasks, so it waits for its schedule"
            command = swarmctl("volume backup", item.name, *select_job("--to", is_cluster=True))
            item = replace(item, problem=problem, remedy=suggest("to copy it now, run ", command), is_deferred=True)
        if not item.as_of and (reason := describe_volume_wait_reason(view, [volume])) and volume.move is None:
            problem = f"{item.name} has no copy: the backup waits for {reason}"
            item = replace(item, problem=problem, remedy=suggest("run ", swarmctl("why")))
        if volume.held.made_at or key in jobs:
            found.append(item)
    return found + [*part.list_coverage(view, now) for part in load_parts(ClusterBackupsPart)]


def _is_waiting_to_stop(view: StoreView, job: Service) -> bool:
    copy, tasks = job.spec.task.copies, view.tasks_of_service(job.id).values()
    return copy is not None and copy.stop and all(each.status.state.terminal for each in tasks)


def get_job_coverage(view: StoreView, job: Service | None, kind: str, name: str, now: float) -> ItemCoverage:
    """Return the coverage of an item, judged only by the runs of its cluster job."""
    if job is None:
        return ItemCoverage(kind=kind, name=name)
    backup = classify_system_task(job.spec)
    assert isinstance(backup, Backup), "a cluster job is a backup job"
    item = ItemCoverage(kind=kind, name=name, as_of=get_backed_up_time(view, job), repository=backup.repository)
    if saved := (job.job_status or JobStatus()).saved:
        item = replace(item, uploaded_at=saved[-1].unchanged_since or saved[-1].at)
    problem = find_worst_backup_problem(view, job, backup)
    if problem is not None and problem.backup_state in {BACKUP_FAILED, BACKUP_INCONSISTENT, BACKUP_UNREACHABLE}:
        is_unreachable = problem.backup_state == BACKUP_UNREACHABLE
        return replace(item, problem=problem.what, remedy=get_remedy(problem), is_unreachable=is_unreachable)
    # The first upload of a large volume takes hours. A stalled upload fails.
    is_uploading = any(each.status.state is TaskState.RUNNING for each in view.tasks_of_service(job.id).values())
    if (item.as_of or not is_uploading) and 0 < find_missed_backup_time(view, job, now) < now - STALE_GRACE_S:
        last = f"the last one is from {format_timestamp(item.as_of)}" if item.as_of else "none exists yet"
        remedy = suggest("to see the reason, run ", swarmctl("why", job.name))
        return replace(item, problem=f"the backup of {name} is overdue: {last}", remedy=remedy)
    return item if problem is None else replace(item, problem=problem.what, remedy=get_remedy(problem), is_warning=True)
