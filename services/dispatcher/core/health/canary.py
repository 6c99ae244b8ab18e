"""Explains the progress of a canary release, and what holds it up."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.canary.analysis import RESPONSES_MIN
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.versions.canary_transitions import describe_limited_analysis, list_analyzed_ports
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, host_command, suggest, swarmctl
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.canary import get_canary_step
from swarmbus.kit.model.workloads.scaling import get_canary_status

REPORTS_MISSING_S = 30.0
"""A gateway is reported as holding up a step when its reports are missing for this much of the step."""


def format_canary_commands(service: Service) -> Remedy:
    name = service.name
    return suggest(
        "run ", swarmctl("service promote", name), " to continue, or ", swarmctl("service abort", name), " to roll back"
    )


def find_canary_stall(view: PlannerView, service: Service, loop: CanaryLoop | None, now: float) -> Iterator[Issue]:
    """Yield a finding if a canary release lacks the traffic reports that it needs."""
    observation, step = None if loop is None else loop.get_observation(service), get_canary_step(service)
    if loop is None or observation is None or step is None or not list_analyzed_ports(service.spec):
        return
    reporting = loop.list_gateways(view, service)
    if not reporting:
        remedy = suggest("add a node that serves its ports")
        waits_for = "a gateway that can send traffic to the canary"
    elif not step.is_manual and (lagging := observation.list_lagging_gateways(reporting, REPORTS_MISSING_S, now)):
        remedy = suggest("run ", host_command("supervisor doctor"), " there")
        waits_for = f"traffic reports from {_format_nodes(view, lagging)}: a canary step counts only reported time"
    else:
        return
    remedy = suggest(remedy, "; or ", format_canary_commands(service))
    yield Issue(about=f"service {service.name}", state="canary stalled", waits_for=waits_for, **remedy.fields)


def explain_canary(service: Service, loop: CanaryLoop | None, now: float) -> Iterator[str]:
    """Yield notes on how the canary compares with the stable version, or on the limits of the last canary's result."""
    status, canary, step = service.update_status, get_canary_status(service), get_canary_step(service)
    if canary is None or step is None:
        reason = None if status is None else get_update_reason(status)
        if reason is not None and reason.canary_note:
            yield reason.canary_note
        return
    if limits := describe_limited_analysis(service.spec):
        yield limits
    if status is not None and is_paused_without_evidence(status):
        yield f"to repeat the step, as when the service has more traffic, run `swarmctl service resume {service.name}`"
    observation = None if loop is None else loop.get_observation(service)
    if loop is None or observation is None or not list_analyzed_ports(service.spec):
        return
    analysis = observation.analysis
    yield analysis.describe_totals()
    if canary.started_at and canary.percent < step.percent:
        yield f"the canary gets {canary.percent:g}% until all {observation.slots.needed} of its tasks are running"
    if not step.is_manual and observation.get_elapsed_s(now) > step.duration_s:
        if check := analysis.find_doubt():
            yield f"the step is extended, because the release may be harmful: {analysis.describe_failure(check)}"
        elif observation.check is not None:
            yield "the canary's ports are being checked"
        elif (
            not limits and analysis.canary.total < RESPONSES_MIN and canary.step + 1 == len(service.spec.update.canary)
        ):
            yield f"the step is extended until the canary has had {RESPONSES_MIN} responses"


def _format_nodes(view: PlannerView, nodes: Iterable[NodeId]) -> str:
    names = sorted(view.nodes[node].name or node for node in nodes)
    return f"{'node' if len(names) == 1 else 'nodes'} {format_name_list(names)}"
