"""Reads what the dashboard needs to state whether data is off the server. It doesn't contact the destination."""

from __future__ import annotations

import asyncio

from swarmbus.features.databases.workflows.records import fetch_records
from swarmbus.features.recovery.core.data_coverage import DataCoverage
from swarmbus.features.recovery.messages import BackupReport
from swarmbus.features.recovery.workflows.report import fetch_report, reveal_server
from swarmbus.features.recovery.workflows.settings import fetch_destination
from swarmbus.features.volume_backups.system_tasks import is_cluster_job, list_backup_jobs
from swarmbus.kit.errors import PermissionDenied, Unimplemented
from swarmbus.operations.context import Context


async def fetch_coverage(context: Context) -> DataCoverage:
    client = context.client
    report, services, volumes, records = await asyncio.gather(
        _fetch_visible_report(context), client.services.list(), client.volumes.list_local(), fetch_records(client)
    )
    has_own_jobs = any(not is_cluster_job(job.spec) for job, _ in list_backup_jobs(services))
    issues = await client.issues.list() if has_own_jobs else ()
    return DataCoverage(report, services, volumes, [record.spec for record in records], issues)


async def _fetch_visible_report(context: Context) -> BackupReport | None:
    try:
        report = await fetch_report(context)
    except PermissionDenied, Unimplemented:  # The user is limited to stacks, or the manager runs 0.5.0.
        return None
    has_problem = any(item.problem for item in report.items)
    return reveal_server(report, await fetch_destination(context)) if has_problem else report
