"""Detects a service whose tasks fail, can't start, aren't restarted, or aren't reachable.

Invariant: a long-running service without such an issue has its desired tasks running and routed, or is still starting
them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from heapq import nlargest
from itertools import chain, islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import (
    format_full_task_name,
)
from swarmbus.dispatcher.core.control.services import compute_service_status
from swarmbus.dispatcher.core.health.context import (
    STARTUP_OVERDUE_S,
    IssueContext,
    build_service_issue,
    find_unavailable_node_key,
    get_service_issue_key,
    is_node_down,
)
from swarmbus.dispatcher.core.health.nodes import find_condition_issue
from swarmbus.dispatcher.core.health.releases import suggest_release_rollback, was_job_left_behind
from swarmbus.dispatcher.core.health.remedies import (
    format_logs_command,
    format_restart_command,
    suggest_exit_fix,
)
from swarmbus.dispatcher.core.health.tasks import (
    can_dependency_be_met,
    diagnose_engine_wait,
    diagnose_task,
    is_finished_work,
    is_outlived,
    last_failed_predecessor,
    list_predecessors,
)
from swarmbus.dispatcher.core.health.volume_issues import find_volume_node_key
from swarmbus.dispatcher.core.local_volumes.affinity import is_waiting_for_pinned_node
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.dispatcher.core.routing.routes import find_unrouted_port
from swarmbus.dispatcher.core.tasks.dependencies import list_unmet_dependencies
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_slot_eligible
from swarmbus.dispatcher.core.tasks.exit_reason import describe_exit, describe_task_location
from swarmbus.dispatcher.core.tasks.lifecycle import (
    RECOVERED_S,
    exited_on_its_own,
    get_restart_policy,
    is_stopped_for_sleep,
    may_restart,
    restart_delay,
)
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.task_reports import OUT_OF_MEMORY_S
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_active, is_task_running
from swarmbus.kit.model.objects import Service, Task, format_node_name, get_job_iteration
from swarmbus.kit.model.specs import ReplicatedJob, is_global, is_job
from swarmbus.kit.model.states import RestartCondition, TaskState
from swarmbus.kit.model.status.health_summary import (
    BAD,
    STEADY_S,
    WARN,
    compute_task_health,
    describe_exit_cause,
    describe_failure_streak,
    get_slot_key,
    get_task_failure_reason,
    has_regained_directory,
    latest_errors_by_slot,
    should_task_run,
)
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, get_remedy, suggest
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.storage.local_volumes import has_mounts
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, has_exited_as_planned
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date

DEPENDENCIES_MAX = 20
"""The maximum number of services to inspect in a chain of dependencies."""
INSPECTED_TASKS_MAX = 100
"""The maximum number of tasks to inspect per service. If more tasks are affected, they are assumed to share a cause."""
BLOCKED_S = 15.0
"""How long a task can be blocked before that counts as an issue. A normal deployment needs some of this time."""
CRASH_LOOP_FAILURES_MIN = 3
"""The number of consecutive failures from which a slot can be in a slow crash loop."""


class _Problem(NamedTuple):
    """Why a slot doesn't serve."""

    task: Task
    cause: str
    """The part of ``text`` that slots with the same problem share."""
    text: str
    severity: str = BAD
    remedy: Remedy = NO_REMEDY
    is_planned: bool = False
    """Whether the task exited with code 0, as its restart policy permits, and left a published port unserved."""


def find_task_issue(context: IssueContext, service: Service) -> Issue | None:
    """Return the issue of a service's tasks, if they have one. It describes the most common problem."""
    detectors = (_find_tasks_on_failed_nodes, _find_failures, _find_unrouted_tasks)
    found = [*detect(context, service) for detect in detectors]
    problems = (
        [each for each in found if not each.is_planned]
        or list(islice(_find_overdue_starts(context, service), 1))
        or found
    )
    if not problems:
        return _find_crash_loop(context, service) or _find_recent_memory_kill(context, service)
    causes = Counter(each.cause for each in problems)
    common = (each for each in problems if each.cause == causes.most_common(1)[0][0])
    task, _, why, severity, remedy, is_planned = max(common, key=lambda each: each.task.attempt)
    why += f" (and {format_count(len(causes) - 1, 'other reason')})" if len(causes) > 1 else ""
    status = compute_service_status(context.state, service)
    running = max(0, status.running - len({each.task.id for each in found if is_task_running(each.task)}))
    # An abandoned slot of a global service isn't among its desired tasks.
    desired = status.desired + sum(is_global(service.spec) and not is_task_active(each.task) for each in found)
    how = f"runs {running} of {format_count(desired, 'task')}"
    if is_job(service.spec):
        how = "fails" if task.attempt or task.status.state.terminal else "is stuck"
    is_serving = running >= desired and not is_job(service.spec)
    finding = diagnose_task(context.view, task, context.placements, context.now)
    failed = task if task.status.state.terminal else last_failed_predecessor(context.view, task)
    caused_by, node_remedy = _find_task_cause(context, service, task)
    return replace(
        _build_issue(service, WARN if is_serving else severity, f"{how}: {why}"),
        since=_find_failure_streak_start(context, service, task),
        **(remedy or node_remedy or get_remedy(finding) or _suggest_fix(context, service, task)).fields,
        task=failed.id if failed is not None and failed.status.state is not TaskState.REJECTED else "",
        caused_by=caused_by,
        is_unavailable=not is_serving and not is_planned,
    )


def _build_issue(service: Service, severity: str, text: str) -> Issue:
    return build_service_issue("service", service, severity, f"service {service.name} {text}")


def _list_unsettled_tasks(context: IssueContext, service: Service) -> Iterator[Task]:
    """Yield the tasks that should run, except those that run and didn't replace a failed task."""
    tasks = context.state.tasks.get_service_tasks(service.id).values()
    unsettled = tasks.filter_by_template(
        lambda task: should_task_run(task) and (task.status.state is not TaskState.RUNNING or task.attempt > 0)
    )
    stopped = unsettled.filter_by_template(lambda task: task.status.state is not TaskState.RUNNING)
    restarted = unsettled.filter_by_template(lambda task: task.status.state is TaskState.RUNNING)
    # A task keeps its attempt count after it has recovered, so the newest ones are the likeliest to fail again.
    newest = nlargest(INSPECTED_TASKS_MAX, restarted, key=lambda task: task.meta.created_at)
    return chain(islice(stopped, INSPECTED_TASKS_MAX), newest)


def _find_tasks_on_failed_nodes(context: IssueContext, service: Service) -> Iterator[_Problem]:
    """Yield the tasks whose status is outdated: they were running when their node or its engine went down."""
    failed, tasks = context.failed_nodes, context.state.tasks.get_service_tasks(service.id).values()
    summaries = tasks.iter_task_summaries() if failed else ()
    for node_id in dict.fromkeys(
        node_id for task, _, node_id in summaries if node_id in failed and is_task_running(task)
    ):
        node = failed[node_id]
        for task in context.state.tasks_of_node(node.id).values():
            if task.service_id != service.id or not is_task_running(task):
                continue
            if is_node_down(node):
                text = f"node {format_node_name(node)} is {format_node_state(node).lower()}"
                yield _Problem(task, "node down", text)
            elif (finding := diagnose_engine_wait(context.view, task, node)) is not None:
                # With live restore, the container may still serve.
                yield _Problem(task, "engine down", f"it waits for {finding.waits_for}", WARN)


def _find_failures(context: IssueContext, service: Service) -> Iterator[_Problem]:
    """Yield the tasks that fail or can't be scheduled, and those that have stopped and aren't replaced."""
    for task in _list_unsettled_tasks(context, service):
        errors = latest_errors_by_slot(list_predecessors(context.view, task), partial(has_exited_as_planned, service))
        why = get_task_failure_reason(task, errors, context.now)
        if why and compute_task_health(task, why, context.now) == BAD:
            if get_status_reason(task.status).code is ReasonCode.VOLUME_IN_USE:
                why = _describe_wait(context, task)
            elif task.status.state is TaskState.PENDING and (found := context.placements.of(task)) and found.outage:
                why = f"{found.outage}, so {why}"
            before = next((each.text for each in errors.get(get_slot_key(task), ())), "")
            yield _Problem(task, before if before and why.endswith(before) else why, why)
    view, now = context.view, context.now
    abandoned = (
        each for each in _find_abandoned_tasks(context, service) if not is_finished_work(view, service, each, now)
    )
    for task in islice(abandoned, INSPECTED_TASKS_MAX):
        cause = describe_exit_cause(task) or describe_exit(task) or "its node stopped it"
        is_planned = has_exited_as_planned(service, task) and not is_outlived(view, task, now)
        outlook = " in its last run" if get_cron_schedule(service) else "; it will not be restarted"
        yield _Problem(task, cause, cause + outlook, WARN if is_planned else BAD, is_planned=is_planned)


def _find_abandoned_tasks(context: IssueContext, service: Service) -> Iterator[Task]:
    """Yield the last task of each slot that the restart policy leaves empty."""
    view, mode = context.view, service.spec.mode
    policies = (each.task.restart for each in view.get_spec_versions(service.id).values())
    if all(each.condition is RestartCondition.ANY and not each.max_attempts for each in policies):
        return
    for key, slot in view.get_tasks_by_slot(service.id).items():
        iteration = get_job_iteration(service)
        if get_cron_schedule(service):  # A failed run counts until a later one has finished.
            active = {task.job_iteration for task in slot.values() if should_task_run(task)}
            is_used = not isinstance(mode, ReplicatedJob) or int(key) <= mode.total_completions
            ended = {task.job_iteration for task in slot.values() if is_used and task.desired_state < TaskState.REMOVE}
            iteration = max(ended - active, default=iteration)
        tasks = [task for task in slot.values() if task.job_iteration == iteration]
        if (
            tasks
            and all(task.desired_state is TaskState.SHUTDOWN for task in tasks)
            and not is_stopped_for_sleep(tasks[-1])
            and not (is_job(service.spec) and any(task.status.state is TaskState.COMPLETE for task in tasks))
            and is_slot_eligible(view, service, key)
            and not may_restart(view, tasks[-1], tasks, context.now)
            and not was_job_left_behind(context, service)
        ):
            yield tasks[-1]


def _find_unrouted_tasks(context: IssueContext, service: Service) -> Iterator[_Problem]:
    """Yield the running tasks to which gateways can't send the clients of a published port."""
    if not service.spec.endpoint.ports:
        return
    specs = context.state.get_spec_versions(service.id).values()
    wanted = {(port.target_port, port.protocol) for spec in specs for port in spec.endpoint.ports}
    tasks = context.state.tasks.get_service_tasks(service.id).values()
    for task in tasks.filter_by_template(
        lambda each: (
            is_task_running(each) and not wanted <= {(port.target_port, port.protocol) for port in each.status.ports}
        )
    ):
        template = context.state.spec(service.id, task.spec_version)
        if template is not None and (port := find_unrouted_port(task, template.endpoint.ports)):
            text = f"{describe_task_location(context.view, task)} has no address for port {port.target_port}"
            remedy = suggest("attach the service to a network that isn't internal, or don't publish the port")
            yield _Problem(task, "no address", text, remedy=remedy)


def _find_overdue_starts(context: IssueContext, service: Service) -> Iterator[_Problem]:
    for task in _list_unsettled_tasks(context, service):
        waited_s = context.now - task.meta.created_at - _get_planned_delay(context, service, task)
        if task.status.state < TaskState.RUNNING and waited_s > BLOCKED_S:
            is_new = task.status.state is TaskState.NEW
            if waited_s > STARTUP_OVERDUE_S or (is_new and _is_blocked(context, service, task)):
                yield _Problem(task, "", _describe_wait(context, task), WARN)


def _get_planned_delay(context: IssueContext, service: Service, task: Task) -> float:
    """Return the seconds that a periodic service's task is meant to wait for its run."""
    if is_job(service.spec) or get_permitted_completion(service.spec) is not Completion.PERIODIC:
        return 0.0
    # A task that was moved off its node while it waited never ran, so it doesn't end the schedule.
    last = next(filter(exited_on_its_own, list_predecessors(context.view, task)), None)
    if last is None:  # The cluster may retain no finished tasks.
        return service.spec.task.restart.delay_s if task.desired_state is TaskState.READY else 0.0
    return restart_delay(get_restart_policy(context.view, last), last) if has_exited_as_planned(service, last) else 0.0


def _describe_wait(context: IssueContext, task: Task) -> str:
    finding = diagnose_task(context.view, task, context.placements, context.now)
    return f"{format_full_task_name(context.view, task)} waits for {finding.waits_for if finding else 'its start'}"


def _is_blocked(context: IssueContext, service: Service, task: Task) -> bool:
    """Return whether a new task needs a user's action, or depends on a service that is missing, failing, or stuck."""
    view, waiting = context.view, [service]
    if not list_unmet_dependencies(view, service):
        finding = diagnose_task(view, task, context.placements, context.now)
        return finding is not None and bool(finding.remedy) and (finding.needs_user or not finding.volume)
    for each in islice(waiting, DEPENDENCIES_MAX):  # The loop appends to ``waiting``.
        for dependency in list_unmet_dependencies(view, each):
            awaited = view.find_service_by_name(dependency.service)
            if awaited is None or not can_dependency_be_met(view, dependency) or any(_find_failures(context, awaited)):
                return True
            if any(is_waiting_for_pinned_node(view, other) for other in _list_unsettled_tasks(context, awaited)):
                return True
            waiting.append(awaited)
    return False


def _suggest_fix(context: IssueContext, service: Service, task: Task) -> Remedy:
    """Return the remedy for a task whose current state suggests none, such as the replacement of a failed task."""
    slot = [task, *(list_predecessors(context.view, task) if task.attempt else ())]
    # The view can already have the task's own replacement, whose write is in flight.
    ended = next((each for each in slot if each.status.state.terminal), None)
    if ended is not None and describe_exit_cause(ended):
        return suggest_exit_fix(service, ended)
    logs = (
        suggest("check ", format_logs_command(service))
        if task.status.state >= TaskState.STARTING
        else suggest("check its node")
    )
    return suggest(logs, ", or replace the task with ", format_restart_command(service))


def _find_crash_loop(context: IssueContext, service: Service) -> Issue | None:
    """Return an issue between the crashes of a crash loop, so that the loop is one continuous issue.

    The loop is over when a task has run twice as long as its predecessor. A slow loop is over only when the restart
    policy resets the failure count.
    """
    for task in _list_unsettled_tasks(context, service):
        before = list_predecessors(context.view, task) if _has_failed_repeatedly(context, service, task) else []
        causes = latest_errors_by_slot(before, partial(has_exited_as_planned, service)).get(get_slot_key(task), ())
        if not causes or not all(each.text for each in causes[: min(task.attempt, CRASH_LOOP_FAILURES_MIN)]):
            continue
        if has_regained_directory(task, causes):
            continue
        ran_s = context.now - get_task_finish_time(task)
        is_recent = ran_s / 2 <= before[0].status.ran_s < RECOVERED_S or _is_in_slow_crash_loop(context, service, task)
        if is_recent and ran_s <= get_restart_policy(context.view, task).delay_max_s:
            return replace(
                _build_issue(service, WARN, f"keeps crashing: {describe_failure_streak(task.attempt, causes)}"),
                since=_find_failure_streak_start(context, service, task),
                **suggest_exit_fix(service, before[0]).fields,
                task=before[0].id,
            )
    return None


def _find_recent_memory_kill(context: IssueContext, service: Service) -> Issue | None:
    """Return an issue for a recent out-of-memory kill. An update of the service's tasks supersedes it."""
    tasks = context.state.tasks.get_service_tasks(service.id).values()
    task = max(tasks.filter_by_template(_was_killed_for_memory), key=get_task_finish_time, default=None)
    if task is None or context.now - get_task_finish_time(task) > OUT_OF_MEMORY_S:
        return None
    if not is_task_up_to_date(task, service, context.state.spec(service.id, task.spec_version)):
        return None
    text = f"lost a task: {describe_task_location(context.view, task)} was {describe_exit_cause(task)}"
    issue = _build_issue(service, WARN, text)
    return replace(issue, since=get_task_finish_time(task), **suggest_exit_fix(service, task).fields, task=task.id)


def _was_killed_for_memory(task: Task) -> bool:
    return task.status.state is TaskState.FAILED and get_status_reason(task.status).code is ReasonCode.OUT_OF_MEMORY


def _has_failed_repeatedly(context: IssueContext, service: Service, task: Task) -> bool:
    """Return whether a task follows enough failures for a crash loop. After a release, two late ones suffice."""
    if task.attempt != CRASH_LOOP_FAILURES_MIN - 1:
        return task.attempt >= CRASH_LOOP_FAILURES_MIN
    if context.now - get_task_finish_time(task) > get_restart_policy(context.view, task).delay_max_s:
        return False  # A task keeps its attempt count after it has recovered.
    is_late = all(each.status.ran_s >= STEADY_S for each in list_predecessors(context.view, task)[: task.attempt])
    return is_late and bool(suggest_release_rollback(context, service, task.meta.created_at))


def _is_in_slow_crash_loop(context: IssueContext, service: Service, task: Task) -> bool:
    """Return whether a slot's tasks have repeatedly appeared to recover and then failed again."""
    if not _has_failed_repeatedly(context, service, task):
        return False
    retained = list_predecessors(context.view, task)[: task.attempt]
    streak = takewhile(exited_on_its_own, retained)
    relapses = sum(bool(each.status.error) and each.status.ran_s >= RECOVERED_S for each in streak)
    # Require two earlier tasks that failed after running for a while, or one if the task history retains only one
    # earlier task.
    return relapses >= (2 if len(retained) > 1 else 1)


def _find_task_cause(context: IssueContext, service: Service, task: Task) -> tuple[str, Remedy]:
    """Return the key of the issue that would explain why a task isn't running, and its remedy if no other one helps."""
    placement = context.placements.of(task) if task.status.state is TaskState.PENDING else None
    nodes = (task.node_id,) if placement is None else placement.unavailable_matches
    condition = find_condition_issue(context, nodes, service.spec.task)
    if condition is not None and not (placement and placement.outage):
        return condition.key, NO_REMEDY if condition.kind == "disk" else get_remedy(condition)
    key = find_unavailable_node_key(context, nodes)
    return key or ("" if placement else find_dependency_cause(context, service)), NO_REMEDY


def find_dependency_cause(context: IssueContext, service: Service) -> str:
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
    failed = [task.status.timestamp] if task.status.state.terminal else []
    is_slow_loop = _is_in_slow_crash_loop(context, service, task)
    for earlier in list_predecessors(context.view, task)[: task.attempt]:
        if not exited_on_its_own(earlier) or has_exited_as_planned(service, earlier):
            return min(failed, default=task.meta.created_at)
        failed.append(earlier.status.timestamp)
        if earlier.status.ran_s >= RECOVERED_S and not is_slow_loop:
            return earlier.status.timestamp
    if not failed:
        return task.meta.created_at
    pruned, known = max(0, task.attempt - len(failed)), max(1, len(failed) - 1)
    return max(min(failed) - pruned * (max(failed) - min(failed)) / known, service.meta.created_at)


def list_volume_problems(context: IssueContext, service: Service) -> list[VolumeProblem]:
    may_have_volumes = any(has_mounts(each.task) for each in context.view.get_spec_versions(service.id).values())
    return [each for each in context.volume_problems if each.service == service.name] if may_have_volumes else []


def find_unserved_issue(context: IssueContext, service: Service, problems: Sequence[VolumeProblem]) -> Issue | None:
    """Return the issue of a service whose tasks wait for their data, or else that of its tasks."""
    if (without_data := next((each for each in problems if each.tasks), None)) is None:
        return find_task_issue(context, service)
    issue = build_service_issue(
        "service", service, BAD, without_data.what, since=without_data.since, remedy=get_remedy(without_data)
    )
    return replace(issue, caused_by=find_volume_node_key(context, without_data), is_unavailable=True)
