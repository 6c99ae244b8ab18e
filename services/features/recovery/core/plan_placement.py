"""Fits the data, node labels, and reservations of a lost cluster to the nodes of a new one. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import list_volume_slots
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_schedulable
from swarmbus.features.volume_backups.core.data_items import DataItem
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.host_usage import DiskUsage, NodeUsage
from swarmbus.kit.model.cluster_specs import SchedulingConfig
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.networking.sites import RELAY_LABEL, SITE_LABEL
from swarmbus.kit.model.objects import LocalVolume, Node, Object, Service, select_objects
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Replicated, ServiceSpec, is_global, is_job
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.disk_space import FULL_BYTES, FULL_FRACTION
from swarmbus.kit.model.status.remedy import suggest
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, has_mounts
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.validation.validate import MEMORY_BYTES_MIN, NANO_CPUS_MIN
from swarmbus.kit.model.workloads.constraints import NODE_LABELS, Operator, parse_constraint
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.model.workloads.writers import is_turned_off
from swarmbus.releases.core.adapted_services import (
    Note,
    can_run_task,
    change_specs,
    filter_nodes,
    has_driver,
)

IMAGE_SPACE_FACTOR: Final = 3
"""An image takes space in the image store, and about twice as much again when it is unpacked."""
_PERCENTAGES: Final = (100, 75, 50, 33, 25, 10, 5, 1)
"""The shares of their reservations that the services can get."""


def list_usable_nodes(objects: Iterable[Object]) -> list[Node]:
    """Return the ready and active nodes. Just after a leader change, none is known to be ready, so all active ones count."""
    members = (each for each in objects if isinstance(each, Node) and each.backed_up_at is None)
    active = sorted(
        (each for each in members if each.spec.availability is Availability.ACTIVE), key=lambda each: each.id
    )
    if not active:
        raise FailedPrecondition("cannot recover, because no node is active: run `swarmctl node activate NODE`")
    return list(filter(is_node_schedulable, active)) or active


def could_run(service: Service, lost_nodes: Sequence[Node]) -> bool:
    """Return whether a node of the lost cluster was eligible. Users also stop a service with an impossible constraint."""
    task = service.spec.task
    # A node that is down can lose its description, and may have been eligible.
    return any(
        can_run_task(each, task) or not each.description.drivers
        for each in filter_nodes(lost_nodes, task.placement.constraints)
    )


def iter_slot_volumes(service: Service) -> Iterator[set[VolumeKey]]:
    """Yield the local volumes of each of a service's slots."""
    for slot in list_volume_slots(service) if has_mounts(service.spec.task) else ():
        yield {each.key for each in list_slot_volume_mounts(service.spec, service.id, slot)}


def assign_nodes(
    items: Sequence[DataItem],
    saved: Sequence[Object],
    nodes: Sequence[Node],
    usage: Sequence[NodeUsage],
    *,
    image_bytes: int,
) -> list[NodeId]:
    """Return a node for each item. The volumes that a task mounts stay together.

    Raises FailedPrecondition if the nodes lack a driver, an architecture, or disk space. The space of a node without
    ``usage`` isn't checked.
    """
    lost = select_objects(saved, Node)
    services = [each for each in saved if isinstance(each, Service) and not is_system_service(each.spec)]
    running = [each for each in services if not is_turned_off(each.spec) and could_run(each, lost)]
    nodes, _ = inherit_labels(services, lost, list_usable_nodes(nodes))
    _check_drivers(running, nodes)
    space = _DiskSpace(usage, image_bytes * IMAGE_SPACE_FACTOR)
    space.select_nodes(nodes, (), "the images")
    origins = {get_volume_key(each.held): each.node_id for each in saved if isinstance(each, LocalVolume) and each.kept}
    replaced: dict[NodeId, set[NodeId]] = {node.id: set() for node in nodes}
    placed: dict[int, NodeId] = {}
    for indexes, users in _group_items(items, services):
        group = [items[index] for index in indexes]
        names, keys = (
            ", ".join(f"{each.kind} {each.name}" for each in group),
            [*each.volumes for each in group],
        )
        tasks = [each.spec.task for each in users if each in running]
        engines = {key.engine for each in group if each.problem is None for key in each.volumes if key.engine}
        capable = [
            node
            for node in nodes
            if all(has_driver(node, each) for each in engines) and all(can_run_task(node, each) for each in tasks)
        ]
        if not capable:
            drivers = " and ".join(sorted(engines | {each.driver for each in tasks}))
            raise FailedPrecondition(f"cannot recover {names}, because no suitable node has {drivers}: add such a node")
        old = {origins[key] for key in keys if key in origins}
        # Data that was on separate hosts stays apart if possible, so that the services' placement rules still hold.
        ranked = (
            (
                sum(not filter_nodes([node], each.placement.constraints) for each in tasks),
                len(replaced[node.id] - old),
                not replaced[node.id] & old,
                node.id,
            )
            for node in space.select_nodes(capable, group, names)
        )
        node_id = min(ranked)[-1]
        space.take(node_id, group)
        replaced[node_id] |= old
        placed |= dict.fromkeys(indexes, node_id)
    return [placed[index] for index in range(len(items))]


def _check_drivers(services: Sequence[Service], nodes: Sequence[Node]) -> None:
    for service in services:
        task, failure = service.spec.task, f"cannot recover service {service.name}, because no node has"
        if not any(has_driver(node, task.driver) for node in nodes):
            how = "with `swarmctl init --engine`" if task.driver == "docker" else "on this host"
            raise FailedPrecondition(f"{failure} the {task.driver} driver: install it {how}, or add such a node")
        if not any(can_run_task(node, task) for node in nodes):
            wanted = " or ".join(sorted({each.architecture or each.os for each in task.placement.platforms}))
            raise FailedPrecondition(
                f"{failure} the platform of its image, {wanted}: recover on such a host, or add one"
            )


def _group_items(items: Sequence[DataItem], services: Sequence[Service]) -> list[tuple[list[int], list[Service]]]:
    """Return the indexes of the items that must share a node, with the services that use them, largest first."""
    by_volume = {key: index for index, item in enumerate(items) for key in item.volumes}
    groups = {index: frozenset({index}) for index in range(len(items))}
    users: dict[int, list[Service]] = {index: [] for index in groups}
    for service in services:
        for keys in iter_slot_volumes(service):
            mounted = [by_volume[key] for key in keys if key in by_volume]
            merged = frozenset(*groups[index] for index in mounted)
            groups |= dict.fromkeys(merged, merged)
            for index in mounted[:1]:
                users[index].append(service)
    distinct = [sorted(group) for group in dict.fromkeys(groups.values())]
    distinct.sort(key=lambda group: -sum(items[index].required_bytes for index in group))
    return [(group, [*users[index] for index in group]) for group in distinct]


class _DiskSpace:
    """Tracks the space that a recovery needs on each disk. A node lists the disk of its state directory first."""

    def __init__(self, usage: Sequence[NodeUsage], image_bytes: int) -> None:
        self._disks = {each.node_id: each.disks for each in usage if each.disks}
        self._taken = {node_id: Counter({disks[0]: image_bytes}) for node_id, disks in self._disks.items()}

    def take(self, node_id: NodeId, items: Sequence[DataItem]) -> None:
        self._taken[node_id] = self._add(node_id, items)

    def select_nodes(self, nodes: Sequence[Node], items: Sequence[DataItem], subject: str) -> list[Node]:
        """Return the nodes that have space for more items. Raises FailedPrecondition if there is none."""
        shortages = [self._describe_shortage(node, items) for node in nodes]
        if all(shortages):
            raise FailedPrecondition(
                f"not enough disk space for {subject}: {'; '.join(shortages[:3])}: use a larger disk, or add a node"
            )
        return [node for node, shortage in zip(nodes, shortages, strict=True) if not shortage]

    def _add(self, node_id: NodeId, items: Sequence[DataItem]) -> Counter[DiskUsage]:
        taken = Counter(self._taken.get(node_id, {}))
        for item in items if node_id in self._disks else ():
            is_in_engine = any(key.engine for key in item.volumes)
            taken[self._disks[node_id][-1 if is_in_engine else 0]] += item.required_bytes
        return taken

    def _describe_shortage(self, node: Node, items: Sequence[DataItem]) -> str:
        for disk, taken in self._add(node.id, items).items():
            # A node with a full disk accepts no tasks.
            needed = taken + int(min(FULL_FRACTION * disk.size_bytes, FULL_BYTES))
            if needed > disk.free_bytes:
                free = format_size(disk.free_bytes)
                return f"{disk.path} on node {node.name} has {free} free, and needs at least {format_size(needed)}"
        return ""


def inherit_labels(
    services: Sequence[Service], lost: Sequence[Node], nodes: Sequence[Node]
) -> tuple[list[Node], list[Note]]:
    """Return the nodes with the labels of the lost ones, so that unchanged stack files still deploy.

    A lost node's labels go to the node with its hostname, or else to the nodes in turn. A label is left out if its key
    is taken, or if it would keep a service off every node.
    """
    specs = [each.spec for each in services]
    texts = [*spec.task.placement.constraints for spec in specs]
    texts += (*port.ingress.nodes for spec in specs for port in get_effective_ports(spec))
    avoided = [text for text in dict.fromkeys(texts) if parse_constraint(text).operator is Operator.DIFFERENT]
    required = {(each.key, each.value) for each in map(parse_constraint, texts) if each.operator is Operator.EQUAL}
    nodes, notes = list(nodes), []
    by_hostname = {node.description.hostname: index for index, node in enumerate(nodes)}
    labels = [
        (key, value, by_hostname.get(old.description.hostname, turn % len(nodes)), old.name)
        for turn, old in enumerate(lost)
        for key, value in sorted(old.spec.annotations.labels.items())
        if key not in {SITE_LABEL, RELAY_LABEL}  # They describe the lost host's network.
    ]
    for key, value, index, origin in sorted(labels, key=lambda each: (NODE_LABELS + each[0], each[1]) not in required):
        node = nodes[index]
        annotations = replace(node.spec.annotations, labels={key: value, **node.spec.annotations.labels})
        labeled = [*nodes[:index], replace(node, spec=replace(node.spec, annotations=annotations)), *nodes[index + 1 :]]
        is_harmful = any(filter_nodes(nodes, [each]) and not filter_nodes(labeled, [each]) for each in avoided)
        if annotations.labels[key] == value and not is_harmful:
            nodes = labeled
            notes.append(Note(text=f"node {node.name} has the label {key}={value} of the lost node {origin}"))
    return nodes, notes


def fit_reservations(
    services: Sequence[Service], nodes: Sequence[Node], scheduling: SchedulingConfig
) -> tuple[list[Service], list[Note]]:
    """Return the services with their reservations reduced by the same share, if they don't fit. Limits don't change."""
    fitted, notes = list(services), []
    for field, noun, overcommit, minimum in (
        ("nano_cpus", "CPU", scheduling.cpu_overcommit, NANO_CPUS_MIN),
        ("memory_bytes", "memory", scheduling.memory_overcommit, MEMORY_BYTES_MIN),
    ):
        capacity = {node.id: getattr(node.description.resources, field) * (overcommit or 1) for node in nodes}
        amounts = [
            (amount, each) for each in fitted if (amount := getattr(each.spec.task.resources.reservations, field))
        ]
        share = next((each for each in _PERCENTAGES if _do_tasks_fit(amounts, each / 100, nodes, capacity)), 1)
        if share < 100:
            fitted = [_scale_reservation(each, field, share, minimum) for each in fitted]
            names = ", ".join(sorted(each.name for _, each in amounts))
            text = f"the nodes lack capacity, so the {noun} reservations of {names} are reduced to {share}%"
            notes.append(Note(text=text, remedy=suggest("before you deploy, add nodes or lower the reservations")))
    return fitted, notes


def _do_tasks_fit(
    amounts: Sequence[tuple[int, Service]], share: float, nodes: Sequence[Node], capacity: dict[NodeId, float]
) -> bool:
    """Place the largest tasks first. Jobs come last and take no capacity, because they can run one after another."""
    free = dict(capacity)
    for amount, service in sorted(amounts, key=lambda each: (is_job(each[1].spec), -each[0])):
        spec = service.spec
        eligible = [node.id for node in filter_nodes(nodes, spec.task.placement.constraints)]
        count = get_desired_replicas(service) if isinstance(spec.mode, Replicated) else 1
        count = min(count, len(eligible) * (spec.task.placement.max_replicas or count))
        for choices in [[each] for each in eligible] if is_global(spec) else [eligible] * count:
            node_id = max(choices, key=free.__getitem__)
            if free[node_id] < amount * share:
                return False
            free[node_id] -= 0 if is_job(spec) else amount * share
    return True


def _scale_reservation(service: Service, field: str, percentage: int, minimum: int) -> Service:
    def scale(spec: ServiceSpec) -> ServiceSpec:
        resources = spec.task.resources
        amount = getattr(resources.reservations, field)
        reserved = replace(resources.reservations, **{field: amount and max(minimum, amount * percentage // 100)})
        return replace_task(spec, resources=replace(resources, reservations=reserved))

    return change_specs(service, scale)
