"""Builds the tables that list commands print. The functions do no I/O, so golden files can test the output."""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterable, Mapping

from swarmbus.cli.formatting.certificates import format_certificate_expiry_cell
from swarmbus.cli.formatting.output import Row, TableCell, TextStyle
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Cluster, Node, Service, SpecVersion, Task
from swarmbus.kit.model.specs import get_argv
from swarmbus.kit.model.states import Availability, PublishMode, Reachability, TaskState
from swarmbus.kit.model.status.node_status_messages import expected_by, format_node_state
from swarmbus.kit.model.status.short_references import SHORT_ID
from swarmbus.kit.model.status.status_reasons import get_wait_message, was_killed
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.image_names import format_image, split_image
from swarmbus.kit.model.syntax.time_format import format_time_ago
from swarmbus.kit.model.text import bracket_host
from swarmbus.kit.model.workloads.scaling_text import list_replica_notes

RUNS_MAX = 44

CLUSTER_HEADER = ("ID", "NAME", "CREATED")
NODE_HEADER = ("ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "CERTIFICATE", "DRIVERS")
SERVICE_HEADER = ("ID", "NAME", "MODE", "REPLICAS", "RUNS", "PORTS")
TASK_HEADER = ("ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS")


def truncate_id(object_id: str, *, no_trunc: bool) -> str:
    return object_id if no_trunc else object_id[:SHORT_ID]


def build_cluster_rows(clusters: Iterable[Cluster], *, now: float, no_trunc: bool) -> list[Row]:
    return [
        (
            truncate_id(cluster.id, no_trunc=no_trunc),
            cluster.spec.annotations.name,
            format_time_ago(cluster.meta.created_at, now),
        )
        for cluster in clusters
    ]


def build_node_rows(nodes: Iterable[Node], *, local_node_id: str, now: float, no_trunc: bool) -> list[Row]:
    """Return the rows of ``node ls``. An asterisk marks the node that served the request."""
    return [
        (
            truncate_id(node.id, no_trunc=no_trunc) + (" *" if node.id == local_node_id else ""),
            node.description.hostname,
            TableCell(format_node_state(node), _get_node_status_style(node)),
            node.spec.availability.value.capitalize(),
            format_manager_status(node),
            format_certificate_expiry_cell(node, now),
            ", ".join(node.description.drivers),
        )
        for node in nodes
    ]


def _get_node_status_style(node: Node) -> TextStyle:
    if expected_by(node):
        return TextStyle.WAITING
    if not is_node_ready(node):
        return TextStyle.BAD
    return TextStyle.GOOD if node.spec.availability is Availability.ACTIVE else TextStyle.WAITING


def format_manager_status(node: Node) -> str:
    if node.manager_status is None:
        return ""
    if node.manager_status.leader:
        return "Leader"
    if node.manager_status.is_older:
        return "Stale state"
    labels = {Reachability.REACHABLE: "Reachable", Reachability.UNREACHABLE: "Unreachable"}
    return labels.get(node.manager_status.reachability, "Unknown")


def build_service_rows(
    services: Iterable[Service], statuses: Iterable[ServiceStatus], *, no_trunc: bool, is_plain: bool = False
) -> list[Row]:
    """Return the rows of ``service ls``. With ``is_plain``, a replica count has no notes, for scripts."""
    counts = {status.service_id: status for status in statuses}
    return [
        (
            truncate_id(service.id, no_trunc=no_trunc),
            service.name,
            specs.format_mode(service.spec.mode),
            _format_replicas_cell(service, counts.get(service.id), is_plain=is_plain),
            TableCell(
                format_image_or_command(service.spec.task, no_trunc=no_trunc),
                short_text=format_image(service.spec.task.container.image),
            ),
            format_ports(_get_service_ports(service)),
        )
        for service in services
    ]


def _format_replicas_cell(service: Service, status: ServiceStatus | None, *, is_plain: bool) -> TableCell:
    if status is None:
        return TableCell("?", TextStyle.WAITING)
    style = TextStyle.GOOD if status.running >= status.desired else TextStyle.WAITING
    match service.spec.mode:
        case specs.ReplicatedJob(total_completions=total):
            return TableCell(f"{status.running}/{status.desired} ({status.completed}/{total} completed)")
        case specs.GlobalJob():
            return TableCell(f"{status.running}/{status.desired} ({status.completed}/{status.desired} completed)")
        case _ if is_plain:
            return TableCell(f"{status.running}/{status.desired}", style)
        case _:
            # Count tasks on unreachable nodes separately, because they may still be running or may have stopped with
            # their node.
            unreachable = [f"{status.unknown} unreachable"] if status.unknown else []
            notes = ", ".join((*unreachable, *list_replica_notes(service, status.canary)))
            text = f"{status.running - status.unknown}/{status.desired}" + (notes and f" ({notes})")
            return TableCell(text, TextStyle.WAITING if unreachable else style)


def format_image_or_command(task: specs.TaskSpec, *, no_trunc: bool) -> str:
    """Return a task's image, or its driver and command."""
    if image := task.container.image:
        _, tag, digest = split_image(image)
        return image.removesuffix(f"@{digest}") if tag and not no_trunc else image
    command = shlex.join(get_argv(task.container))
    text = f"{task.driver}: {command}" if command else task.driver
    return text if no_trunc or len(text) <= RUNS_MAX else text[: RUNS_MAX - 1] + "…"


def _get_service_ports(service: Service) -> tuple[specs.PortConfig, ...]:
    return service.endpoint.ports if service.endpoint is not None else service.spec.endpoint.ports


def format_ports(ports: Iterable[specs.PortConfig]) -> str:
    """Format published ports as ``*:8080->80/tcp``. The prefix is ``host`` in host mode, or the port's addresses."""
    formatted = []
    for port in ports:
        addresses = ",".join(bracket_host(each) for each in port.ingress.addresses)
        where = "host" if port.publish_mode is PublishMode.HOST else addresses or "*"
        formatted.append(f"{where}:{port.published_port or '?'}->{port.target_port}/{port.protocol.value}")
    return ", ".join(formatted)


def format_task_name(task: Task, service_name: str, nodes: Mapping[NodeId, str]) -> str:
    """Return a task's name: its service and its slot, or its node for tasks of a global service."""
    if task.slot:
        suffix = str(task.slot)
    elif task.node_id:
        suffix = nodes.get(task.node_id, task.node_id)
    else:
        suffix = "-"
    return f"{service_name}.{suffix}"


def build_task_rows(
    tasks: Iterable[Task],
    versions: Iterable[SpecVersion] = (),
    *,
    names: Mapping[ServiceId, str],
    nodes: Mapping[NodeId, str],
    now: float,
    no_trunc: bool,
    node_states: Mapping[NodeId, str] = frozendict(),
    canaries: Container[TaskId] = (),
) -> list[Row]:
    """Return the rows of ``service ps`` and ``task ls``, sorted by service and slot, with each slot's newest task
    first.

    ``node_states`` holds the states of unreachable nodes. For their tasks, only the last reported state is known.
    """
    images = {
        (version.service_id, version.version): format_image_or_command(version.task, no_trunc=no_trunc)
        for version in versions
        if version.task.container.image
    }
    rows: list[Row] = []
    above: tuple[str, int, str] | None = None
    for task in sort_tasks(tasks, names):
        key = _slot_sort_key(task, names)
        name = format_task_name(task, names.get(task.service_id, task.service_id), nodes)
        name += " (canary)" if task.id in canaries else ""
        rows.append(
            (
                truncate_id(task.id, no_trunc=no_trunc),
                rf" \_ {name}" if key == above else name,
                images.get((task.service_id, task.spec_version), ""),
                nodes.get(task.node_id, task.node_id) if task.node_id else "",
                task.desired_state.name.capitalize(),
                _format_task_state_cell(task, node_states, now),
                TableCell(
                    task.status.error or get_wait_message(task.status) or format_status_message(task.reason),
                    TextStyle.BAD if task.status.error else TextStyle.WAITING,
                ),
                _format_task_ports(task),
            )
        )
        above = key
    return rows


def get_unready_node_states(nodes: Iterable[Node]) -> dict[NodeId, str]:
    """Return the state of each node that isn't ready."""
    return {node.id: format_node_state(node).lower() for node in nodes if not is_node_ready(node)}


def _format_task_state_cell(task: Task, node_states: Mapping[NodeId, str], now: float) -> TableCell:
    state, node_state = task.status.state, node_states.get(task.node_id) if task.node_id else None
    if node_state and TaskState.ASSIGNED <= state <= TaskState.RUNNING:
        return TableCell(f"Node {node_state}, was {state.name.lower()}", TextStyle.WAITING)
    if was_killed(task.status):
        return TableCell(f"Shutdown (killed) {format_time_ago(task.status.timestamp, now)}", TextStyle.WAITING)
    return TableCell(
        f"{state.name.capitalize()} {format_time_ago(task.status.timestamp, now)}", get_task_state_style(state)
    )


def sort_tasks(tasks: Iterable[Task], names: Mapping[ServiceId, str]) -> tuple[Task, ...]:
    """Sort tasks by service and slot. Within a slot, tasks that should run come first, then the newest."""
    return tuple(sorted(tasks, key=lambda task: (*_slot_sort_key(task, names), _newest_first_sort_key(task))))


def _slot_sort_key(task: Task, names: Mapping[ServiceId, str]) -> tuple[str, int, str]:
    return names.get(task.service_id, task.service_id), task.slot, "" if task.slot else task.node_id or ""


def _newest_first_sort_key(task: Task) -> tuple[bool, float, str]:
    return task.desired_state > TaskState.RUNNING, -task.meta.created_at, task.id


def _format_task_ports(task: Task) -> str:
    return ", ".join(f"{port.port}->{port.target_port}/{port.protocol}" for port in task.status.ports)


def get_task_state_style(state: TaskState) -> TextStyle:
    if state == TaskState.RUNNING:
        return TextStyle.GOOD
    if state in {TaskState.FAILED, TaskState.REJECTED, TaskState.ORPHANED}:
        return TextStyle.BAD
    return TextStyle.FAINT if state.terminal else TextStyle.WAITING
