"""Explains an autoscaled service's number of replicas, and finds the problems of its autoscaling."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.autoscaling.readiness import count_slots
from swarmbus.dispatcher.core.autoscaling.service_scaler import ScalingContext, ServiceScaler
from swarmbus.dispatcher.core.autoscaling.targets import describe_load
from swarmbus.dispatcher.core.control.quotas import check_objects_within_quota
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.remedies import format_logs_command
from swarmbus.dispatcher.core.health.tasks import diagnose_task
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.networking.ingress import WAKE_TIMEOUT_S, get_wake_timeout_s
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.remedies import suggest_scaling
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, get_remedy, suggest, swarmctl
from swarmbus.kit.model.syntax.scaling_syntax import format_replica_range, format_target_value
from swarmbus.kit.model.syntax.time_format import format_age, format_time_ago
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.scaling import CPU, get_desired_replicas, with_replica_range
from swarmbus.kit.state.transaction_checks import is_being_updated

AT_MAXIMUM_S: Final = 600.0
NO_METRIC_S: Final = 60.0
"""How long a service is at its maximum, or a metric has no value, before that is a problem."""
WAKE_FAILURE_S: Final = 600.0
"""A failed wake is reported for this long, unless a task starts or a request succeeds."""


class ScalingProblem(FrozenStruct):
    name: str
    """Identifies the problem among those of its service."""
    severity: str
    text: str
    """A sentence for the list of issues."""
    finding: Issue


def explain_scaling(view: PlannerView, service: Service, loop: AutoscaleLoop | None, now: float) -> Iterator[str]:
    """Yield the notes that explain a service's number of replicas."""
    autoscale, name = service.spec.autoscale, service.name
    if autoscale is None:
        return
    replicas, limits = get_desired_replicas(service), format_replica_range(autoscale)
    count = format_count(replicas, "replica")
    if autoscale.is_pinned:
        is_app = is_app_process(service.spec)
        command = suggest_scaling(get_stack_name(service), (name,), "auto", is_app=is_app)
        yield f"{'stays' if is_app else 'pinned'} at {count}; run {command} to resume autoscaling in {limits}"
        return
    scaler = None if loop is None else loop.scalers.get(service.id)
    context = None if loop is None else ScalingContext(view, now, loop.gaps, loop.metrics)
    if not replicas:
        yield "asleep" + ("" if service.scale is None else f": {service.scale.reason}")
    else:
        loads = "" if scaler is None or context is None else "; ".join(_describe_loads(scaler, context))
        yield f"{count} of {limits}" + (f": {loads}" if loads else "")
        if (status := service.scale) is not None:
            when = f" ({format_time_ago(status.changed_at, now)})" if status.changed_at else ""
            yield f"last change{when}: {status.reason}"
    if scaler is not None and context is not None:
        for state in scaler.targets:
            if state.is_metric and (problem := context.find_reading(state.target.metric).problem):
                effect = "the service doesn't scale in" if replicas else "it can't wake the service"
                yield f"metric {state.target.metric} {problem}; until it has a value, {effect}"
        if replicas:
            yield from _explain_next_change(scaler, context)


def _describe_loads(scaler: ServiceScaler, context: ScalingContext) -> Iterator[str]:
    for state in scaler.targets:
        target = state.target
        load = scaler.read_current_load(context, state) if state.load is None or state.is_metric else state.load
        if load is not None:
            yield describe_load(target, load)
        else:
            detail = " from a task that is older than 30 seconds" if target.metric == CPU else ""
            yield f"no measurement{detail} for {target.metric}={format_target_value(target)}"


def _explain_next_change(scaler: ServiceScaler, context: ScalingContext) -> Iterator[str]:
    autoscale, now = scaler.autoscale, context.now
    if scaler.scale_out_blocker:
        yield f"scaling out is limited while {scaler.scale_out_blocker}"
    if scaler.replicas <= autoscale.min_replicas:
        return
    context.gaps.refresh(context.view, now)
    if is_being_updated(scaler.service):
        yield "doesn't scale in during an update"
    elif (gap := scaler.find_report_gap(context)) is not None:
        yield f"doesn't scale in, because {gap.cause}"
    elif not autoscale.min_replicas and scaler.is_idle():
        if not scaler.has_healthy_task(context):
            yield "doesn't sleep until a task runs without failing"
        else:
            yield f"sleeps in {format_age(scaler.get_sleep_time() - now)} if it stays idle"
    elif (at := scaler.get_scale_in_time()) is not None:
        yield f"scales in after {format_age(at - now)} if the load stays low"


def find_scaling_problems(
    view: PlannerView, service: Service, loop: AutoscaleLoop | None, placements: PlacementAnalyzer, now: float
) -> Iterator[ScalingProblem]:
    scaler = None if loop is None else loop.scalers.get(service.id)
    if loop is None or scaler is None or scaler.autoscale != service.spec.autoscale:
        return
    if scaler.at_maximum_since and now - scaler.at_maximum_since >= AT_MAXIMUM_S and scaler.replicas:
        yield _describe_maximum(view, service, scaler)
    if scaler.replicas and scaler.load.timed_out_at and now - scaler.load.timed_out_at < WAKE_FAILURE_S:
        yield from _describe_failed_wake(view, service, scaler, placements, now)
    context = ScalingContext(view, now, loop.gaps, loop.metrics)
    for target in (each for each in scaler.targets if each.is_metric):
        metric, reading = target.target.metric, target.read_metric(context)
        source, _, name = metric.rpartition(".")
        if not scaler.replicas and source.lower() == service.name.lower():
            continue  # A sleeping service has no task to run its own metric command in.
        since = max(target.valid_at, scaler.load.tracked_at)
        if reading.problem and now - since >= NO_METRIC_S:
            state = f"stays at {format_count(scaler.replicas, 'replica')}" if scaler.replicas else "stays asleep"
            remedy = suggest(
                f"make sure that {source} runs, or set the command with ",
                swarmctl("service update --metric-add", Placeholder(f"{name}=COMMAND"), source),
            )
            waits_for = f"a value: metric {metric} {reading.problem}"
            yield ScalingProblem(
                name=f"metric:{metric}",
                severity=WARN,
                text=f"service {service.name} {state}: metric {metric} {reading.problem}",
                finding=_build_finding(service, state, waits_for, since, remedy),
            )


def _describe_maximum(view: PlannerView, service: Service, scaler: ServiceScaler) -> ScalingProblem:
    minimum, maximum = scaler.autoscale.min_replicas, scaler.autoscale.max_replicas
    needed = max(maximum + 1, ceil(round(scaler.average_demand, 1)))
    suggested = min(needed, 2 * maximum)  # An overloaded service's backlog overstates its need.
    stack, size = get_stack_name(service), f"{minimum}..{suggested}"
    remedy = suggest("run ", suggest_scaling(stack, (service.name,), size, is_app=is_app_process(service.spec)))
    try:
        larger = replace(service, spec=with_replica_range(service.spec, minimum, suggested))
        check_objects_within_quota(view, [(view.services.get(service.id), larger)])
    except FailedPrecondition:
        remedy = suggest("free up or raise the stack's quota (see ", swarmctl("quota ls"), "), and then ", remedy)
    state = f"is at its maximum of {format_count(maximum, 'replica')}"
    waits_for = f"a higher maximum: its load needs {needed} replicas"
    return ScalingProblem(
        name="maximum",
        severity=WARN,
        text=f"service {service.name} {state}; its load needs {needed}",
        finding=_build_finding(service, state, waits_for, scaler.at_maximum_since, remedy),
    )


def _describe_failed_wake(
    view: PlannerView, service: Service, scaler: ServiceScaler, placements: PlacementAnalyzer, now: float
) -> Iterator[ScalingProblem]:
    timed_out_at = scaler.load.timed_out_at
    slots = count_slots(view, service.id, now - timed_out_at, now)
    if slots.working and not slots.reported:  # A task started after the client's request timed out.
        return
    tasks = [task for task in view.tasks_of_service(service.id).values() if is_task_active(task)]
    cause = next((found for task in tasks if (found := diagnose_task(view, task, placements, now)) is not None), None)
    if cause is not None:
        waits_for, remedy = cause.waits_for, get_remedy(cause)
    else:
        is_running = any(task.status.state is TaskState.RUNNING for task in tasks)
        waits_for, remedy = ("its task to accept connections" if is_running else "a running task"), NO_REMEDY
    timeouts_s = (get_wake_timeout_s(port.ingress) for port in list_served_ports(service.spec) if port.target_port)
    state = f"did not wake within {min(timeouts_s, default=WAKE_TIMEOUT_S):g}s"
    remedy = remedy or suggest("find the cause with ", format_logs_command(service))
    finding = _build_finding(service, state, waits_for, timed_out_at, remedy)
    yield ScalingProblem(
        name="wake",
        severity=BAD,
        text=f"service {service.name} {state}: it waits for {waits_for}",
        finding=replace(finding, failed_task="" if cause is None else cause.failed_task),
    )


def _build_finding(service: Service, state: str, waits_for: str, since: float, remedy: Remedy) -> Issue:
    return Issue(about=f"service {service.name}", state=state, waits_for=waits_for, since=since, **remedy.fields)
