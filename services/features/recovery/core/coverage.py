"""Computes how current the copy of each volume and database at the cluster's destination is. Does no I/O."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import describe_volume_wait_reason
from swarmbus.features.databases.core.cluster_backups import list_database_coverage
from swarmbus.features.recovery.core.cluster_policies import list_stored_plain_volumes
from swarmbus.features.volume_backups.core.cluster_coverage import get_job_coverage
from swarmbus.features.volume_backups.core.cluster_jobs import (
    VOLUME_KIND,
    ItemCoverage,
    index_cluster_jobs,
)
from swarmbus.features.volume_backups.core.status import (
    find_earlier_instant_run,
    format_volume_reference,
)
from swarmbus.features.volume_backups.records import select_job
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.state.view import StoreView


def list_coverage(view: StoreView, now: float, since: float = 0.0) -> list[ItemCoverage]:
    """Return the coverage of all plain volumes and databases, including those without a job.

    A volume's copy from before ``since`` doesn't count, because its job can predate the current destination.
    """
    jobs = index_cluster_jobs(view)
    volumes = list_stored_plain_volumes(view)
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
    return [*found, *list_database_coverage(view, now)]


def _is_waiting_to_stop(view: StoreView, job: Service) -> bool:
    copy, tasks = job.spec.task.copies, view.tasks_of_service(job.id).values()
    return copy is not None and copy.stop and all(each.status.state.terminal for each in tasks)
