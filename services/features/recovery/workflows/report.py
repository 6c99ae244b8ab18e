"""Requests the status of cluster backups. Deployments load this module, so it imports little."""

from __future__ import annotations

import asyncio
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method
from swarmbus.features.recovery.messages import GET_REPORT, BackupReport, ReportRequest
from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.operations.context import Context

_POLL_S: Final = 0.25
_QUIET_S: Final = 5.0
_CHECK_TIMEOUT_S: Final = 4500.0
"""The leader's check can outlast this wait, because it reads all data after it has found damage."""


async def fetch_report(context: Context, checked_since: float = 0.0) -> BackupReport:
    return await call_method(context.client, GET_REPORT, ReportRequest(checked_since=checked_since))


def reveal_server(report: BackupReport, to: str) -> BackupReport:
    """Name the destination's server, which the leader hides because viewers receive the same report."""
    server = to.rpartition("://")[2].partition("/")[0].rpartition("@")[2] or "DESTINATION"
    return replace(
        report,
        items=tuple(replace(each, problem=each.problem.replace("DESTINATION", server)) for each in report.items),
        gaps=tuple(replace(each, problem=each.problem.replace("DESTINATION", server)) for each in report.gaps),
    )


async def fetch_checked_report(context: Context) -> BackupReport:
    """Return the report after a new check of the destination. Raises DeadlineExceeded."""
    started_at, is_slow = (await fetch_report(context)).at, False
    while (report := await fetch_report(context, started_at)).is_checking:
        if report.at > started_at + _CHECK_TIMEOUT_S:
            raise DeadlineExceeded("the leader has not finished its check of the backups: run `swarmctl why`")
        if not is_slow and report.at > started_at + _QUIET_S:
            context.output.print_to_stderr("checking the backups at the destination")
            is_slow = True
        await asyncio.sleep(4 * _POLL_S if is_slow else _POLL_S)
    return report
