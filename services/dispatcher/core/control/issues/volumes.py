"""Detects volume problems: failed or overdue backups, and unavailable volumes that no service currently needs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup_status import find_worst_backup_problem, latest_backup_time
from swarmbus.dispatcher.core.control.backup_stores import iter_backup_jobs
from swarmbus.dispatcher.core.control.issues.context import IssueContext
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.kit.messages.issues import Need
from swarmbus.kit.messages.volumes import BACKUP_LOST, BACKUP_WARNING, VolumeProblem
from swarmbus.kit.model.languages.cron import parse_cron, parse_zone
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.status.health_summary import BAD, WARN

BACKUP_OVERDUE_S = 86400.0
"""A backup is overdue this many seconds after its scheduled time, or earlier if the next backup is also due."""


def find_backup_issues(context: IssueContext) -> Iterator[Need]:
    for job, backup in iter_backup_jobs(context.view):
        key, problem = backup.volume, find_worst_backup_problem(context.view, job, backup)
        due_at = _missed_backup_time(job, context.now)
        if problem is not None and not (due_at and problem.backup_state == BACKUP_WARNING):
            issue = _build_backup_issue(job, key.name, problem.since, problem.what, problem.mend)
            yield replace(issue, severity=BAD) if problem.backup_state == BACKUP_LOST else issue
        elif due_at:
            last = latest_backup_time(job)
            last_backup = (
                f"the last one is from {datetime.fromtimestamp(last, UTC):%Y-%m-%d %H:%M UTC}"
                if last
                else "no backup exists yet"
            )
            yield _build_backup_issue(
                job,
                key.name,
                due_at,
                f"the backup of {key.name} is overdue: {last_backup}",
                f"`swarmctl why {job.name}`",
            )


def _missed_backup_time(job: Service, now: float) -> float:
    """Return the scheduled time of a job's overdue backup, or 0 if none is overdue."""
    schedule = get_cron_schedule(job)
    if schedule is None or schedule.suspended:
        return 0.0
    cron, zone = parse_cron(schedule.cron), parse_zone(schedule.time_zone)
    due = cron.next_due_time(latest_backup_time(job) or job.meta.created_at, zone)
    following = None if due is None else cron.next_due_time(due, zone)
    return due if due is not None and now > min(due + BACKUP_OVERDUE_S, following or now) else 0.0


def find_volume_issues(context: IssueContext, problems: Iterable[VolumeProblem]) -> Iterator[Need]:
    for each in problems:
        if not each.tasks:
            service = context.view.find_service_by_name(each.service) if each.service else None
            yield Need(
                kind="volume",
                id=f"{each.volume}@{each.node}",
                name=each.volume,
                stack="" if service is None else get_stack_name(service),
                severity=WARN,
                since=each.since,
                text=each.what,
                mend=each.mend,
            )


def _build_backup_issue(job: Service, volume: str, since: float, text: str, remedy: str) -> Need:
    return Need(
        kind="backup",
        id=job.id,
        name=volume,
        stack=get_stack_name(job),
        severity=WARN,
        since=since,
        text=text,
        mend=remedy,
    )
