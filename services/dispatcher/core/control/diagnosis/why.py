"""Implements ``swarmctl why``. It looks up the service, task, or node that the user named, and collects findings.

A finding is one reason that the object hasn't reached its desired state. Identical findings for several tasks are
merged.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.control.backup_status import find_worst_backup_problem
from swarmbus.dispatcher.core.control.backup_stores import (
    find_store_node_outage,
    iter_backup_stores,
    list_volumes_in_store,
)
from swarmbus.dispatcher.core.control.diagnosis.autoscaling import explain_scaling, find_scaling_problems
from swarmbus.dispatcher.core.control.diagnosis.canary import (
    explain_canary,
    find_canary_problems,
    format_canary_commands,
)
from swarmbus.dispatcher.core.control.diagnosis.certificates import diagnose_certificates
from swarmbus.dispatcher.core.control.diagnosis.placement import PlacementAnalyzer, PlacementResult
from swarmbus.dispatcher.core.control.diagnosis.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.control.diagnosis.remedies import format_logs_command, format_restart_command
from swarmbus.dispatcher.core.control.diagnosis.responses import diagnose_responses
from swarmbus.dispatcher.core.control.diagnosis.tasks import diagnose_task
from swarmbus.dispatcher.core.control.diagnosis.volumes import (
    VolumeWaitReason,
    iter_blocked_wakes,
    iter_wrong_copy_problems,
    tasks_waiting_for_node,
)
from swarmbus.dispatcher.core.control.object_lookup import (
    find_node,
    find_service,
    find_task,
    format_full_task_name,
    format_name_list,
    format_node_reference,
)
from swarmbus.dispatcher.core.orchestrator.global_mode import is_node_eligible, is_slot_eligible
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule, is_job_run_active
from swarmbus.dispatcher.core.orchestrator.rolling_update import WAITING
from swarmbus.dispatcher.core.planning.control_loop import Key, PlannerView, can_node_keep_tasks
from swarmbus.dispatcher.core.planning.rejected_writes import RejectedWrite
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.sessions.route_policies import find_login_route_key, read_password_hashes
from swarmbus.dispatcher.core.sessions.traffic import TrafficHistory
from swarmbus.dispatcher.core.tasks import (
    CANARY_ENDED_REASON,
    IDLE_REASON,
    get_job_iteration,
    is_job,
    is_standalone_container_task,
    is_task_active,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.diagnosis import Finding, WhyReply
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.volumes import BACKUP_UNREACHABLE
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.languages.cron import parse_cron, parse_zone
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_policies import HTPASSWD_HINT, parse_forward_auth
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.specs import Global, GlobalJob
from swarmbus.kit.model.states import Availability, NodeState, Overlap, TaskState, UpdateState
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.workloads.canary import CANARY_FAILED, is_waiting_for_promotion
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.model.workloads.images_in_use import describe_running_images
from swarmbus.kit.model.workloads.system_tasks import Backup, classify_system_task
from swarmbus.kit.state.view import StoreView

# Explains that a port responds with status 503 because of maintenance mode, or because its login can't be checked.


def diagnose_port_policies(view: StoreView, service: Service) -> Iterator[Finding]:
    about = f"service {service.name}"
    for port in () if service.endpoint is None else service.endpoint.ports:
        http = effective_port(port, service.spec.annotations.labels).ingress.http
        if http is None:
            continue
        effect = f"port {port.published_port} responds to every request with status 503"
        if http.maintenance:
            remedy = "remove the port's maintenance option or label"
            yield Finding(
                about=about, state="in maintenance mode", waits_for=f"maintenance to end: {effect}", remedy=remedy
            )
        if http.basic_auth_secret and not read_password_hashes(view, http.basic_auth_secret):
            waits_for = f"a valid htpasswd file in secret {http.basic_auth_secret}: {effect}"
            yield Finding(about=about, state="cannot check logins", waits_for=waits_for, remedy=HTPASSWD_HINT)
        if (login := parse_forward_auth(http.forward_auth)) and not find_login_route_key(view, http.forward_auth):
            yield Finding(
                about=about,
                state="cannot check logins",
                waits_for=f"service {login.service} to publish its port {login.port}: {effect}",
                remedy=f"run {login.service} with that port published in ingress mode, without h2c or TLS passthrough",
            )


_FAILED_TASK_PATTERN = re.compile(r"termination of task (\w+)")
"""Matches the task ID in the status message of a failed update (``orchestrator/rolling_update.py``)."""
_UPDATE_IN_PROGRESS = frozenset({UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED})
OVERRUN_MIN_S, OVERRUN_MAX_S = 600.0, 3600.0
"""A run is overdue when it has blocked two runs, or one for the maximum time. It always gets the minimum time."""
FINDINGS_MAX = 20
"""The maximum number of findings in a reply."""


def find_service_task_or_node(view: StoreView, ref: str) -> Service | Task | Node:
    """Return the service, task, or node that ``ref`` names. Raises NotFound, or FailedPrecondition if ambiguous."""
    ambiguous: SwarmError | None = None
    finders: tuple[Callable[[StoreView, str], Service | Task | Node], ...] = (find_service, find_task, find_node)
    for find in finders:
        try:
            return find(view, ref)
        except NotFound:
            continue
        except FailedPrecondition as error:
            ambiguous = error
    raise ambiguous or NotFound(f"no such service, task, or node: {ref!r}")


def why(
    view: PlannerView,
    ref: str,
    now: float,
    scheduler: SchedulerState | None = None,
    gateways: Mapping[NodeId, Sequence[PortProblem]] = {},
    rejections: Mapping[Key, RejectedWrite] = {},
    *,
    traffic: TrafficHistory | None = None,
    autoscaler: AutoscaleLoop | None = None,
    canaries: CanaryLoop | None = None,
) -> WhyReply:
    """Explain why an object has not reached its desired state.

    ``scheduler`` is the state of the leader's scheduler, if available. ``gateways`` has the port problems that each
    node's gateway reported. ``rejections`` has the writes that the store rejected.
    """
    obj = find_service_task_or_node(view, ref)
    placements = PlacementAnalyzer(view, scheduler)
    match obj:
        case Service():
            found = [
                *why_write_rejected(view, obj, rejections),
                *diagnose_service(view, obj, placements, now),
                *_diagnose_service_volumes(view, obj),
                *(finding for _, finding in find_canary_problems(view, obj, canaries, now)),
                *diagnose_certificates(view, obj, now),
                *diagnose_port_policies(view, obj),
                *diagnose_published_ports(view, obj, gateways),
                *diagnose_responses(obj, traffic, now),
                *(each.finding for each in find_scaling_problems(view, obj, autoscaler, placements, now)),
            ]
            notes = (*explain_canary(view, obj, canaries, now), *explain_scaling(view, obj, autoscaler, now))
            return WhyReply(noun="service", name=obj.name, findings=tuple(found[:FINDINGS_MAX]), notes=notes)
        case Node():
            found = [
                *why_write_rejected(view, obj, rejections),
                *diagnose_node(view, obj, placements, now),
                *_diagnose_node_gateway(view, obj, gateways.get(obj.id, ())),
            ]
            return WhyReply(noun="node", name=obj.name or obj.id, findings=tuple(found[:FINDINGS_MAX]))
        case Task():
            finding = diagnose_task(view, obj, placements, now)
            found = [*why_write_rejected(view, obj, rejections), *(() if finding is None else (finding,))]
            return WhyReply(noun="task", name=format_full_task_name(view, obj), findings=tuple(found))


def diagnose_service(
    view: PlannerView, service: Service, placements: PlacementAnalyzer, now: float
) -> Iterator[Finding]:
    name = f"service {service.name}"
    yield from diagnose_update(service, name, placements)
    yield from _diagnose_backup_job(view, service, name)
    yield from _diagnose_cron_schedule(view, service, name, now)
    yield from why_no_eligible_node(view, service, name, placements)
    yield from _why_mixed_images(view, service, name)
    yield from _grouped_task_findings(view, service, placements, now)


def diagnose_node(view: PlannerView, node: Node, placements: PlacementAnalyzer, now: float) -> Iterator[Finding]:
    name = f"node {node.name or node.id}"
    state = f"{format_node_state(node).lower()}, {node.spec.availability.value}"
    live = (t for t in view.tasks_of_node(node.id).values() if not t.status.state.terminal)
    tasks = [task for task in live if not is_standalone_container_task(view, task)]
    if node.backed_up_at is not None:
        remedy = (
            f"join the host with its state directory, or run `swarmctl node rm {node.id}` if it is permanently lost"
        )
        yield Finding(about=name, state=state, waits_for="its host to join the restored cluster", remedy=remedy)
    elif node.status.state is not NodeState.READY:
        message = f" ({node.status.message})" if node.status.message else ""
        yield Finding(
            about=name,
            state=state,
            waits_for=f"its agent to register{message}",
            since=node.status.since,
            remedy="start the node's supervisor, and check that it can reach a manager",
        )
    if node.spec.availability is Availability.DRAIN and tasks:
        waits_for = f"{len(tasks)} tasks to move off the node"
        remedy = f"run `swarmctl node ps {format_node_reference(view, node.id)}` to see the remaining tasks"
        yield Finding(about=name, state=state, waits_for=waits_for, remedy=remedy)
    elif node.spec.availability is not Availability.ACTIVE:
        yield Finding(
            about=name,
            state=state,
            waits_for=f"user action: the node accepts no tasks because it is {_availability_label(node.spec.availability)}",
            remedy=f"run `swarmctl node activate {format_node_reference(view, node.id)}`",
        )
    if not can_node_keep_tasks(node):
        yield from _diagnose_pinned_volumes(view, node, placements, now)
    for service, store in iter_backup_stores(view):
        volumes = list_volumes_in_store(view, service, store) if store.node_id == node.id else ()
        if volumes and (outage := find_store_node_outage(view, service, store, volumes[0])):
            yield Finding(
                about=f"the backups of {format_name_list(volumes)}",
                state=BACKUP_UNREACHABLE,
                waits_for=f"the node that stores them: {outage.cause}",
                since=outage.since,
                remedy=outage.remedy,
                backups_of=format_name_list(volumes),
            )
    if node.role is not node.spec.desired_role:
        waits_for = f"its role to become {node.spec.desired_role.value}: it needs a new certificate first"
        yield Finding(about=name, state=f"role {node.role.value}", waits_for=waits_for)


def _diagnose_pinned_volumes(
    view: PlannerView, node: Node, placements: PlacementAnalyzer, now: float
) -> Iterator[Finding]:
    """Yield the tasks and sleeping services that can't run without an unavailable node, which has their volumes."""
    for task in tasks_waiting_for_node(view, node.id):
        finding = diagnose_task(view, task, placements, now)
        if finding is not None and finding.volume:
            yield finding
    for service, volume, wait in iter_blocked_wakes(view):
        if volume.node_id == node.id:
            yield _build_blocked_wake_finding(service, wait)


def _diagnose_service_volumes(view: PlannerView, service: Service) -> Iterator[Finding]:
    """Yield the volume problems of a service whose tasks are in their desired state."""
    if not service.spec.task.container.mounts:
        return
    yield from (
        _build_blocked_wake_finding(each, wait) for each, _, wait in iter_blocked_wakes(view) if each.id == service.id
    )
    for problem in iter_wrong_copy_problems(view):
        if problem.service == service.name:
            waits_for = f"user action: {problem.what}"
            yield Finding(about=f"service {service.name}", state="running", waits_for=waits_for, remedy=problem.remedy)


def _build_blocked_wake_finding(service: Service, wait: VolumeWaitReason) -> Finding:
    about = f"service {service.name}"
    return Finding(about=about, state="asleep", waits_for=wait.waits_for, remedy=wait.remedy, volume=wait.volume)


def diagnose_update(service: Service, name: str, placements: PlacementAnalyzer) -> Iterator[Finding]:
    status = service.update_status
    if status is None or status.state is UpdateState.COMPLETED:
        return
    failed = _FAILED_TASK_PATTERN.search(status.message)
    if status.state is UpdateState.ROLLBACK_COMPLETED:
        if failed is not None or CANARY_FAILED in status.message:
            yield Finding(
                about=name,
                state=status.state.value,
                waits_for=f"nothing: the last update failed and was rolled back, {status.message.partition(', ')[2]}",
                since=status.completed_at,
                remedy="fix the cause, then update the service again",
                failed_task="" if failed is None else failed[1],
            )
        return
    if WAITING in status.message:
        placement = placements.analyze_next_task(service) or PlacementResult()
        remedies = (*(rejection.remedy for rejection in placement.rejections[:1]), *_suggest_rollback(service))
        yield Finding(
            about=name,
            state=status.state.value,
            waits_for="a suitable node for a new task; the old tasks keep running until then",
            since=status.started_at,
            remedy=", or ".join(remedies),
            refusals=placement.rejections,
            nearest=placement.nearest,
            is_idle=True,
        )
        return
    if is_waiting_for_promotion(service):
        yield Finding(
            about=name,
            state=status.state.value,
            waits_for=f"user action: {status.message}",
            since=service.meta.updated_at,
            remedy=format_canary_commands(service),
        )
        return
    paused = status.state in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}
    remedies = (
        f"resume it with `swarmctl service resume {service.name}`",
        "change the spec",
        *_suggest_rollback(service),
    )
    yield Finding(
        about=name,
        state=status.state.value,
        waits_for=("user action: " if paused else "the update to complete: ") + status.message,
        since=max(status.started_at, service.meta.updated_at) if paused else status.started_at,
        remedy=", or ".join(remedies) if paused else "",
        failed_task="" if failed is None else failed[1],
    )


def _suggest_rollback(service: Service) -> tuple[str, ...]:
    """Return the remedy of a rollback, or nothing if there is no earlier spec or a rollback is what has stalled."""
    state = None if service.update_status is None else service.update_status.state
    if service.previous_spec is None or state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED}:
        return ()
    return (f"roll back with `swarmctl service rollback {service.name}`",)


def why_no_eligible_node(
    view: PlannerView, service: Service, name: str, placements: PlacementAnalyzer
) -> Iterator[Finding]:
    """Yield a finding if a global service has no tasks because no node is eligible."""
    if not isinstance(service.spec.mode, Global | GlobalJob) or any(
        map(is_task_active, _get_service_tasks(view, service))
    ):
        return
    constraints = parse_constraints(service.spec.task.placement.constraints)
    if any(is_node_eligible(node, constraints) for node in view.nodes.values()):
        return
    placement = placements.analyze_next_task(service) or PlacementResult()
    yield Finding(
        about=name,
        state="0 tasks",
        waits_for="a suitable node: no node is eligible yet",
        remedy=next((rejection.remedy for rejection in placement.rejections), "add nodes to the cluster"),
        refusals=placement.rejections,
        nearest=placement.nearest,
        is_idle=True,
    )


def _diagnose_backup_job(view: PlannerView, service: Service, name: str) -> Iterator[Finding]:
    backup = classify_system_task(service.spec)
    if isinstance(backup, Backup) and (problem := find_worst_backup_problem(view, service, backup)) is not None:
        waits_for = f"user action: {problem.what}"
        yield Finding(
            about=name, state=problem.backup_state, waits_for=waits_for, since=problem.since, remedy=problem.remedy
        )


def _why_mixed_images(view: PlannerView, service: Service, name: str) -> Iterator[Finding]:
    """Yield a finding if tasks run different images while no update is in progress."""
    if service.update_status is not None and service.update_status.state in _UPDATE_IN_PROGRESS:
        return
    images = describe_running_images(_get_service_tasks(view, service), view.get_spec_versions(service.id).values())
    if images:
        yield Finding(
            about=name,
            state="runs different images",
            waits_for=f"all tasks to run the same image: {images}",
            remedy="set the image again so that it is resolved once for all tasks: redeploy its stack, or run "
            f"`swarmctl service update --image {shlex.quote(service.spec.task.container.image)} {service.name}`",
        )


def _get_service_tasks(view: PlannerView, service: Service) -> Iterable[Task]:
    return view.tasks_of_service(service.id).values()


def diagnose_published_ports(
    view: PlannerView, service: Service, gateways: Mapping[NodeId, Sequence[PortProblem]]
) -> Iterator[Finding]:
    """Yield the gateways' problems with a service's ports. The same problem on several nodes is one finding."""
    nodes: dict[tuple[str, str], list[str]] = {}
    for node_id, problems in sorted(gateways.items()):
        node = view.nodes.get(node_id)
        for problem in problems:
            if problem.service_id == service.id and node is not None:
                nodes.setdefault((problem.port, problem.cause), []).append(node.name or node_id)
    for (port, cause), names in nodes.items():
        where = names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more nodes"
        yield _build_port_finding(f"service {service.name}", port, where, cause)


def _diagnose_node_gateway(view: PlannerView, node: Node, problems: Sequence[PortProblem]) -> Iterator[Finding]:
    name = node.name or node.id
    for problem in problems:
        service = view.services.get(ServiceId(problem.service_id))
        about = f"node {name}" if service is None else f"service {service.name}"
        yield _build_port_finding(about, problem.port, name, problem.cause)


def _build_port_finding(about: str, port: str, where: str, cause: str) -> Finding:
    ports = f"port {port}" if port else "its published ports"
    return Finding(about=about, state="not responding", waits_for=f"{ports} to respond on {where}: {cause}", port=port)


def _diagnose_cron_schedule(view: PlannerView, service: Service, name: str, now: float) -> Iterator[Finding]:
    schedule = get_cron_schedule(service)
    if schedule is None:
        return
    if run_to_completion(is_job_run_active(view, service, now)):
        yield from diagnose_overrunning_job(view, service, now)
        return
    if schedule.suspended:
        yield Finding(about=name, state="suspended", waits_for="user action", remedy="resume the schedule")
        return
    zone = parse_zone(schedule.time_zone)
    due = parse_cron(schedule.cron).next_due_time(now, zone)
    precision = "minutes" if due is None or due % 60 == 0 else "seconds"
    at = "" if due is None else datetime.fromtimestamp(due, zone).replace(tzinfo=None).isoformat(" ", precision)
    message = f"its next run, at {at} {schedule.time_zone}" if at else "nothing: the schedule has no future runs"
    yield Finding(about=name, state=f"run {get_job_iteration(service)} finished", waits_for=message)


def diagnose_overrunning_job(view: PlannerView, service: Service, now: float) -> Iterator[Finding]:
    """Yield a finding if a run of a scheduled job has lasted so long that it blocks several later runs."""
    schedule, run = get_cron_schedule(service), service.job_status
    if schedule is None or run is None or schedule.suspended or schedule.overlap is not Overlap.FORBID:
        return
    tasks = (task for task in _get_service_tasks(view, service) if task.job_iteration == run.iteration)
    running = [task for task in tasks if is_task_active(task) and task.status.state is TaskState.RUNNING]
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
        yield Finding(
            about=f"service {service.name}",
            state="skips its scheduled runs",
            waits_for=f"run {run.iteration} to finish, which blocks the following scheduled runs",
            since=overdue_at,
            remedy=f"check {format_logs_command(service)}; if the run is stuck, replace it with "
            f"{format_restart_command(service)}",
        )


class _FindingGroup(Struct):
    finding: Finding
    names: list[str] = field(default_factory=list)


def _grouped_task_findings(
    view: PlannerView, service: Service, placements: PlacementAnalyzer, now: float
) -> Iterator[Finding]:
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
    """Return the newest task in each of the service's slots, and all tasks that should have stopped."""
    current = get_job_iteration(service)
    for key, slot in view.get_tasks_by_slot(service.id).items():
        is_open = is_slot_eligible(view, service, key)
        tasks = [task for task in slot.values() if task.job_iteration == current or not is_job(service.spec)]
        tasks = [task for task in tasks if task.reason != CANARY_ENDED_REASON or not task.status.state.terminal]
        for task in tasks:
            if task.reason == IDLE_REASON and task.status.state.terminal:
                continue
            lingers = not is_task_active(task) and TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING
            if (task is tasks[-1] and is_open) or lingers or (is_task_active(task) and not task.status.state.terminal):
                yield task


def _availability_label(availability: Availability) -> str:
    return "paused" if availability is Availability.PAUSE else "drained"
