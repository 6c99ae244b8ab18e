"""Computes how current the copy of a volume at the cluster's destination is. Does no I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.features.volume_backups.core.cluster_jobs import (
    ItemCoverage,
)
from swarmbus.features.volume_backups.core.status import (
    find_missed_backup_time,
    find_worst_backup_problem,
    get_backed_up_time,
)
from swarmbus.features.volume_backups.system_tasks import get_backup, get_snapshots
from swarmbus.kit.messages.volumes import BACKUP_FAILED, BACKUP_INCONSISTENT, BACKUP_UNREACHABLE
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.remedy import get_remedy, suggest, swarmctl
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.state.view import StoreView

STALE_GRACE_S: Final = 300.0
"""A copy isn't stale until its run is this late, however often the job runs."""


def get_job_coverage(view: StoreView, job: Service | None, kind: str, name: str, now: float) -> ItemCoverage:
    """Return the coverage of an item, judged only by the runs of its cluster job."""
    if job is None:
        return ItemCoverage(kind=kind, name=name)
    backup = get_backup(job.spec)
    item = ItemCoverage(kind=kind, name=name, as_of=get_backed_up_time(view, job), repository=backup.repository)
    if saved := get_snapshots(job):
        item = replace(item, uploaded_at=saved[-1].unchanged_since or saved[-1].at)
    problem = find_worst_backup_problem(view, job)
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
