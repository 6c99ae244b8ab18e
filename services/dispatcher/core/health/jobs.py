"""Explains what a scheduled job waits for, and detects a run that blocks later runs."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.remedies import (
    format_logs_command,
    format_restart_command,
)
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule, is_job_run_active
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import Service, get_job_iteration
from swarmbus.kit.model.paused_activities import format_resume_command, get_schedule_activity, is_paused
from swarmbus.kit.model.states import Overlap
from swarmbus.kit.model.status.issues import Issue, as_final
from swarmbus.kit.model.status.remedy import suggest
from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone

OVERRUN_MIN_S, OVERRUN_MAX_S = 600.0, 3600.0
"""A run is overdue when it has blocked two runs, or one for the maximum time. It always gets the minimum time."""


def diagnose_cron_schedule(view: PlannerView, service: Service, name: str, now: float) -> Iterator[Issue]:
    schedule = get_cron_schedule(service)
    if schedule is None:
        return
    if run_to_completion(is_job_run_active(view, service, now)):
        yield from diagnose_overrunning_job(view, service, now)
        return
    if schedule.suspended:
        yield Issue(about=name, state="suspended", waits_for="user action", remedy="resume the schedule")
        return
    if is_paused(view.cluster, activity := get_schedule_activity(service.spec)):
        remedy = suggest("run ", format_resume_command(activity))
        yield Issue(about=name, state="paused in this rehearsal", waits_for="user action", **remedy.fields)
        return
    zone = parse_zone(schedule.time_zone)
    due = parse_cron(schedule.cron).next_due_time(now, zone)
    precision = "minutes" if due is None or due % 60 == 0 else "seconds"
    finding = Issue(about=name, state=f"run {get_job_iteration(service)} finished", waits_for="")
    if due is None:
        yield as_final(replace(finding, waits_for="the schedule has no future runs"))
    else:
        at = datetime.fromtimestamp(due, zone).replace(tzinfo=None).isoformat(" ", precision)
        yield replace(finding, waits_for=f"its next run, at {at} {schedule.time_zone}")


def diagnose_overrunning_job(view: PlannerView, service: Service, now: float) -> Iterator[Issue]:
    """Yield a finding if a run of a scheduled job has lasted so long that it blocks several later runs."""
    schedule, run = get_cron_schedule(service), service.job_status
    if schedule is None or run is None or schedule.suspended or schedule.overlap is not Overlap.FORBID:
        return
    tasks = view.tasks_of_service(service.id).values()
    running = [task for task in tasks if task.job_iteration == run.iteration and is_task_running(task)]
    if not running:
        return
    cron, zone = parse_cron(schedule.cron), parse_zone(schedule.time_zone)
    started_at = min(task.status.applied_at or task.meta.created_at for task in running)
    first = cron.next_due_time(started_at, zone)
    second = None if first is None else cron.next_due_time(first, zone)
    if first is None or second is None:
        return
    overdue_at = max(started_at + OVERRUN_MIN_S, min(second, first + OVERRUN_MAX_S))
    if now > overdue_at:
        yield Issue(
            about=f"service {service.name}",
            state="skips its scheduled runs",
            waits_for=f"run {run.iteration} to finish, which blocks the following scheduled runs",
            since=overdue_at,
            **suggest(
                "check ",
                format_logs_command(service),
                "; if the run is stuck, replace it with ",
                format_restart_command(service),
            ).fields,
        )
