"""Finds the likely causes of a service's failing requests: another service, a rotation, and the last update.

Stack files rarely declare which service calls which, so any service of the same stack is a suspect until the evidence
rules it out. Only a service is linked as the cause. The other suspects appear in the remedy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.remedies import (
    format_logs_command,
    format_restart_command,
    format_rollback_command,
)
from swarmbus.dispatcher.core.metrics.traffic import WINDOW_MIN_S, ServerErrors
from swarmbus.dispatcher.core.tasks.lifecycle import RECOVERED_S
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.liveness import get_task_finish_time, is_task_running
from swarmbus.kit.model.objects import Config, Secret, Service, Task, get_stack_name
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import has_recently_restarted, should_task_run
from swarmbus.kit.model.status.node_conditions import is_engine_down
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, join_remedies, suggest, swarmctl
from swarmbus.kit.model.workloads.completion import is_server, runs_to_completion

RECENT_CHANGE_S: Final = 600.0
"""An update or a rotation is a suspect if the errors started within this time after it."""
DETECTION_S: Final = 120.0
"""How long clients can fail before a health check or a missing heartbeat reveals the outage."""


def list_serving_tasks(context: IssueContext, service: Service) -> list[Task]:
    """Return the running tasks whose node responds."""
    running = context.state.tasks.get_service_tasks(service.id).values().filter_by_template(is_task_running)
    return [task for task in running if task.node_id not in context.failed_nodes]


def find_reachable_time(context: IssueContext, service: Service) -> float:
    """Return the time since which one of a service's current tasks has been running on a ready node, or 0."""
    placed = (
        (task, context.state.nodes.get(task.node_id)) for task in list_serving_tasks(context, service) if task.node_id
    )
    times = (max(task.status.applied_at, node.status.since) for task, node in placed if node is not None)
    return min(times, default=0.0)


def find_failing_peer(
    context: IssueContext, service: Service, errors: ServerErrors, find_outage: Callable[[Service], Issue | None]
) -> Issue | None:
    """Return the issue of the service whose outage most likely causes these errors.

    ``find_outage`` returns the issue of a service that lacks tasks or can't be reached.
    """
    ranked = []
    for peer, issue, down_at in _iter_outages(context, service, find_outage):
        is_dependency = _depends_on(service, peer)
        if is_dependency or _explains_timing(context, peer, down_at, errors):
            # A worker often crashes because of the same database, so a service with data or a port comes first.
            ranked.append(((not is_dependency, not _is_backend(peer), down_at, peer.name), issue))
    return min(ranked, key=lambda each: each[0])[1] if ranked else None


def find_crash_cause(
    context: IssueContext, service: Service, since: float, find_outage: Callable[[Service], Issue | None]
) -> str:
    """Return the issue key of a backend that lost its node when a service started to crash, or an empty string.

    A peer that crashes too doesn't count, because both may have the same bug.
    """
    for peer, issue, down_at in _iter_outages(context, service, find_outage):
        tasks = context.state.tasks.get_service_tasks(peer.id).values().filter_by_template(should_task_run)
        lacks_node = any(x.status.state is TaskState.PENDING or x.node_id in context.failed_nodes for x in tasks)
        is_needed = _is_backend(peer) or _depends_on(service, peer)
        if lacks_node and is_needed and not issue.task and abs(since - down_at) < DETECTION_S:
            return issue.key
    return ""


def _list_peers(context: IssueContext, service: Service) -> list[Service]:
    """Return the services that a service may call."""
    named = filter(None, (context.view.find_service_by_name(each.service) for each in service.spec.depends_on))
    stacked = (each for each in context.stack_services.get(get_stack_name(service), ()) if _may_call(service, each))
    peers = {each.id: each for each in (*stacked, *named)}
    return [each for each in peers.values() if each.id != service.id and not is_job(each.spec)]


def _iter_outages(
    context: IssueContext, service: Service, find_outage: Callable[[Service], Issue | None]
) -> Iterator[tuple[Service, Issue, float]]:
    """Yield each peer that is down, with its issue and the start of its outage."""
    for peer in _list_peers(context, service):
        if peer.id not in context.outages:
            context.outages[peer.id] = find_outage(peer)
        if (issue := context.outages[peer.id]) is not None and _is_down(context, peer, issue):
            yield peer, issue, _find_outage_start(context, peer, issue)


def _depends_on(service: Service, peer: Service) -> bool:
    return any(each.service.lower() == peer.name.lower() for each in service.spec.depends_on)


def _is_backend(service: Service) -> bool:
    return bool(service.spec.task.container.mounts) or is_server(service.spec)


def _may_call(service: Service, peer: Service) -> bool:
    if _depends_on(peer, service):
        return False  # The peer is a client of this service.
    own, other = ({each.target for each in spec.task.networks} for spec in (service.spec, peer.spec))
    return not own or not other or not own.isdisjoint(other) or bool(peer.spec.endpoint.ports)


def _is_down(context: IssueContext, peer: Service, issue: Issue) -> bool:
    """Return whether a peer that should serve has no task that does. Its other replicas would take a failed one's load."""
    if runs_to_completion(peer.spec, context.state.tasks.get_service_tasks(peer.id).values()):
        return False
    return issue.kind == "port" or all(
        has_recently_restarted(each, context.now) for each in list_serving_tasks(context, peer)
    )


def _find_outage_start(context: IssueContext, peer: Service, issue: Issue) -> float:
    """Return when a peer stopped serving, or 0 if that is unknown."""
    tasks = context.state.tasks.get_service_tasks(peer.id).values()
    lost = [
        context.failed_nodes[each.node_id]
        for each in tasks
        if is_task_running(each) and each.node_id in context.failed_nodes
    ]
    if lost:
        return 0.0 if any(map(is_engine_down, lost)) else max(node.status.since for node in lost)
    # The issue's own time moves when an update replaces the failing tasks.
    steady = (get_task_finish_time(each) for each in tasks if each.status.ran_s >= RECOVERED_S)
    return min(issue.since, max(steady, default=issue.since))


def _explains_timing(context: IssueContext, peer: Service, down_at: float, errors: ServerErrors) -> bool:
    """Return False if the errors preceded a peer's outage, or if requests succeeded during it."""
    is_noticed_late = peer.spec.task.container.health_check is not None or bool(context.failed_nodes)
    preceded = errors.since < down_at - (DETECTION_S if is_noticed_late else WINDOW_MIN_S)
    return not down_at or not (preceded or errors.succeeded_at > down_at + WINDOW_MIN_S)


def suggest_error_fix(context: IssueContext, service: Service, errors: ServerErrors, peer: Issue | None) -> Remedy:
    """Return the remedy for the errors of a service's own tasks, with the likeliest cause first."""
    logs = format_logs_command(service)
    if peer is not None:
        return suggest(
            f"fix service {peer.name} first, which is down: see ",
            swarmctl("why", peer.name),
            "; if the errors continue, check ",
            logs,
        )
    update, steps = service.update_status, []
    is_last_update_rotation = False
    restarted_at, restarted = max(_iter_restarts(context, service, errors), default=(0.0, ""))

    def is_suspect(changed_at: float) -> bool:
        is_ruled_out = max(errors.succeeded_at, restarted_at) > changed_at + WINDOW_MIN_S
        return errors.since - changed_at < RECENT_CHANGE_S and not is_ruled_out

    for version in _iter_rotated_versions(context, service):
        rotated_at = version.meta.created_at
        # Only a rotation starts an update with its own failure action. Otherwise, the rotation joined a user's update.
        if update is not None and update.on_failure is not None and rotated_at >= update.started_at:
            is_last_update_rotation, rotated_at = True, max(rotated_at, update.completed_at)
        if is_suspect(rotated_at):
            steps.append(_suggest_rotation_fix(version))
    if restarted:
        steps.append(
            suggest(
                f"service {restarted} restarted when the errors started: if {service.name} doesn't reconnect, run ",
                format_restart_command(service),
            )
        )
    steps.append(suggest("find the cause with ", logs))
    if (
        update is not None
        and update.state is UpdateState.COMPLETED
        and service.previous_spec is not None
        and not is_last_update_rotation
        and is_suspect(update.completed_at)
        and (command := format_rollback_command(context.view, service))
    ):
        steps.append(suggest("if the last update caused it, run ", command))
    return join_remedies("; ", steps)


def _iter_restarts(context: IssueContext, service: Service, errors: ServerErrors) -> Iterator[tuple[float, str]]:
    """Yield the time and the name for each task of a backend that stopped when the errors started."""
    updated_at = 0.0 if service.update_status is None else service.update_status.completed_at
    for peer in _list_peers(context, service):
        tasks, update = context.state.tasks.get_service_tasks(peer.id).values(), peer.update_status
        if not (_is_backend(peer) or _depends_on(service, peer)) or runs_to_completion(peer.spec, tasks):
            continue
        # A rotation or a deployment that updated both services is one event.
        is_shared = update is not None and update.started_at <= updated_at + WINDOW_MIN_S
        not_before = max(updated_at, update.completed_at if update and is_shared else 0.0) + WINDOW_MIN_S
        for at in map(get_task_finish_time, tasks.filter_by_template(lambda each: each.status.state.terminal)):
            if at > not_before and -WINDOW_MIN_S < errors.since - at < DETECTION_S:
                yield at, peer.name


def _suggest_rotation_fix(version: Secret | Config) -> Remedy:
    rotated = f"{version.name} was just rotated to version {version.number}: if that caused the errors,"
    if isinstance(version, Config):
        return suggest(
            f"config {rotated} restore its content with ", swarmctl("config rotate", version.name, Placeholder("FILE"))
        )
    return suggest(
        f"secret {rotated} set the new value in the system that checks it, or restore the previous value with ",
        swarmctl("secret rotate", version.name, Placeholder("FILE")),
    )


def _iter_rotated_versions(context: IssueContext, service: Service) -> Iterator[Secret | Config]:
    """Yield the secret and config versions that replaced an earlier version while the service existed."""
    for kind in (SECRETS, CONFIGS):
        for version_id in sorted(kind.used_by(service.spec)):
            version: Secret | Config | None = kind.all(context.view).get(version_id)
            if version is not None and version.number > 1 and version.meta.created_at > service.meta.created_at:
                yield version
