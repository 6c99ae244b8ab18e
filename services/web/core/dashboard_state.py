"""Builds the state of nodes, services, and tasks for the dashboard and ``swarmctl top``.

The state is small enough to send to the client in full.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.model.ids import NodeId, ServiceId, SpecVersionId, build_spec_version_id
from swarmbus.kit.model.liveness import is_leader_node
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.objects import Node, Service, SpecVersion, Task, get_spec_stack
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.records import Release
from swarmbus.kit.model.specs import PortConfig, Replicated, Resources, get_argv, is_job
from swarmbus.kit.model.stack_status import STOPPED
from swarmbus.kit.model.states import Reachability, TaskState
from swarmbus.kit.model.status import health_summary, node_status_messages
from swarmbus.kit.model.status.issues import Issue, group_by_object, summarize_node, summarize_service
from swarmbus.kit.model.status.short_references import shorten_references
from swarmbus.kit.model.status.status_reasons import get_task_reason
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.image_names import format_image
from swarmbus.kit.model.text import truncate
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.canary import can_abort_update, is_canary_task
from swarmbus.kit.model.workloads.completion import Completion, get_completion, has_exited_as_planned
from swarmbus.kit.model.workloads.scaling import get_desired_replicas, is_asleep
from swarmbus.kit.model.workloads.system_tasks import is_supporting_service
from swarmbus.spec.json import Json
from swarmbus.web.core import jobs, scaling_view, storage_view
from swarmbus.web.core.activity_feed import summarize_reason
from swarmbus.web.core.issues import build_headline, list_dashboard_issues, rate_pages
from swarmbus.web.core.stack_view import build_stack_rows
from swarmbus.web.core.times import sanitize_timestamp
from swarmbus.web.core.to_docker import get_service_mode_name, get_task_state_name

RUNS_MAX = 80
TASKS_MAX = 4000
"""The maximum number of tasks in the dashboard state. Stopped tasks are omitted first."""


def build_dashboard_state(
    nodes: Iterable[Node],
    services: Iterable[Service],
    statuses: Iterable[ServiceStatus],
    tasks: Iterable[Task],
    specs: Iterable[SpecVersion],
    *,
    now: float,
    issues: Sequence[Issue] = (),
    data: storage_view.StorageObjects = storage_view.NO_STORAGE,
    releases: Mapping[str, Release] = {},
    show_arguments: bool = True,
) -> Json:
    """Return the dashboard state, with the least healthy objects first.

    Only ``issues`` make an object unhealthy. Without ``show_arguments``, command arguments are omitted.
    ``releases`` has the newest release of each stack.
    """
    all_nodes = tuple(nodes)
    owners = {service.id: service for service in services}
    names = {node.id: node.name for node in all_nodes}
    templates = {spec.id: spec for spec in specs}
    counts = {status.service_id: status for status in statuses}
    visible = sorted(
        tasks, key=lambda task: (not health_summary.should_task_run(task), task.service_id, task.slot, task.id)
    )
    del visible[TASKS_MAX:]
    errors = health_summary.latest_errors_by_slot(
        visible, lambda task: has_exited_as_planned(owners.get(task.service_id), task)
    )
    rows = [
        _task_to_json(task, owners, names, health_summary.get_task_failure_reason(task, errors, now), now)
        for task in visible
    ]
    of_service: defaultdict[ServiceId, list[tuple[Task, Json]]] = defaultdict(list)
    for task, each in zip(visible, rows, strict=True):
        of_service[task.service_id].append((task, each))
        owner, template = owners.get(task.service_id), build_spec_version_id(task.service_id, task.spec_version)
        each["canary"] = owner is not None and is_canary_task(task, owner, templates.get(template))
    without_data = {problem.service for problem in data.problems if problem.tasks}
    issues_of = group_by_object(issues)
    managers = [node for node in all_nodes if node.manager_status is not None]
    reserved = _sum_reservations_by_node(visible, templates)
    parts: Json = {
        "leader": next((names[node.id] for node in managers if node.manager_status and node.manager_status.leader), ""),
        "managers": len(managers),
        "reachable": sum(is_reachable_manager(node) for node in managers),
        "nodes": _sort_unhealthy_first(
            _node_to_json(node, names[node.id], reserved[node.id], issues_of.get(node.id, ())) for node in all_nodes
        ),
        "services": _sort_unhealthy_first(
            _service_to_json(
                service,
                counts.get(service.id, ServiceStatus(service_id=service.id, desired=0, running=0)),
                of_service[service.id],
                issues_of.get(service.id, ()),
                now,
                lacks_data=service.name in without_data,
                show_arguments=show_arguments,
            )
            for service in owners.values()
        ),
    }
    for each in parts["services"]:
        each["links"] = _list_port_links(owners[each["id"]], all_nodes)
    parts["data"] = _data_problems_to_json(data)
    is_unsteady = any(health_summary.has_recently_restarted(task, now) for task in visible)
    state = {**parts, "unsteady": is_unsteady, "tasks": rows}
    state |= storage_view.build_storage_view(data, tuple(owners.values()), parts["services"], names, issues)
    state["needs"] = list_dashboard_issues(issues, state)
    state["next"] = jobs.list_upcoming_runs(state["services"], state["volumes"])
    state["stacks"] = build_stack_rows(state, owners, counts, issues, releases)
    return {**state, "verdict": build_headline(state), "pages": rate_pages(state)}


def _data_problems_to_json(data: storage_view.StorageObjects) -> list[Json]:
    return [
        {
            "what": each.what,
            "mend": each.remedy,
            "waits": bool(each.tasks),
            "volumes": each.volume.split(", "),
            "service": each.service,
        }
        for each in data.problems
    ]


def _sort_unhealthy_first(items: Iterable[Json]) -> list[Json]:
    return sorted(
        items, key=lambda item: (health_summary.RANKS[item["standing"]], _natural_sort_key(item["name"]), item["id"])
    )


def _natural_sort_key(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, which puts job-2 before job-10."""
    return [(int(part) if part.isdecimal() else 0, part) for part in re.split(r"(\d+)", name)]


def shorten_state_messages(state: Json) -> Json:
    """Return a state with short digests and IDs in its issues and reasons."""
    fields = {"needs": "text", "nodes": "why", "services": "why", "tasks": "why"}
    return state | {
        name: [row | {field: shorten_references(row[field])} if row[field] else row for row in state[name]]
        for name, field in fields.items()
    }


def is_reachable_manager(node: Node) -> bool:
    return node.manager_status is not None and node.manager_status.reachability is Reachability.REACHABLE


def _sum_reservations_by_node(
    tasks: Iterable[Task], templates: Mapping[SpecVersionId, SpecVersion]
) -> Mapping[NodeId | None, Mapping[str, int]]:
    total: defaultdict[NodeId | None, Counter[str]] = defaultdict(Counter)
    for task in tasks:
        spec = templates.get(build_spec_version_id(task.service_id, task.spec_version))
        if not task.status.state.terminal and spec is not None:
            needs: Resources = spec.task.resources.reservations
            total[task.node_id]["cpus"] += needs.nano_cpus
            total[task.node_id]["memory"] += needs.memory_bytes
    return total


def _node_to_json(node: Node, name: str, reserved: Mapping[str, int], issues: Sequence[Issue]) -> Json:
    health, why = summarize_node(node, issues)
    description = node.description
    resources = description.resources
    return {
        "id": node.id,
        "name": name,
        "standing": health,
        "why": format_status_message(why),
        "role": node.role.value,
        "leader": is_leader_node(node),
        "unreachable": node.manager_status is not None and not is_reachable_manager(node),
        "state": "away" if node.status.archived else node_status_messages.format_node_state(node).lower(),
        "availability": node.spec.availability.value,
        "addr": node.status.addr,
        "since": sanitize_timestamp(node.status.since),
        "message": format_status_message(node.status.message),
        "platform": " ".join(filter(None, (description.platform.os, description.platform.architecture))),
        "engine": " ".join(filter(None, (description.engine.name, description.engine.version))),
        "drivers": ", ".join(description.drivers),
        "labels": ", ".join(f"{key}={value}" for key, value in sorted(node.spec.annotations.labels.items())),
        "cpus": resources.nano_cpus / 1e9,
        "memory": resources.memory_bytes,
        "cpus_reserved": reserved["cpus"] / resources.nano_cpus if resources.nano_cpus else 0,
        "memory_reserved": reserved["memory"] / resources.memory_bytes if resources.memory_bytes else 0,
    }


def _service_to_json(
    service: Service,
    status: ServiceStatus,
    tasks: Sequence[tuple[Task, Json]],
    issues: Sequence[Issue],
    now: float,
    *,
    lacks_data: bool,
    show_arguments: bool,
) -> Json:
    spec = service.spec
    ports = service.endpoint.ports if service.endpoint is not None else spec.endpoint.ports
    container = spec.task.container
    update = service.update_status
    argv = get_argv(container) if show_arguments else container.command[:1]
    unsteady = sum(each["state"] == "running" and each["standing"] == health_summary.BAD for _, each in tasks)
    running = max(0, status.running - unsteady - (status.unknown if lacks_data else 0))
    health, why = summarize_service(service, replace(status, running=running), issues)
    starting = [each["why"] for _, each in tasks if each["wanted"] and each["standing"] != health_summary.GOOD]
    if not issues and (rest := _describe_rest(service, [task for task, _ in tasks])):
        health, why = health_summary.GOOD, rest
    elif starting and not issues:
        health, why = health_summary.WAIT, why or next(filter(None, starting), "")
    is_stopped = isinstance(spec.mode, Replicated) and not get_desired_replicas(service) and not is_asleep(service)
    if is_stopped and health == health_summary.GOOD:
        health, why = health_summary.DONE, STOPPED
    return {
        "id": service.id,
        "name": spec.annotations.name,
        "stack": get_spec_stack(spec),
        "system": is_supporting_service(spec),
        "standing": health,
        "why": format_status_message(why),
        "mode": get_service_mode_name(spec),
        "running": running,
        "desired": status.desired,
        "completed": status.completed if is_job(spec) else None,
        "runs": format_image(container.image) or truncate(f"{spec.task.driver}: {shlex.join(argv)}", RUNS_MAX),
        "ports": [[port.published_port, port.target_port, port.protocol.value] for port in ports],
        "websites": _build_http_port_urls(ports, spec.annotations.labels),
        "certificate": next(iter(storage_view.list_tls_secret_names(spec)), ""),
        "schedule": jobs.summarize_job(service, tasks, now),
        "update": ""
        if update is None
        else format_status_message(health_summary.format_update_message(update)) or update.state.value,
        "update_started": 0 if update is None else sanitize_timestamp(update.started_at),
        "updating": can_abort_update(service),
        "scaling": scaling_view.summarize_autoscaling(service),
        "canary": scaling_view.summarize_canary(service, status),
        "version": service.spec_version,
        "changed": service.meta.version,
        "is_app": is_app_process(spec),
    }


def _describe_rest(service: Service, tasks: Sequence[Task]) -> str:
    """Return why a one-shot or periodic service runs too few tasks, or an empty string if it is still converging."""
    completion = get_completion(service.spec, tasks)
    if completion is Completion.NEVER or is_job(service.spec):
        return ""
    wanted = list(filter(health_summary.should_task_run, tasks))
    pending = [task for task in wanted if task.status.state is not TaskState.RUNNING]
    if completion is Completion.ONCE:
        return "" if wanted else "finished"
    is_waiting = pending and all(task.desired_state is TaskState.READY for task in pending)
    return "waiting for its next run" if is_waiting else ""


def _build_http_port_urls(ports: Iterable[PortConfig], labels: Mapping[str, str]) -> Json:
    """Return the URL of each HTTP port, with its scheme and, if it routes by them, its first hostname and path."""
    found = {}
    for port in ports:
        ingress = effective_port(port, labels).ingress
        if ingress.http is not None:
            host = next((name for name in ingress.http.hosts if "*" not in name), "")
            path = next(iter(ingress.http.paths), "/")
            found[str(port.published_port)] = f"{'https' if ingress.tls_secret else 'http'}://{host}{path}"
    return found


def _list_port_links(service: Service, nodes: Sequence[Node]) -> Json:
    """Return the host that swarmctl prints for each port that a browser on another computer can open."""
    return {
        str(each.port.published_port): {"host": each.host, "is_on_every_node": each.is_on_every_node}
        for each in list_published_addresses(service, nodes)
        if each.is_http and not each.is_local
    }


def _task_to_json(
    task: Task, services: Mapping[ServiceId, Service], names: Mapping[NodeId, str], why: str, now: float
) -> Json:
    service = services.get(task.service_id)
    owner = task.service_id if service is None else service.spec.annotations.name
    node_name = names.get(task.node_id, "") if task.node_id else ""
    return {
        "id": task.id,
        "service": owner,
        "name": f"{owner}.{task.slot or node_name or '?'}",
        "slot": task.slot,
        "node": task.node_id or "",
        "node_name": node_name,
        "state": get_task_state_name(task.status.state),
        "standing": health_summary.compute_task_health(task, why, now),
        "wanted": health_summary.should_task_run(task),
        "why": why,
        "cause": summarize_reason(get_task_reason(task)) if why else "",
        "attempt": task.attempt,
        "since": sanitize_timestamp(task.status.timestamp),
        "created": sanitize_timestamp(task.meta.created_at),
        "version": task.spec_version,
    }
