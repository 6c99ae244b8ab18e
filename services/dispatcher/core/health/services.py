"""Collects a service's findings and issues from the other subjects. Identical findings of several tasks are merged."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.app_files import find_app_file_issues
from swarmbus.dispatcher.core.health.autoscaling import find_scaling_problems
from swarmbus.dispatcher.core.health.certificates import find_certificate_issues
from swarmbus.dispatcher.core.health.context import (
    IssueContext,
    build_service_issue,
    get_service_issue_key,
    report_finding,
)
from swarmbus.dispatcher.core.health.firewalls import find_firewall_issues
from swarmbus.dispatcher.core.health.health_part import HealthPart, get_system_task_health
from swarmbus.dispatcher.core.health.images import find_image_issues
from swarmbus.dispatcher.core.health.jobs import diagnose_cron_schedule, diagnose_overrunning_job
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer, PlacementResult
from swarmbus.dispatcher.core.health.ports import find_outage, find_traffic_issues
from swarmbus.dispatcher.core.health.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.health.releases import (
    find_release_issues,
    find_unsafe_settings_issue,
    suggest_release_rollback,
)
from swarmbus.dispatcher.core.health.sites import find_service_site_issues
from swarmbus.dispatcher.core.health.slots import INSPECTED_TASKS_MAX, find_unserved_issue, list_volume_problems
from swarmbus.dispatcher.core.health.suspects import find_crash_cause
from swarmbus.dispatcher.core.health.task_reports import (
    find_memory_kill_issues,
    find_status_issues,
)
from swarmbus.dispatcher.core.health.tasks import diagnose_task
from swarmbus.dispatcher.core.health.updates import (
    diagnose_mixed_images,
    diagnose_update,
    find_superseded_secret_issue,
    find_update_issues,
)
from swarmbus.dispatcher.core.health.volume_issues import find_volume_issues
from swarmbus.dispatcher.core.local_volumes.problems import diagnose_service_volumes
from swarmbus.dispatcher.core.local_volumes.writers import find_server, list_conflicts
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_eligible, is_slot_eligible
from swarmbus.dispatcher.core.tasks.lifecycle import CANARY_ENDED_REASON, IDLE_REASON
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.liveness import is_task_active, is_task_running
from swarmbus.kit.model.objects import Service, Task, get_job_iteration
from swarmbus.kit.model.paused_activities import is_rehearsal
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.specs import is_global, is_job
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.reasons import ReasonCode, describe_reason
from swarmbus.kit.model.status.remedy import (
    NO_REMEDY,
    Placeholder,
    get_remedy,
    host_command,
    join_remedies,
    suggest,
    swarmctl,
)
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion
from swarmbus.kit.model.workloads.constraints import HELD, parse_constraints
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off


def find_service_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    if is_background_copy(service.spec.task):
        return  # All of these jobs share a destination and an image, so their feature reports them together.
    view, about, checks = context.view, f"service {service.name}", get_system_task_health(service)
    yield from checks.find_issues(context, service)
    if not belongs_to_command(service):
        yield from find_image_issues(context, service)
    if service.spec.task.copies is not None or is_one_off(service.spec):
        return  # The command that started a move, a restore, or ``swarmctl run`` reports on its task.
    for finding in why_write_rejected(view, service, context.rejections):
        if finding.needs_user:
            yield report_finding("service", service, BAD, finding)
    problems = list_volume_problems(context, service)
    if checks.find_outage(view, service) is not None:
        unserved = checks.report_outage(context, service)
    else:
        unserved = find_unserved_issue(context, service, problems)
    if unserved is not None and unserved.task and not unserved.caused_by:
        cause = find_crash_cause(context, service, unserved.since, partial(find_outage, context))
        rollback = NO_REMEDY if cause else suggest_release_rollback(context, service, unserved.since)
        remedy = join_remedies("; ", filter(None, (get_remedy(unserved), rollback)))
        unserved = replace(unserved, caused_by=cause, **remedy.fields)
    yield from filter(None, (unserved,))
    updates = list(find_update_issues(context, service))
    yield from updates
    yield from find_unsafe_settings_issue(context, service)  # An update that was rolled back must not hide it.
    if not updates and not unserved:
        yield from find_release_issues(context, service)
    for part in load_parts(HealthPart):
        yield from part.find_outage_issues(context, service)
        if not updates and not unserved:
            yield from part.find_service_issues(context, service)
    yield from find_superseded_secret_issue(context, service)
    yield from _find_second_server_issue(context, service)
    is_held = HELD in service.spec.task.placement.constraints and is_rehearsal(view.cluster)
    for finding in (
        *(() if is_held else why_no_eligible_node(view, service, about, context.placements)),
        *diagnose_overrunning_job(view, service, context.now),
    ):
        yield report_finding("service", service, WARN, finding)
    lacks_tasks = unserved is not None and (
        unserved.is_unavailable or get_permitted_completion(service.spec) is Completion.ONCE
    )
    yield from find_traffic_issues(context, service, unserved, is_explained=lacks_tasks)
    for problem in find_scaling_problems(view, service, context.autoscaler, context.placements, context.now):
        issue = report_finding("service", service, problem.severity, problem.finding, problem.name)
        yield replace(issue, text=problem.text, caused_by=get_service_issue_key(service))
    yield from find_service_site_issues(context, service)
    yield from find_firewall_issues(context, service)
    yield from find_certificate_issues(context, service)
    yield from find_volume_issues(context, problems)
    yield from find_status_issues(context, service)
    yield from find_memory_kill_issues(context, service)
    yield from find_app_file_issues(context, service)
    yield from _find_root_task_issue(context, service)


def _find_root_task_issue(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Report a native process that runs as root, although its spec doesn't request that."""
    if service.spec.task.container.isolation != PROCESS_ISOLATION:
        return
    for task in islice(context.state.tasks_of_service(service.id).values(), INSPECTED_TASKS_MAX):
        if is_task_running(task) and (reason := get_status_reason(task.status)).code is ReasonCode.RUNS_AS_ROOT:
            text = f"service {service.name} {describe_reason(reason)}, because its node has no sandbox"
            keep = suggest("; to keep running as root, run ", swarmctl("service update --user root", service.name))
            remedy = suggest(
                "move the files, or repair the sandbox with ",
                host_command("supervisor doctor"),
                " on that node",
                "" if is_app_process(service.spec) else keep,
            )
            since = task.status.applied_at
            yield build_service_issue("service", service, WARN, text, "root", since=since, remedy=remedy)
            return


def _find_second_server_issue(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Report the older of two services that run a database on the same files.

    A write of a service can't cause that, but a new node or label can, if it satisfies the constraints of both.
    """
    if (server := find_server(context.view, service)) is None:
        return
    files = server.files
    for other in list_conflicts(server, context.writers):
        if (service.meta.created_at, service.name) < (other.meta.created_at, other.name):
            remedy = suggest(
                "dump the database from the server that your clients use, and then remove the other service with ",
                swarmctl("service rm", Placeholder("SERVICE")),
                "; its shutdown can overwrite newer rows",
            )
            text = f"service {service.name} and {other.name} both run {files.engine} on {files.data}, which corrupts it"
            yield build_service_issue(
                "service", service, BAD, text, "writers", since=other.meta.created_at, remedy=remedy
            )


def diagnose_service(view: PlannerView, service: Service, placements: PlacementAnalyzer, now: float) -> Iterator[Issue]:
    name = f"service {service.name}"
    yield from diagnose_update(view, service, name, placements)
    yield from get_system_task_health(service).diagnose(view, service)
    yield from diagnose_cron_schedule(view, service, name, now)
    yield from why_no_eligible_node(view, service, name, placements)
    yield from diagnose_mixed_images(view, service, name)
    yield from _grouped_task_findings(view, service, placements, now)
    yield from diagnose_service_volumes(view, service)


def why_no_eligible_node(
    view: PlannerView, service: Service, name: str, placements: PlacementAnalyzer
) -> Iterator[Issue]:
    """Yield a finding if a global service has no tasks because no node is eligible."""
    if not is_global(service.spec) or any(map(is_task_active, view.tasks_of_service(service.id).values())):
        return
    constraints = parse_constraints(service.spec.task.placement.constraints)
    if any(is_node_eligible(node, constraints) for node in view.nodes.values()):
        return
    placement = placements.analyze_next_task(service) or PlacementResult()
    yield Issue(
        about=name,
        state="0 tasks",
        waits_for=f"a suitable node: {placement.outage or 'no node is eligible yet'}",
        **next(map(get_remedy, placement.rejections), suggest("add nodes to the cluster")).fields,
        refusals=placement.rejections,
        nearest=placement.nearest,
        is_idle=True,
    )


class _FindingGroup(Struct):
    finding: Issue
    names: list[str] = field(default_factory=list)


def _grouped_task_findings(
    view: PlannerView, service: Service, placements: PlacementAnalyzer, now: float
) -> Iterator[Issue]:
    """Yield findings for a service's tasks. Tasks that wait for the same reason share one finding."""
    groups: dict[tuple[object, ...], _FindingGroup] = {}
    for task in _tasks_to_diagnose(view, service):
        finding = diagnose_task(view, task, placements, now)
        if finding is None:
            continue
        key = (finding.state, finding.waits_for, finding.refusals, finding.nearest)
        group = groups.setdefault(key, _FindingGroup(finding))
        group.names.append(finding.about)
        if finding.since and finding.since < group.finding.since:
            group.finding = finding
    for group in sorted(groups.values(), key=lambda group: -len(group.names)):
        about = group.names[0] if len(group.names) == 1 else f"{len(group.names)} tasks, {group.names[0]} and others"
        yield replace(group.finding, about=about)


def _tasks_to_diagnose(view: PlannerView, service: Service) -> Iterable[Task]:
    """Return the tasks that should run or should have stopped, and the newest task of each slot that has none to run."""
    current = get_job_iteration(service)
    for key, slot in view.get_tasks_by_slot(service.id).items():
        tasks = [task for task in slot.values() if task.job_iteration == current or not is_job(service.spec)]
        tasks = [task for task in tasks if task.reason != CANARY_ENDED_REASON or not task.status.state.terminal]
        is_vacant = is_slot_eligible(view, service, key) and not any(map(is_task_active, tasks[:-1]))
        for task in tasks:
            if task.reason == IDLE_REASON and task.status.state.terminal:
                continue
            state = task.status.state
            is_live = not state.terminal and (is_task_active(task) or state >= TaskState.ASSIGNED)
            if is_live or (task is tasks[-1] and is_vacant):
                yield task
