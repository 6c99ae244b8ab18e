"""Lists the backups of a volume, for ``swarmctl volume backups``."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.features.volume_backups.core.branches import TOKEN_LENGTH
from swarmbus.features.volume_backups.records import CLUSTER_DESTINATION, INCONSISTENT
from swarmbus.features.volume_backups.system_tasks import get_snapshots, is_cluster_job
from swarmbus.features.volume_backups.workflows import backup, cluster_copies
from swarmbus.features.volume_backups.workflows.cluster_copies import fetch_cluster_sources
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.volumes import BACKUPS_UNUSABLE
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.operations.context import Context


async def list_backups(context: Context, volume: str, location: str | None) -> Sequence[SavedVolume]:
    """Return a volume's backups, newest first. Raises NotFound if it has neither a job nor a copy.

    A job records only its own snapshots, so those of a predecessor or of a removed volume come from the destination.
    """
    sources = await fetch_cluster_sources(context)
    known = backup.list_volume_jobs(await context.client.services.list(), volume)
    if location == CLUSTER_DESTINATION:
        known = [each for each in known if is_cluster_job(each.spec)]
    job = None
    if known or not sources or location not in {None, CLUSTER_DESTINATION}:
        job = await backup.get_backup_job(context, volume, location)
        if problem := await backup.find_backup_problem(context, job):
            context.output.print_to_stderr(f"warning: {problem.what}; {problem.remedy}")
        if not is_cluster_job(job.spec) or len(sources) <= 1:
            is_unusable = problem is not None and problem.backup_state in BACKUPS_UNUSABLE
            return () if is_unusable else get_snapshots(job)[::-1]
    repositories = cluster_copies.name_repositories(volume, job).values()
    snapshots = await cluster_copies.list_cluster_snapshots(context, sources, repositories)
    if job is None and not snapshots:
        raise NotFound(f"the cluster's backups have no copy of volume {volume}")
    if torn := [each.id[:TOKEN_LENGTH] for each in snapshots if INCONSISTENT in (each.tags or ())]:
        context.output.print_to_stderr(f"warning: these snapshots are not consistent: {', '.join(torn)}")
    return [SavedVolume(id=x.id[:TOKEN_LENGTH], at=x.created_at, size_bytes=x.size_bytes) for x in reversed(snapshots)]
