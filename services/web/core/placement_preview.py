"""Predicts how a change to a service or to a node's labels affects where tasks can run, for the dashboard's previews.

The predictions cover drivers, constraints, CPU and memory reservations, the limit per node, and pinned volumes. The
scheduler has more rules, so the absence of a warning doesn't guarantee that a task is placed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import NodeId, ServiceId, build_spec_version_id
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import LocalVolume, Node, Service, SpecVersion, Task
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.stacks import MIGRATED_LABEL_PREFIX
from swarmbus.kit.model.states import Availability, MountType
from swarmbus.kit.model.status.health_summary import should_task_run
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, get_volume_key
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.constraints import is_on_standby, parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.scaling import get_active_autoscale
from swarmbus.kit.state.transaction_checks import is_being_updated


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacementState:
    """The objects that the caller can see."""

    nodes: Sequence[Node]
    tasks: Sequence[Task] = ()
    versions: Sequence[SpecVersion] = ()
    volumes: Sequence[LocalVolume] = ()
    cpu_overcommit: float = 1.0
    memory_overcommit: float = 1.0

    def iter_placed_tasks(self) -> Iterator[tuple[NodeId, ServiceId, specs.TaskSpec]]:
        """Yield the node, service, and template of each task that should run and has a node."""
        templates = {each.id: each.task for each in self.versions}
        for task in self.tasks:
            template = templates.get(build_spec_version_id(task.service_id, task.spec_version))
            if task.node_id and template is not None and should_task_run(task) and not task.status.state.terminal:
                yield task.node_id, task.service_id, template

    def list_pinned_volumes(self, node: Node, template: specs.TaskSpec) -> list[str]:
        pinned = (each for each in self.volumes if each.kept and each.node_id == node.id)
        return sorted(each.name for each in pinned if can_mount_volume(template, get_volume_key(each.held)))


def has_reservations(template: specs.TaskSpec) -> bool:
    return bool(template.resources.reservations.nano_cpus or template.resources.reservations.memory_bytes)


def restricts_placement(spec: specs.ServiceSpec) -> bool:
    """Return whether a spec can exclude nodes. Standby doesn't count, because it matches no node on purpose."""
    placement = spec.task.placement
    return bool(placement.constraints or placement.max_replicas or has_reservations(spec.task)) and not is_on_standby(
        spec
    )


def _satisfies(node: Node, template: specs.TaskSpec) -> bool:
    return satisfies_all_constraints(node, parse_constraints(template.placement.constraints))


def _can_accept(node: Node, template: specs.TaskSpec) -> bool:
    is_active = is_node_ready(node) and node.spec.availability is Availability.ACTIVE
    return is_active and template.driver in node.description.drivers and _satisfies(node, template)


def _count_capacity(
    state: PlacementState, service_id: ServiceId | None, template: specs.TaskSpec
) -> dict[NodeId, float]:
    """Return the number of tasks that each eligible node can run, next to the tasks of other services."""
    cpus: Counter[NodeId] = Counter()
    memory: Counter[NodeId] = Counter()
    for node_id, owner, other in state.iter_placed_tasks():
        if owner != service_id:
            cpus[node_id] += other.resources.reservations.nano_cpus
            memory[node_id] += other.resources.reservations.memory_bytes
    needs, found = template.resources.reservations, {}
    for node in state.nodes:
        if _can_accept(node, template):
            total = node.description.resources
            amounts = (
                (round(total.nano_cpus * state.cpu_overcommit) - cpus[node.id], needs.nano_cpus),
                (round(total.memory_bytes * state.memory_overcommit) - memory[node.id], needs.memory_bytes),
            )
            limits = [max(0, free) // needed for free, needed in amounts if needed]
            found[node.id] = min([template.placement.max_replicas or float("inf"), *limits])
    return found


# -- A change to a service


def iter_placement_warnings(
    state: PlacementState, service_id: ServiceId | None, spec: specs.ServiceSpec
) -> Iterator[str]:
    """Yield warnings about tasks that would wait. The leader reports constraints that exclude a pinned volume."""
    template = spec.task
    if not any(_satisfies(node, template) for node in state.nodes):
        constraints = " and ".join(f"`{each}`" for each in template.placement.constraints)
        yield f"No node satisfies {constraints}, so no new task can start."
        return
    capacity = _count_capacity(state, service_id, template)
    total, wanted = sum(capacity.values()), _count_required_tasks(spec)
    if not capacity:
        yield f"No eligible node is ready, active, and has the {template.driver} driver, so no new task can start."
    elif not total:
        yield "No eligible node has enough unreserved CPU and memory for the reservation, so no new task can start."
    elif total < wanted:
        yield f"The eligible nodes have capacity for only {total:g} of {wanted} tasks. The others will wait."
    for node in state.nodes:
        if total and capacity.get(node.id) == 0 and (pinned := state.list_pinned_volumes(node, template)):
            yield (
                f"The volume {pinned[0]} is pinned to {node.name}, which doesn't have enough unreserved CPU and memory "
                "for the reservation. Its task will wait."
            )


def _count_required_tasks(spec: specs.ServiceSpec) -> int:
    if (autoscale := get_active_autoscale(spec)) is not None:
        return autoscale.min_replicas
    return spec.mode.replicas if isinstance(spec.mode, specs.Replicated) else 1


# -- A change to a node's labels


def with_labels(node: Node, labels: Mapping[str, str]) -> Node:
    return replace(node, spec=replace_labels(node.spec, dict(labels)))


def describe_label_change(
    state: PlacementState, services: Iterable[Service], old: Node, new: Node
) -> tuple[list[str], list[str]]:
    """Return the effects of new labels on a node's tasks, and warnings about tasks that stop or lose their data."""
    running: defaultdict[ServiceId, list[specs.TaskSpec]] = defaultdict(list)
    for node_id, service_id, template in state.iter_placed_tasks():
        if node_id == old.id:
            running[service_id].append(template)
    effects, warnings = [], []
    for service in sorted(services, key=lambda each: each.name):
        template = service.spec.task
        # As in the leader's constraint enforcer, a task's own constraints apply during an update.
        templates = [each if is_being_updated(service) else template for each in running[service.id]]
        evicted = sum(_satisfies(old, each) and not _satisfies(new, each) for each in templates)
        was_eligible, is_eligible = _satisfies(old, template), _satisfies(new, template)
        if evicted:
            tasks = format_count(evicted, "task")
            if problem := _find_move_problem(state, service, old, evicted):
                warnings.append(f"Stops {tasks} of {service.name} on {old.name}. {problem}")
            else:
                effects.append(f"Moves {tasks} of {service.name} to another node.")
        elif was_eligible and not is_eligible:
            if pinned := state.list_pinned_volumes(old, template):
                warnings.append(f"{service.name} can't start, because its volume {pinned[0]} is pinned to {old.name}.")
            else:
                effects.append(f"{service.name} can no longer run on {old.name}.")
        elif is_eligible and not was_eligible:
            starts = isinstance(service.spec.mode, specs.Global) and _can_accept(new, template)
            effects.append(f"Starts a task of {service.name}." if starts else f"{service.name} can run on {old.name}.")
    if old.spec.availability is Availability.PAUSE and running and (effects or warnings):
        effects.append(f"{old.name} is paused, so its tasks are affected only after you activate it.")
    if not effects and not warnings:
        effects.append("No tasks are affected.")
    return effects, [*warnings, *_iter_marker_warnings(old, new)]


def _find_move_problem(state: PlacementState, service: Service, node: Node, count: int) -> str:
    """Return the reason that tasks can't continue on another node, or an empty string."""
    template = service.spec.task
    if pinned := state.list_pinned_volumes(node, template):
        return f"The volume {pinned[0]} is pinned to this node, so the task that uses it can't start elsewhere."
    if isinstance(service.spec.mode, specs.Global | specs.GlobalJob):
        return "A global service's task doesn't move."
    own = Counter(node_id for node_id, owner, _ in state.iter_placed_tasks() if owner == service.id)
    capacity = _count_capacity(state, service.id, template)
    free = sum(max(0, limit - own[node_id]) for node_id, limit in capacity.items() if node_id != node.id)
    if free < count:
        return f"Other nodes can run only {free:g} of them." if free else "No other node can run this service's tasks."
    for mount in template.container.mounts:
        if mount.type is MountType.BIND and not mount.read_only:
            return f"The data in {mount.source} doesn't move to another node."
    for volume in state.volumes:
        if volume.node_id == node.id and can_mount_volume(template, get_volume_key(volume.held)):
            return f"The data in the volume {volume.name} doesn't move to another node."
    return ""


def _iter_marker_warnings(old: Node, new: Node) -> Iterator[str]:
    for name in sorted(old.spec.annotations.labels.keys() - new.spec.annotations.labels.keys()):
        if name.startswith(MIGRATED_LABEL_PREFIX):
            stack = name.removeprefix(MIGRATED_LABEL_PREFIX)
            yield f"The label {name} protects the data of stack {stack} from Docker Swarm's containers on this host."
