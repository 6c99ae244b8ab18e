"""Detects service problems: failing tasks, stuck jobs, failed updates, unresponsive ports, and 5xx responses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, islice, takewhile

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup_stores import Outage, find_store_node_outage, list_volumes_in_store
from swarmbus.dispatcher.core.control.diagnosis.autoscaling import find_scaling_problems
from swarmbus.dispatcher.core.control.diagnosis.canary import find_canary_problems
from swarmbus.dispatcher.core.control.diagnosis.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.control.diagnosis.remedies import format_logs_command
from swarmbus.dispatcher.core.control.diagnosis.responses import FIX_NEEDED, diagnose_responses
from swarmbus.dispatcher.core.control.diagnosis.tasks import (
    can_dependency_be_met,
    diagnose_task,
    last_failed_predecessor,
)
from swarmbus.dispatcher.core.control.diagnosis.why import (
    diagnose_overrunning_job,
    diagnose_published_ports,
    diagnose_update,
    why_no_eligible_node,
)
from swarmbus.dispatcher.core.control.issues.context import (
    STARTUP_OVERDUE_S,
    IssueContext,
    find_unavailable_node_key,
    format_finding,
    get_node_issue_key,
    get_service_issue_key,
)
from swarmbus.dispatcher.core.control.issues.volumes import find_volume_node_key
from swarmbus.dispatcher.core.control.object_lookup import format_full_task_name
from swarmbus.dispatcher.core.control.services import compute_service_status
from swarmbus.dispatcher.core.orchestrator.dependencies import list_unmet_dependencies
from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.dispatcher.core.tasks import exited_on_its_own, get_job_iteration, get_restart_policy, is_job
from swarmbus.dispatcher.core.volume_affinity import is_waiting_for_pinned_node
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status import health_summary
from swarmbus.kit.model.status.health_summary import BAD, GOOD, WAIT, WARN, TaskHealth
from swarmbus.kit.model.status.volume_waits import get_volume_wait
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.system_tasks import BackupStore, classify_system_task

DEPENDENCIES_MAX = 20
"""The maximum number of services to inspect in a chain of dependencies."""
INSPECTED_TASKS_MAX = 100
"""The maximum number of tasks to inspect per service. If more tasks are affected, they are assumed to share a cause."""
BLOCKED_S = 15.0
"""How long a task can be blocked before that counts as an issue. A normal deployment needs some of this time."""
RECOVERED_S = 60.0
"""A task that ran for this long ended a series of failures, unless that keeps happening in a slow crash loop."""
CRASH_LOOP_FAILURES_MIN = 3
"""The number of consecutive failures from which a slot can be in a slow crash loop."""
_STOPPED = frozenset({UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED})


def find_service_issues(context: IssueContext, service: Service, without_data: VolumeProblem | None) -> Iterator[Issue]:
    """Yield a service's issues. ``without_data`` describes its tasks that are waiting for a volume."""
    if service.spec.task.copies is not None or is_one_off(service.spec):
        return  # ``volumes.py`` reports on backup and volume move jobs, and ``swarmctl run`` on its own task.
    view, about = context.view, f"service {service.name}"
    for finding in why_write_rejected(view, service, context.rejections):
        if finding.needs_user:
            yield _build_service_issue("service", service, BAD, finding)
    if isinstance(store := classify_system_task(service.spec), BackupStore) and (
        outage := find_store_node_outage(view, service, store)
    ):
        yield from _find_backup_store_issues(context, service, store, outage)
    elif without_data is not None:
        text, remedy, since = without_data.what, without_data.remedy, without_data.since
        cause = find_volume_node_key(context, without_data)
        yield replace(
            _build_service_issue("service", service, BAD), text=text, remedy=remedy, since=since, caused_by=cause
        )
    else:
        yield from _find_task_issues(context, service)
    update = service.update_status
    for finding in diagnose_update(service, about, context.placements):
        assert update is not None, "an update finding implies an update status"
        if finding.is_idle or update.state in _STOPPED:
            text = f"{about}: {health_summary.format_update_message(update.message)}"
            yield replace(_build_service_issue("update", service, WARN, finding), text=text)
    yield from _find_canary_issues(context, service)
    for finding in why_no_eligible_node(view, service, about, context.placements):
        yield _build_service_issue("service", service, WARN, finding)
    for finding in diagnose_overrunning_job(view, service, context.now):
        yield _build_service_issue("service", service, WARN, finding)
    yield from _find_traffic_issues(context, service)
    yield from _find_scaling_issues(context, service)


def _find_canary_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    for name, finding in find_canary_problems(context.view, service, context.canaries, context.now):
        yield replace(_build_service_issue("update", service, WARN, finding), id=f"{service.id}:{name}")


def _find_scaling_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    for problem in find_scaling_problems(context.view, service, context.autoscaler, context.placements, context.now):
        issue = _build_service_issue("service", service, problem.severity, problem.finding)
        yield replace(
            issue, id=f"{service.id}:{problem.name}", text=problem.text, caused_by=get_service_issue_key(service)
        )


def _find_traffic_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield the issues that clients notice. If the service's tasks have an issue too, that is the cause."""
    cause = get_service_issue_key(service)
    for finding in diagnose_published_ports(context.view, service, context.gateways):
        issue = _build_service_issue("port", service, WARN, finding)
        remedy = "if its tasks are running, run `supervisor doctor` on that node to check the port"
        yield replace(issue, id=f"{service.id}:{finding.port}", remedy=remedy, caused_by=cause)
    for finding in diagnose_responses(service, context.traffic, context.now):
        issue = _build_service_issue("service", service, BAD, finding)
        text = f"{finding.about} {finding.state}: {finding.waits_for.removeprefix(FIX_NEEDED)}"
        yield replace(
            issue, id=f"{service.id}:5xx", text=text, caused_by=_find_dependency_cause(context, service) or cause
        )


def _find_backup_store_issues(
    context: IssueContext, service: Service, store: BackupStore, outage: Outage
) -> Iterator[Issue]:
    # If backup jobs use the store, ``find_backup_issues`` reports the outage for each of their volumes instead.
    if not list_volumes_in_store(context.view, service, store):
        text = f"service {service.name} cannot serve the backups in {store.path}: {outage.cause}"
        issue, cause = _build_service_issue("service", service, WARN), get_node_issue_key(NodeId(store.node_id))
        yield replace(issue, text=text, remedy=outage.remedy, since=outage.since, caused_by=cause)


class _TaskSummary(Struct, frozen=True, kw_only=True):
    """A summary of a service's tasks. Tasks that run normally are counted but not inspected."""

    status: ServiceStatus
    unsettled: tuple[Task, ...]
    task_health: tuple[TaskHealth, ...]
    """The health of each task in ``unsettled``, followed by that of all other tasks that should be running."""
    errors: Mapping[health_summary.SlotKey, str]


def _summarize_tasks(context: IssueContext, service: Service) -> _TaskSummary:
    tasks = context.state.tasks.get_service_tasks(service.id).values()
    wanted = [task for task, _, _ in tasks.iter_task_summaries() if health_summary.should_task_run(task)]
    settled = sum(map(_is_running_normally, wanted))
    unsettled: tuple[Task, ...] = ()
    ended: Iterator[Task] = iter(())
    if settled < len(wanted):
        unstable = islice(tasks.filter_by_template(_is_desired_but_unstable), INSPECTED_TASKS_MAX)
        unsettled = tuple(_without_past_failures(context, task) for task in unstable)
        ended = chain.from_iterable(context.view.get_slot_tasks(service.id, get_slot_key(task)) for task in unsettled)
    elif not wanted:
        ended = islice(tasks.filter_by_template(lambda task: bool(task.status.error)), INSPECTED_TASKS_MAX)
    errors = health_summary.latest_errors_by_slot(ended)
    whys = [health_summary.get_task_failure_reason(task, errors, context.now) for task in unsettled]
    task_health = [
        TaskHealth(True, health_summary.compute_task_health(task, why, context.now), why)
        for task, why in zip(unsettled, whys, strict=True)
    ]
    if tasks and not wanted:
        task_health = [TaskHealth(False, health_summary.DONE, "")]
    return _TaskSummary(
        status=compute_service_status(context.state, service),
        unsettled=unsettled,
        task_health=(*task_health, *([TaskHealth(True, GOOD, "")] * settled)),
        errors=errors,
    )


def _list_predecessors(context: IssueContext, task: Task) -> list[Task]:
    """Return the earlier tasks in a task's slot that the store still has, the newest first."""
    slot = context.view.get_slot_tasks(task.service_id, get_slot_key(task))
    return [each for each in reversed(slot) if each.id != task.id]


def _without_past_failures(context: IssueContext, task: Task) -> Task:
    """Reset the failure count of a task whose predecessor didn't fail but was moved, for example off a dead node."""
    before = _list_predecessors(context, task) if task.attempt else []
    return replace(task, attempt=0) if before and not exited_on_its_own(before[0]) else task


def _is_running_normally(outline: Task) -> bool:
    """Return whether a task is running and isn't a restart of a failed task."""
    return outline.status.state is TaskState.RUNNING and not outline.attempt


def _is_desired_but_unstable(outline: Task) -> bool:
    return health_summary.should_task_run(outline) and not _is_running_normally(outline)


def _find_task_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield an issue if tasks fail, can't be scheduled, are no longer restarted, or take too long to start."""
    seen, now = _summarize_tasks(context, service), context.now
    judged = tuple(zip(seen.unsettled, seen.task_health, strict=False))
    severity, why = health_summary.compute_service_health(
        replace(service, update_status=None), seen.status, seen.task_health, seen.errors
    )
    task = next((task for task, each in judged if each.health == BAD), None)
    if severity == WAIT:
        task = next((task for task in seen.unsettled if _is_start_overdue(context, service, task)), None)
        severity = WAIT if task is None else WARN
    if severity not in {BAD, WARN}:
        yield from _find_abandoned_job_issues(context, service, seen)
        yield from _find_slow_crash_loop_issues(context, service, seen)
        return
    finding = None if task is None else diagnose_task(context.view, task, context.placements, now)
    if task is not None and finding is not None and (not why or get_volume_wait(task.status)):
        why = f"{format_full_task_name(context.view, task)} waits for {finding.waits_for}"
    unsteady = sum(each.health == BAD and task.status.state is TaskState.RUNNING for task, each in judged)
    running = max(0, seen.status.running - unsteady)
    how = (
        ("fails" if task is None or task.attempt or task.status.state.terminal else "is stuck")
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
        caused_by="" if task is None else _find_task_cause(context, service, task),
    )


def _is_start_overdue(context: IssueContext, service: Service, task: Task) -> bool:
    waited_s = context.now - task.meta.created_at
    if task.status.state >= TaskState.RUNNING or waited_s <= BLOCKED_S:
        return False
    return waited_s > STARTUP_OVERDUE_S or (task.status.state is TaskState.NEW and _is_blocked(context, service))


def _is_blocked(context: IssueContext, service: Service) -> bool:
    """Return whether a service depends, directly or not, on a service that is missing, failing, or unschedulable."""
    view, waiting = context.view, [service]
    for each in islice(waiting, DEPENDENCIES_MAX):  # The loop appends to ``waiting``.
        for dependency in list_unmet_dependencies(view, each):
            awaited = view.find_service_by_name(dependency.service)
            if awaited is None or not can_dependency_be_met(view, dependency):
                return True
            seen = _summarize_tasks(context, awaited)
            severity, _ = health_summary.compute_service_health(
                replace(awaited, update_status=None), seen.status, seen.task_health, seen.errors
            )
            if severity in {BAD, WARN} or any(is_waiting_for_pinned_node(view, task) for task in seen.unsettled):
                return True
            waiting.append(awaited)
    return False


def _find_abandoned_job_issues(context: IssueContext, service: Service, seen: _TaskSummary) -> Iterator[Issue]:
    """Yield an issue if a job has completed some of its tasks, and others have failed and aren't retried."""
    if not is_job(service.spec) or seen.unsettled or seen.status.running or not seen.errors:
        return
    view, iteration = context.view, get_job_iteration(service)
    for slot in view.get_tasks_by_slot(service.id).values():
        tasks = [task for task in slot.values() if task.job_iteration == iteration]
        if tasks and all(task.status.state in {TaskState.FAILED, TaskState.REJECTED} for task in tasks):
            finding = diagnose_task(view, tasks[-1], context.placements, context.now)
            if finding is not None and finding.remedy:
                issue = _build_service_issue("service", service, BAD, finding)
                yield replace(issue, text=f"service {service.name} fails: {issue.text}")
                return


def _find_slow_crash_loop_issues(context: IssueContext, service: Service, seen: _TaskSummary) -> Iterator[Issue]:
    """Yield an issue between the crashes of a slow crash loop, so that the loop is one continuous issue.

    The loop is over when a task has run long enough for the restart policy to reset its failure count.
    """
    for task in seen.unsettled:
        ran_s = context.now - (task.status.applied_at or task.status.timestamp)
        if ran_s <= get_restart_policy(context.view, task).delay_max_s and _is_in_slow_crash_loop(context, task):
            failed = next(each for each in _list_predecessors(context, task) if each.status.error)
            count = health_summary.format_occurrence_count(task.attempt)
            cause = health_summary.format_failure_cause(failed.status.error)
            yield replace(
                _build_service_issue("service", service, WARN),
                since=_find_failure_streak_start(context, service, task),
                text=f"service {service.name} keeps crashing: failed {count}: {cause}",
                remedy=f"find the cause with {format_logs_command(service)}",
                task=failed.id,
            )
            return


def _is_in_slow_crash_loop(context: IssueContext, task: Task) -> bool:
    """Return whether a slot's tasks have repeatedly appeared to recover and then failed again."""
    if task.attempt < CRASH_LOOP_FAILURES_MIN:
        return False
    retained = _list_predecessors(context, task)[: task.attempt]
    streak = takewhile(exited_on_its_own, retained)
    relapses = sum(bool(each.status.error) and each.status.ran_s >= RECOVERED_S for each in streak)
    # Require two earlier tasks that failed after running for a while, or one if the task history retains only one
    # earlier task.
    return relapses >= (2 if len(retained) > 1 else 1)


def _find_task_cause(context: IssueContext, service: Service, task: Task) -> str:
    """Return the key of the issue that would explain why a task isn't running, or an empty string."""
    placement = context.placements.of(task) if task.status.state is TaskState.PENDING else None
    if placement is not None:
        return find_unavailable_node_key(context, placement.unavailable_matches)
    return find_unavailable_node_key(context, (task.node_id,)) or _find_dependency_cause(context, service)


def _find_dependency_cause(context: IssueContext, service: Service) -> str:
    """Return the issue key of a service's first dependency that isn't met or is on an unresponsive node."""
    unmet = list_unmet_dependencies(context.view, service)
    for dependency in service.spec.depends_on:
        awaited = context.view.find_service_by_name(dependency.service)
        if awaited is not None and (dependency in unmet or compute_service_status(context.state, awaited).unknown):
            return get_service_issue_key(awaited)
    return ""


def _find_failure_streak_start(context: IssueContext, service: Service, task: Task) -> float:
    """Return when a slot's current series of consecutive failures started, or the task's creation time if it has none.

    The store retains only the most recent failed tasks. This estimate assumes that earlier tasks failed at the same
    rate.
    """
    failed: list[float] = []
    is_slow_loop = _is_in_slow_crash_loop(context, task)
    for earlier in _list_predecessors(context, task)[: task.attempt]:
        if not exited_on_its_own(earlier):
            return min(failed, default=task.meta.created_at)
        failed.append(earlier.status.timestamp)
        if earlier.status.ran_s >= RECOVERED_S and not is_slow_loop:
            return earlier.status.timestamp
    if not failed:
        return task.meta.created_at
    pruned, known = task.attempt - len(failed), max(1, len(failed) - 1)
    return max(min(failed) - pruned * (max(failed) - min(failed)) / known, service.meta.created_at)


def _last_exit_time(context: IssueContext, service: Service) -> float:
    """Return when the last task exited, for a service that has no live tasks."""
    tasks = islice(context.state.tasks.get_service_tasks(service.id).values(), INSPECTED_TASKS_MAX)
    return max((task.status.timestamp for task in tasks), default=0.0)


def _build_service_issue(kind: str, service: Service, severity: str, finding: Finding | None = None) -> Issue:
    found = finding or Finding(about="", state="", waits_for="")
    return Issue(
        kind=kind,
        id=service.id,
        name=service.name,
        stack=get_stack_name(service),
        severity=severity,
        since=found.since,
        text=format_finding(found),
        remedy=found.remedy or f"run `swarmctl why {service.name}`",
        task=found.failed_task,
    )
