"""Detects service problems: failing tasks, rolled-back or stalled updates, and ports that don't respond."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, islice

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup_stores import Outage, find_store_node_outage, list_volumes_in_store
from swarmbus.dispatcher.core.control.diagnosis.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.control.diagnosis.tasks import diagnose_task, last_failed_predecessor
from swarmbus.dispatcher.core.control.diagnosis.why import (
    diagnose_published_ports,
    diagnose_update,
    why_no_eligible_node,
)
from swarmbus.dispatcher.core.control.issues.context import IssueContext, format_finding
from swarmbus.dispatcher.core.control.object_lookup import format_full_task_name
from swarmbus.dispatcher.core.control.services import compute_service_status
from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.dispatcher.core.tasks import is_job
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.messages.issues import Need
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status import health_summary
from swarmbus.kit.model.status.health_summary import BAD, GOOD, WAIT, WARN, Stand
from swarmbus.kit.model.workloads.system_tasks import BackupStore, classify_system_task

INSPECTED_TASKS_MAX = 100
"""The maximum number of tasks to inspect per service. If more tasks are affected, they are assumed to share a cause."""
STARTUP_OVERDUE_S = 600.0
"""A task that hasn't started within this many seconds is reported as an issue."""
_STOPPED = frozenset({UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED})


def find_service_issues(context: IssueContext, service: Service, without_data: VolumeProblem | None) -> Iterator[Need]:
    """Yield a service's issues. ``without_data`` describes its tasks that are waiting for a volume."""
    if service.spec.task.copies is not None:
        return  # Skip backup and volume move jobs, because ``volumes.py`` reports their issues.
    view, about = context.view, f"service {service.name}"
    for finding in why_write_rejected(view, service, context.rejections):
        if finding.needs_user:
            yield _build_service_issue("service", service, BAD, finding)
    if isinstance(store := classify_system_task(service.spec), BackupStore) and (
        outage := find_store_node_outage(view, service, store)
    ):
        yield from _find_backup_store_issues(context, service, store, outage)
    elif without_data is not None:
        text, remedy, since = without_data.what, without_data.mend, without_data.since
        yield replace(_build_service_issue("service", service, BAD), text=text, mend=remedy, since=since)
    else:
        yield from _find_task_issues(context, service)
    update = service.update_status
    for finding in diagnose_update(service, about, context.placements):
        assert update is not None, "an update finding implies an update status"
        if finding.is_idle or update.state in _STOPPED:
            text = f"{about}: {health_summary.format_update_message(update.message)}"
            yield replace(_build_service_issue("update", service, WARN, finding), text=text)
    for finding in why_no_eligible_node(view, service, about, context.placements):
        yield _build_service_issue("service", service, WARN, finding)
    for finding in diagnose_published_ports(view, service, context.gateways):
        remedy = "run `supervisor doctor` on that node to see which process uses the port"
        yield replace(
            _build_service_issue("port", service, WARN, finding), id=f"{service.id}:{finding.port}", mend=remedy
        )


def _find_backup_store_issues(
    context: IssueContext, service: Service, store: BackupStore, outage: Outage
) -> Iterator[Need]:
    # If backup jobs use the store, ``find_backup_issues`` reports the outage for each of their volumes instead.
    if not list_volumes_in_store(context.view, service, store):
        text = f"service {service.name} cannot serve the backups in {store.path}: {outage.cause}"
        yield replace(_build_service_issue("service", service, WARN), text=text, mend=outage.remedy, since=outage.since)


class _TaskSummary(Struct, frozen=True, kw_only=True):
    """A summary of a service's tasks. Tasks that run normally are counted but not inspected."""

    status: ServiceStatus
    unsettled: tuple[Task, ...]
    task_health: tuple[Stand, ...]
    """The health of each task in ``unsettled``, followed by that of all other tasks that should be running."""
    errors: Mapping[health_summary.SlotKey, str]


def _summarize_tasks(context: IssueContext, service: Service) -> _TaskSummary:
    tasks = context.state.tasks.get_service_tasks(service.id).values()
    wanted = [task for task, _, _ in tasks.iter_task_summaries() if health_summary.should_task_run(task)]
    settled = sum(map(_is_running_normally, wanted))
    unsettled: tuple[Task, ...] = ()
    ended: Iterator[Task] = iter(())
    if settled < len(wanted):
        unsettled = tuple(islice(tasks.filter_by_template(_is_desired_but_unstable), INSPECTED_TASKS_MAX))
        ended = chain.from_iterable(context.view.get_slot_tasks(service.id, get_slot_key(task)) for task in unsettled)
    elif not wanted:
        ended = islice(tasks.filter_by_template(lambda task: bool(task.status.error)), INSPECTED_TASKS_MAX)
    errors = health_summary.latest_errors_by_slot(ended)
    whys = [health_summary.get_task_failure_reason(task, errors, context.now) for task in unsettled]
    task_health = [
        Stand(True, health_summary.compute_task_health(task, why, context.now), why)
        for task, why in zip(unsettled, whys, strict=True)
    ]
    if tasks and not wanted:
        task_health = [Stand(False, health_summary.DONE, "")]
    return _TaskSummary(
        status=compute_service_status(context.state, service),
        unsettled=unsettled,
        task_health=(*task_health, *([Stand(True, GOOD, "")] * settled)),
        errors=errors,
    )


def _is_running_normally(outline: Task) -> bool:
    """Return whether a task is running and isn't a restart of a failed task."""
    return outline.status.state is TaskState.RUNNING and not outline.attempt


def _is_desired_but_unstable(outline: Task) -> bool:
    return health_summary.should_task_run(outline) and not _is_running_normally(outline)


def _find_task_issues(context: IssueContext, service: Service) -> Iterator[Need]:
    """Yield an issue if tasks fail, can't be scheduled, are no longer restarted, or take too long to start."""
    seen, now = _summarize_tasks(context, service), context.now
    judged = tuple(zip(seen.unsettled, seen.task_health, strict=False))
    severity, why = health_summary.compute_service_health(
        replace(service, update_status=None), seen.status, seen.task_health, seen.errors
    )
    task = next((task for task, health in judged if health.standing == BAD), None)
    if severity == WAIT and seen.status.running < seen.status.desired:
        late = (task for task in seen.unsettled if task.status.state < TaskState.RUNNING)
        task = next((task for task in late if now - task.meta.created_at > STARTUP_OVERDUE_S), None)
        severity = WAIT if task is None else WARN
    if severity not in {BAD, WARN}:
        return
    finding = None if task is None else diagnose_task(context.view, task, context.placements, now)
    if task is not None and finding is not None and not why:
        why = f"{format_full_task_name(context.view, task)} waits for {finding.waits_for}"
    unsteady = sum(health.standing == BAD and task.status.state is TaskState.RUNNING for task, health in judged)
    running = max(0, seen.status.running - unsteady)
    how = (
        "fails"
        if is_job(service.spec)
        else f"runs {running} of {health_summary.format_count(seen.status.desired, 'task')}"
    )
    issue = _build_service_issue("service", service, severity, finding)
    failed = None if task is None else last_failed_predecessor(context.view, task)
    yield replace(
        issue,
        since=_last_exit_time(context, service) if task is None else _find_failure_streak_start(context, service, task),
        text=f"service {service.name} {how}: {why}",
        task=issue.task or ("" if failed is None else failed.id),
    )


def _find_failure_streak_start(context: IssueContext, service: Service, task: Task) -> float:
    """Return when a slot's current series of consecutive failures started, or the task's creation time if it has none.

    The store retains only the most recent failed tasks. This estimate assumes that earlier tasks failed at the same
    rate.
    """
    slot = context.view.get_slot_tasks(task.service_id, get_slot_key(task))
    failed = [each.status.timestamp for each in slot if each.id != task.id and each.status.state.terminal]
    failed = failed[-task.attempt :] if task.attempt else []
    if not failed:
        return task.meta.created_at
    pruned, known = task.attempt - len(failed), max(1, len(failed) - 1)
    return max(min(failed) - pruned * (max(failed) - min(failed)) / known, service.meta.created_at)


def _last_exit_time(context: IssueContext, service: Service) -> float:
    """Return when the last task exited, for a service that has no live tasks."""
    tasks = islice(context.state.tasks.get_service_tasks(service.id).values(), INSPECTED_TASKS_MAX)
    return max((task.status.timestamp for task in tasks), default=0.0)


def _build_service_issue(kind: str, service: Service, severity: str, finding: Finding | None = None) -> Need:
    found = finding or Finding(about="", state="", waits_for="")
    return Need(
        kind=kind,
        id=service.id,
        name=service.name,
        stack=get_stack_name(service),
        severity=severity,
        since=found.since,
        text=format_finding(found),
        mend=found.mend or f"`swarmctl why {service.name}`",
        task=found.failed_task,
    )
