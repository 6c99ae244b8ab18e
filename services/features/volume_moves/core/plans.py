"""Decides which local volumes move together, and whether their tasks can start at the destination.

A client requests a plan before it copies anything. The leader applies the same rules again before it stops a task,
and before it changes the pins (``move_loop.py``).

Invariant: a move never leaves a task's volumes on different nodes if they were on the same one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_slot_pinned_volumes,
    find_tasks_using_volume,
    iter_local_volume_mounts,
    iter_pinned_volume_slots,
    volume_pins_slot,
)
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.scheduler.scheduler import build_scheduler_state
from swarmbus.dispatcher.core.tasks.lifecycle import new_task
from swarmbus.dispatcher.core.tasks.replacement import build_replacement_task
from swarmbus.kit.errors import FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.messages.volumes import VolumeMovePlan, VolumeMoveRequest
from swarmbus.kit.model.ids import LocalVolumeId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active
from swarmbus.kit.model.objects import LocalVolume, Node, Service, Task
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.workloads.constraints import parse_constraint, satisfies_constraint
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.kit.state.view import get_node_name, get_task_spec


class MoveGroup(NamedTuple):
    """The pinned volumes on one node that must move together, and the slots that move with them."""

    volumes: list[LocalVolume]
    slots: list[tuple[Service, int]]


def find_move_group(view: PlannerView, volume: LocalVolume) -> MoveGroup:
    """Return a pinned volume, followed by all volumes on its node that are linked to it through shared slots."""
    needs: dict[tuple[ServiceId, int], dict[LocalVolumeId, LocalVolume]] = {}
    for each, service, slot in (
        *iter_pinned_volume_slots(view, volume.node_id),
        *_iter_mounted_volumes(view, volume.node_id),
    ):
        if each.node_id == volume.node_id:
            needs.setdefault((service.id, slot), {})[each.id] = each
    volumes, slots = {volume.id: volume}, list[tuple[Service, int]]()
    while linked := [slot for slot, needed in needs.items() if not needed.keys().isdisjoint(volumes)]:
        for service_id, slot in linked:
            volumes |= needs.pop((service_id, slot))
            slots.append((view.services[service_id], slot))
    return MoveGroup(list(volumes.values()), slots)


def _iter_mounted_volumes(view: PlannerView, node_id: NodeId) -> Iterator[tuple[LocalVolume, Service, int]]:
    """Yield the pinned volumes of a node's tasks. During an update, they can differ from those in the services' specs."""
    for task in view.tasks_of_node(node_id).values():
        service, template = view.services.get(task.service_id), get_task_spec(view, task)
        if service and template and task.slot and template.task.copies is None and not task.status.state.terminal:
            for volume in find_slot_pinned_volumes(view, service, task.slot, template):
                if volume.kept:
                    yield volume, service, task.slot


def plan_volume_move(view: PlannerView, request: VolumeMoveRequest) -> VolumeMovePlan:
    """Return the plan for a move. Raises NotFound, or FailedPrecondition if the move is unsafe.

    Without a destination, choose the node with the least data among those that can run the tasks. Raises Unavailable,
    which clients retry, if the result depends on a node that hasn't reconnected to a new leader.
    """
    volume = view.find_pinned_volume(request.volume)
    if volume is None:
        raise NotFound(f"volume {request.volume.name} is not pinned to a node")
    group = find_move_group(view, volume)
    _check_reconnected(view, (volume.node_id,))
    if problem := describe_source_problem(view, group):
        raise FailedPrecondition(problem)
    chosen, problems = request.node_id, list[str]()
    for node_id in (chosen,) if chosen else _rank_destinations(view, group, (volume.node_id, *request.excluded)):
        if problem := describe_destination_problem(view, group, node_id):
            problems.append(problem)
            continue
        services = tuple(sorted({service.name for service, _ in group.slots}))
        return VolumeMovePlan(volumes=tuple(group.volumes), node_id=node_id, services=services)
    _check_reconnected(view, (chosen,) if chosen else view.nodes.keys() - set(request.excluded))
    none = f"no other node can accept volume {volume.name} and its tasks"
    raise FailedPrecondition(problems[0] if chosen else ": ".join((none, *problems[:1])))


def _check_reconnected(view: PlannerView, node_ids: Collection[NodeId]) -> None:
    for node in filter(None, map(view.nodes.get, sorted(node_ids))):
        if node.status.state is NodeState.UNKNOWN and node.description.hostname:  # It has registered before.
            raise Unavailable(f"node {node.name} has not connected to the leader yet")


def _rank_destinations(view: PlannerView, group: MoveGroup, excluded: Collection[NodeId]) -> list[NodeId]:
    """Return the active nodes by the size of their pinned volumes. Nodes with an unrelated copy come last."""
    held: Counter[NodeId] = Counter()
    keys, occupied = {get_volume_key(each.held) for each in group.volumes}, set[NodeId]()
    for each in view.local_volumes.values():
        if each.kept:
            held[each.node_id] += each.held.size_bytes + 1
        elif each.moved_to is None and get_volume_key(each.held) in keys:
            occupied.add(each.node_id)
    ready = (node for node in view.nodes.values() if is_node_ready(node) and node.id not in excluded)
    active = (node for node in ready if node.spec.availability is Availability.ACTIVE)
    return [node.id for node in sorted(active, key=lambda node: (node.id in occupied, held[node.id], node.name))]


def describe_source_problem(view: PlannerView, group: MoveGroup) -> str:
    """Return the reason that a group's tasks must not be stopped for a move, or an empty string."""
    source = view.nodes.get(group.volumes[0].node_id)
    if not is_node_ready(source):
        return f"source node {get_node_name(view, group.volumes[0].node_id)} is {'not ready' if source else 'gone'}"
    for volume in group.volumes:
        if volume.move is not None:
            return f"volume {volume.name} is already being moved"
        if volume.missing:
            return f"volume {volume.name} is missing on node {source.name}: restore its disk first"
        for task, user in find_tasks_using_volume(view, source.id, get_volume_key(volume.held)):
            if user is not None and not _is_task_pinned_to_volume(view, user, task, volume):
                return (
                    f"{user.name} also mounts {volume.name} and would not move with it: remove or scale it down first"
                )
    for service, slot in group.slots:
        tasks = (task for task in view.get_slot_tasks(service.id, slot) if is_task_active(task))
        if any(task.status.state is TaskState.RUNNING and task.node_id != source.id for task in tasks):
            database = get_data_store_name(service.spec.annotations)
            stop = f"db stop {database}" if database else f"service scale {service.name}=0"
            return (
                f"{service.name} is running on another node than its pinned volume: run `swarmctl why {service.name}`."
                f" To move the pinned copy anyway, first stop the service with `swarmctl {stop}`"
            )
    return ""


def _is_running(view: PlannerView, service: Service, slot: int) -> bool:
    tasks = () if is_job(service.spec) else view.get_slot_tasks(service.id, slot)
    return any(task.status.state is TaskState.RUNNING for task in tasks)


def _is_task_pinned_to_volume(view: PlannerView, user: Service, task: Task, volume: LocalVolume) -> bool:
    """Return whether a task is pinned to the volume, and therefore moves with it.

    An unpinned task would stay on the source node and write to the stale copy.
    """
    template, node = get_task_spec(view, task), view.nodes.get(volume.node_id)
    if not task.slot or template is None or node is None:
        return False
    mounts = (
        each for each in iter_local_volume_mounts(task, template, node) if each.key == get_volume_key(volume.held)
    )
    return all(volume_pins_slot(view, user.spec, each, volume, task.slot) for each in mounts)


def describe_destination_problem(view: PlannerView, group: MoveGroup, node_id: NodeId) -> str:
    """Return the reason that a group can't move to a node, or an empty string."""
    node = view.nodes.get(node_id)
    if not is_node_ready(node):
        return f"destination node {get_node_name(view, node_id)} is {'not ready' if node else 'gone'}"
    if node.spec.availability is not Availability.ACTIVE:
        return f"destination node {node.name} does not accept tasks: run `swarmctl node activate {node.name}`"
    for volume in group.volumes:
        for _, user in find_tasks_using_volume(view, node_id, get_volume_key(volume.held)):
            if user is not None:
                return f"{user.name} uses a different volume named {volume.name} on {node.name}"
    for service, slot in group.slots:
        needed = find_slot_pinned_volumes(view, service, slot, service.spec)
        other = next((each for each in needed if each.node_id not in {node_id, group.volumes[0].node_id}), None)
        if other is not None and _is_running(view, service, slot):
            location = get_node_name(view, other.node_id)
            return f"{service.name} cannot run on {node.name}: its volume {other.name} is pinned to {location}"
        constraints = service.spec.task.placement.constraints
        if unmet := [each for each in constraints if not satisfies_constraint(node, parse_constraint(each))]:
            return f"{service.name} cannot run on {node.name}, which does not satisfy {', '.join(unmet)}"
    return _simulate_scheduling(view, node, [*_list_next_tasks(view, service, slot) for service, slot in group.slots])


def _list_next_tasks(view: PlannerView, service: Service, slot: int) -> Iterator[Task]:
    """Yield the task that a slot needs after a move, if any. A job that is running finishes before the move."""
    active = [task for task in view.get_slot_tasks(service.id, slot) if is_task_active(task)]
    task_id = TaskId(f"{service.id}.{slot}")
    if active and not is_job(service.spec):
        yield build_replacement_task(view, service, active[-1], lambda: task_id, 0.0)
    elif is_asleep(service):
        yield new_task(view, service, slot, task_id, 0.0)


def _simulate_scheduling(view: PlannerView, node: Node, tasks: list[Task]) -> str:
    """Return the reason that the scheduler couldn't place all of these tasks on a node, or an empty string."""
    scheduler = build_scheduler_state(view, only=node)

    def reserve(task: Task) -> bool:
        group = scheduler.get_task_group(view, (task.service_id, task.spec_version))
        trial = () if group is None else scheduler.reservations.reserve_preassigned_nodes(group, [(task.id, node.id)])
        return all(placement is not None for _, placement in trial)

    # Repeat while tasks are placed, because a task can have an affinity to a later one.
    while len(unplaced := [task for task in tasks if not reserve(task)]) < len(tasks):
        tasks = unplaced
    if not tasks:
        return ""
    placement = PlacementAnalyzer(view, scheduler).of(replace(tasks[0], node_id=node.id))
    lacks = "; ".join(placement.nearest.lacks) if placement and placement.nearest else "the scheduler rejects the node"
    return f"{view.services[tasks[0].service_id].name} cannot run on {node.name}: {lacks}"
