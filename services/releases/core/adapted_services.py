"""Adapts the services of a lost cluster to the nodes of a new one, which may be fewer and have other names.

Invariants:

- A setting changes only if it would keep the service from running, and each change has a note.
- Replicas that a rule kept apart never come to share a volume or a directory.
- A port that listened on a private address never listens on a public one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from math import ceil

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import LABELS, effective_port
from swarmbus.kit.model.objects import Cluster, Node, Service
from swarmbus.kit.model.spec_edits import replace_labels, replace_task
from swarmbus.kit.model.specs import Placement, PortConfig, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import MountType, PublishMode
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import SLOT
from swarmbus.kit.model.syntax.scaling_syntax import format_replica_range
from swarmbus.kit.model.task_declarations import update_declaration
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import (
    HELD,
    STANDBY,
    format_platform,
    is_platform_compatible,
    parse_constraint,
    satisfies_all_constraints,
)
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, with_fixed_replicas, with_replica_range
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

_RECOVERED_LABEL = "recovered-from-backups"


class Note(Value):
    """A difference between the recovered cluster and the lost one."""

    text: str
    remedy: Remedy = NO_REMEDY
    is_failure: bool = False
    """Whether something that ran in the lost cluster can't run until the user acts."""


def adapt_service(
    service: Service, nodes: Sequence[Node], *, pinned: Sequence[Node], keeps_replicas: bool
) -> tuple[Service, list[Note]]:
    """Return a service that can run on the nodes, also after a rollback, and a note for each change.

    ``pinned`` has the node of each slot with a pinned volume. With ``keeps_replicas``, the rules that spread the
    replicas stay as they are.
    """
    notes: list[Note] = []
    adapted = change_specs(
        service,
        lambda spec: adapt_spec(
            spec, nodes, pinned, notes if spec is service.spec else [], keeps_replicas=keeps_replicas
        ),
    )
    # The tasks of services that were restored earlier may have taken the old addresses.
    endpoint = service.endpoint and replace(service.endpoint, virtual_ips=())
    return replace(adapted, endpoint=endpoint), list(dict.fromkeys(notes))


def adapt_spec(
    spec: ServiceSpec, nodes: Sequence[Node], pinned: Sequence[Node], notes: list[Note], *, keeps_replicas: bool = False
) -> ServiceSpec:
    """Return a spec that can run on the nodes, and append a note for each change."""
    spec = _adapt_ports(_adapt_constraints(spec, nodes, pinned, notes), nodes, notes)
    return spec if keeps_replicas else _adapt_replicas(spec, nodes, pinned, notes)


def mark_recovered(cluster: Cluster) -> Cluster:
    labels = {**cluster.spec.annotations.labels, _RECOVERED_LABEL: "true"}
    return replace(cluster, spec=replace_labels(cluster.spec, labels))


def is_recovered(cluster: Cluster) -> bool:
    return _RECOVERED_LABEL in cluster.spec.annotations.labels


def change_specs(service: Service, change: Callable[[ServiceSpec], ServiceSpec]) -> Service:
    """Apply a change to the current and the previous spec of a service that isn't stored yet."""

    def apply(spec: ServiceSpec) -> ServiceSpec:
        kind = classify_system_task(spec)
        return change(spec) if kind is None else update_declaration(spec, change(spec), kind)

    return replace(
        service, spec=apply(service.spec), previous_spec=service.previous_spec and apply(service.previous_spec)
    )


def with_placement(spec: ServiceSpec, placement: Placement) -> ServiceSpec:
    return replace_task(spec, placement=placement)


def has_driver(node: Node, driver: str) -> bool:
    return driver in node.description.drivers or driver == node.description.engine.name


def can_run_task(node: Node, task: TaskSpec) -> bool:
    """Return whether a node has a task's driver and one of its platforms."""
    platforms, own = task.placement.platforms, format_platform(node.description.platform)
    return has_driver(node, task.driver) and (
        not platforms or any(is_platform_compatible(each, own) for each in platforms)
    )


def filter_nodes(nodes: Sequence[Node], constraints: Sequence[str]) -> list[Node]:
    parsed = [parse_constraint(each) for each in constraints]
    return [node for node in nodes if satisfies_all_constraints(node, parsed)]


def list_host_ports(spec: ServiceSpec) -> set[str]:
    """Return the fixed ports that each task binds on its host, such as ``80/tcp``."""
    fixed = (each for each in spec.endpoint.ports if each.publish_mode is PublishMode.HOST and each.published_port)
    return {f"{each.published_port}/{each.protocol}" for each in fixed}


def _keep_satisfiable(constraints: Sequence[str], nodes: Sequence[Node], pinned: Sequence[Node]) -> tuple[str, ...]:
    """Return the constraints that some node and all pinned nodes satisfy together, and those that stop a service."""
    remaining = []
    for text in constraints:
        if text in {HELD, STANDBY}:
            remaining.append(text)
        elif (matching := filter_nodes(nodes, [text])) and len(filter_nodes(pinned, [text])) == len(pinned):
            remaining.append(text)
            nodes = matching
    return tuple(remaining)


def _adapt_constraints(
    spec: ServiceSpec, nodes: Sequence[Node], pinned: Sequence[Node], notes: list[Note]
) -> ServiceSpec:
    name, placement = spec.annotations.name, spec.task.placement
    capable = [node for node in nodes if can_run_task(node, spec.task)] or nodes
    remaining = _keep_satisfiable(placement.constraints, capable, pinned)
    for dropped in (each for each in placement.constraints if each not in remaining):
        text = f"service {name} no longer has the constraint {dropped}, which no suitable node satisfies"
        notes.append(Note(text=text, remedy=suggest("if a stack file has it, change it there before you deploy")))
    return with_placement(spec, replace(placement, constraints=remaining))


def _adapt_replicas(spec: ServiceSpec, nodes: Sequence[Node], pinned: Sequence[Node], notes: list[Note]) -> ServiceSpec:
    """Let replicas share a node, or reduce their number if they can't."""
    name, placement = spec.annotations.name, spec.task.placement
    count = max(1, sum(can_run_task(node, spec.task) for node in filter_nodes(nodes, placement.constraints)))
    replicas = spec.mode.replicas if isinstance(spec.mode, Replicated) else 1
    own = tuple(each for each in placement.anti_affinity if each.lower() == name.lower())
    others = tuple(each for each in placement.anti_affinity if each not in own)
    if others and replicas + len(others) > count:
        placement = replace(placement, anti_affinity=own)
        notes.append(Note(text=f"service {name} can now share a node with {', '.join(others)}"))
    ports = list_host_ports(spec)
    limit = 1 if own or ports else placement.max_replicas
    needed = max([ceil(replicas / count), *Counter(node.id for node in pinned).values()])
    if not 0 < limit < needed:
        return with_placement(spec, placement)
    if ports or _writes_shared_path(spec):
        most, autoscale = min(replicas, limit * count), get_active_autoscale(spec)
        reason = f"the host port {min(ports)}" if ports else "their files"
        text = f"service {name} has {most} of its {replicas} replicas, because more on a node would share {reason}"
        notes.append(Note(text=text, remedy=suggest("add nodes, then run ", format_scale_command(spec))))
        if autoscale is None:
            return with_placement(with_fixed_replicas(spec, most), placement)
        return with_placement(with_replica_range(spec, min(autoscale.min_replicas, most), most), placement)
    command = swarmctl("service update --replicas-max-per-node", str(limit), name)
    text = f"service {name} is no longer limited to {limit} per node, so that its {replicas} replicas run"
    notes.append(Note(text=text, remedy=suggest("add nodes before you deploy that limit again, or run ", command)))
    apart = tuple(each for each in placement.anti_affinity if each not in own)
    return with_placement(spec, replace(placement, max_replicas=0, anti_affinity=apart))


def format_scale_command(spec: ServiceSpec) -> Remedy:
    """Return the command that gives a replicated service the size of this spec."""
    assert isinstance(spec.mode, Replicated), "only replicated services have a size"
    autoscale = get_active_autoscale(spec)
    size = spec.mode.replicas if autoscale is None else format_replica_range(autoscale)
    return swarmctl("service scale", f"{spec.annotations.name}={size}")


def _writes_shared_path(spec: ServiceSpec) -> bool:
    stored = (each for each in spec.task.container.mounts if each.type in {MountType.BIND, MountType.VOLUME})
    written = (each.source for each in stored if each.source and not each.read_only)
    return any(SLOT not in source and not source.endswith(".sock") for source in written)


def _adapt_ports(spec: ServiceSpec, nodes: Sequence[Node], notes: list[Note]) -> ServiceSpec:
    """Replace the addresses and nodes of the lost cluster in the published ports."""
    labels = dict(spec.annotations.labels)
    ports: list[PortConfig] = []
    for port in spec.endpoint.ports:
        old = effective_port(port, spec.annotations.labels).ingress
        subject = f"port {port.published_port or port.target_port} of service {spec.annotations.name}"
        selected = _keep_satisfiable(old.nodes, nodes, ())
        addresses = tuple(dict.fromkeys(*_translate_address(each, nodes) for each in old.addresses))
        remedy = suggest("review the port, and change it in the stack file before you deploy")
        if selected != old.nodes:
            notes.append(Note(text=f"{subject} is no longer limited to {', '.join(old.nodes)}", remedy=remedy))
        if addresses != old.addresses:
            text = f"{subject} listens on {', '.join(addresses)} instead of {', '.join(old.addresses)}"
            notes.append(Note(text=text, remedy=remedy))
        if (selected, addresses) == (old.nodes, old.addresses):
            ports.append(port)
            continue
        for target in (port.target_port, port.name):
            labels.pop(f"{LABELS}{target}.address", None)
            labels.pop(f"{LABELS}{target}.node", None)
        ports.append(replace(port, ingress=replace(port.ingress, nodes=selected, addresses=addresses)))
    endpoint = replace(spec.endpoint, ports=tuple(ports))
    return replace(spec, annotations=replace(spec.annotations, labels=labels), endpoint=endpoint)


def _translate_address(text: str, nodes: Sequence[Node]) -> tuple[str, ...]:
    """Return the addresses that replace one that a port listened on."""
    address = ip_address(text)
    if address.is_loopback or address.is_unspecified or any(node.status.addr == text for node in nodes):
        return (text,)
    if address.is_global:
        return (str(type(address)(0)),)
    # A node's own private address is no replacement, because many providers map a public address to it. The old one
    # stays, because it may belong to a VPN that the new host joins.
    return text, "127.0.0.1"
