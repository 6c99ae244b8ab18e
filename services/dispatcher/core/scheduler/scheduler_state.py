"""The scheduler's state between passes. All of it can be rebuilt from the store at any time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec import Struct, field

from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.scheduler.node_index import task_group
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, indexes_to_bitset
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import (
    driver_capability_name,
    node_capability_name,
    plugin_capability_name,
)
from swarmbus.dispatcher.core.scheduler.node_index.queue import SchedulingQueue
from swarmbus.dispatcher.core.scheduler.node_index.reservations import ResourceReservations
from swarmbus.dispatcher.core.scheduler.pending_tasks import PendingTasks
from swarmbus.kit.model.ids import NetworkId, NodeId, TaskId
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.objects import Network, SpecVersion
from swarmbus.kit.model.specs import EndpointSpec, Resources, TaskSpec
from swarmbus.kit.model.states import MountType, PublishMode
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.model.workloads.runtime_images import needs_runtimes
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

FIRST_INTERVAL_S = 1.0
"""The initial interval between updates of the message that explains why a group's tasks are pending.

The interval doubles after each update.
"""
LAST_INTERVAL_S = 60.0


class SchedulerState:
    """The node index, the task reservations, and the pending tasks."""

    def __init__(self, fleet: NodeIndex) -> None:
        self.fleet = fleet
        self.reservations = ResourceReservations(self.fleet)
        self.queue = SchedulingQueue(self.fleet)
        self.waiting = PendingTasks()
        self.explanations = PendingReasonThrottle()
        self.evictions = ActivePreemptions()
        self.groups: dict[task_group.GroupKey, task_group.SchedulingGroup] = {}
        self.tried_nodes: dict[task_group.GroupKey, dict[int, set[NodeId]]] = {}
        """For each group and slot, the nodes that rejected a task during the search for its bind mounts."""
        self.created_this_pass: dict[task_group.GroupKey, None] = {}
        """The groups with tasks that other loops created in the current pass, and that aren't stored yet."""

    def get_task_group(self, view: PlannerView, key: task_group.GroupKey) -> task_group.SchedulingGroup | None:
        """Return a group, which is built from its spec version on first use. Return None if the version was deleted."""
        group = self.groups.get(key)
        if group is None:
            spec = view.spec(*key)
            if spec is None:
                return None
            group = build_scheduling_group(spec, view.networks)
            self.groups[group.key] = group
        return group


class ActivePreemptions:
    """The preemptions in progress: the lower-priority tasks being stopped (victims), and the group that needs their
    capacity.

    A node is closed to lower-priority groups until its last victim has exited and the scheduler has tried to place the
    preempting group. Otherwise, those groups would take the capacity as it is freed, and the preempting group would
    evict tasks indefinitely.
    """

    def __init__(self) -> None:
        self._preemptions: dict[int, _Preemption] = {}
        self._row_of: dict[TaskId, int] = {}

    @property
    def victim_count(self) -> int:
        """The number of preempted tasks that haven't exited yet."""
        return len(self._row_of)

    def add(self, group: task_group.SchedulingGroup, row: int, victims: Iterable[TaskId]) -> None:
        """Record that tasks on a row are preempted for a group."""
        preemption = self._preemptions[row] = _Preemption(group, set(victims))
        self._row_of.update(dict.fromkeys(preemption.victims, row))

    def remove_victim(self, task: TaskId) -> None:
        """Record that a victim has exited, or wasn't preempted after all."""
        row = self._row_of.pop(task, None)
        if row is not None:
            self._preemptions[row].victims.discard(task)

    def list_victims(self, group: task_group.SchedulingGroup) -> list[TaskId]:
        """Return the tasks that were preempted for a group and haven't exited yet."""
        return [*preemption.victims for preemption in self._preemptions.values() if preemption.group is group]

    def count_for_group(self, group: task_group.SchedulingGroup) -> int:
        """Return the number of a group's tasks that have a preemption in progress."""
        return sum(preemption.group is group for preemption in self._preemptions.values())

    def nodes_being_freed(self) -> Bits:
        """Return the rows that have a preemption in progress."""
        return indexes_to_bitset(self._preemptions)

    def nodes_held_for_higher_priority(self, priority: int) -> Bits:
        """Return the nodes that are closed to groups of this priority, because they are being freed for a higher
        priority.
        """
        bits = 0
        for row, preemption in self._preemptions.items():
            if preemption.group.priority > priority:
                bits |= 1 << row
        return bits

    def remove_finished(self, has_unplaced_task: Callable[[task_group.SchedulingGroup], bool]) -> Bits:
        """Remove preemptions that are complete or no longer needed, and return their rows."""
        bits = 0
        for row, preemption in list(self._preemptions.items()):
            if not preemption.victims or not has_unplaced_task(preemption.group):
                for task in preemption.victims:
                    del self._row_of[task]
                del self._preemptions[row]
                bits |= 1 << row
        return bits


class _Preemption(Struct):
    """A preemption on one row for one task of a group."""

    group: task_group.SchedulingGroup
    victims: set[TaskId] = field(default_factory=set)


class PendingReasonThrottle:
    """Rate limits updates to the messages that explain why tasks are pending.

    The first update is immediate, and later ones use exponential backoff. The limit is needed because the node counts
    in a message change whenever a node fills up. Writing each change to every pending task would cost more than placing
    the tasks.
    """

    def __init__(self) -> None:
        self._next: dict[task_group.GroupKey, tuple[float, float]] = {}
        """For each group, the earliest time of the next update and the interval after it."""
        self._round_at = 0.0
        self._round_requested = False

    def next_update_time(self, group: task_group.GroupKey) -> float:
        return self._next.get(group, (0.0, 0.0))[0]

    def record_update(self, group: task_group.GroupKey, now: float) -> None:
        _, interval = self._next.get(group, (0.0, FIRST_INTERVAL_S))
        self._next[group] = (now + interval, min(2 * interval, LAST_INTERVAL_S))

    def reset(self, group: task_group.GroupKey) -> None:
        """Reset a group's backoff after its tasks have been placed."""
        self._next.pop(group, None)

    def request_refresh(self) -> bool:
        """Request a refresh of all pending tasks' messages, because nodes changed.

        Return False if one is already requested.
        """
        was_requested, self._round_requested = self._round_requested, True
        return not was_requested

    def try_start_refresh(self, now: float) -> float | None:
        """Start the requested refresh and return None.

        If it is too soon, return the earliest time that it can start.
        """
        if now < self._round_at:
            return self._round_at
        self._round_at, self._round_requested = now + FIRST_INTERVAL_S, False
        return None


def build_scheduling_group(spec: SpecVersion, networks: Mapping[NetworkId, Network]) -> task_group.SchedulingGroup:
    placement, name = spec.task.placement, spec.annotations.name
    is_one_per_node = name in placement.anti_affinity
    return task_group.SchedulingGroup(
        service=spec.service_id,
        version=spec.version,
        name=name,
        needs=_build_resource_requirements(spec.task.resources.reservations),
        drivers=tuple(_required_capabilities(spec.task, networks)),
        constraints=parse_constraints(placement.constraints),
        platforms=placement.platforms,
        host_ports=tuple(_iter_host_mode_ports(spec.endpoint)),
        volumes=tuple(
            task_group.VolumeRequirement(mount.source, mount.target, mount.read_only)
            for mount in spec.task.container.mounts
            if mount.type is MountType.CLUSTER
        ),
        max_replicas=1 if is_one_per_node else placement.max_replicas,
        preferences=tuple(preference.descriptor for preference in placement.preferences),
        affinity=placement.affinity,
        anti_affinity=tuple(other for other in placement.anti_affinity if other != name),
        is_system=classify_system_task(spec.task) is not None,
        priority=placement.priority,
        strategy=placement.strategy,
    )


def _build_resource_requirements(reserved: Resources) -> tuple[task_group.ResourceRequirement, ...]:
    amounts = {task_group.CPU: reserved.nano_cpus, task_group.MEMORY: reserved.memory_bytes}
    for resource in reserved.generic:
        kind = task_group.GENERIC + resource.kind
        amounts[kind] = amounts.get(kind, 0) + resource.count
        # Require each named unit as a separate resource. Nodes advertise only a count, not individual names, so a task
        # that requests a name stays pending, as in SwarmKit.
        amounts.update(dict.fromkeys((f"{kind}={name}" for name in resource.names), 1))
    return task_group.build_requirements(amounts)


def _required_capabilities(task: TaskSpec, networks: Mapping[NetworkId, Network]) -> Iterator[str]:
    """Yield the required node capabilities: the task's driver, and the plugins for its volumes, networks, and logs."""
    yield driver_capability_name(task.driver)
    if is_confined(task):
        yield node_capability_name(NodeCapability.CONFINEMENT)
    if needs_runtimes(task):
        yield node_capability_name(NodeCapability.RUNTIMES)
    if task.copies is not None and task.copies.engine:
        yield driver_capability_name(task.copies.engine)
    for mount in task.container.mounts:
        if mount.type is MountType.VOLUME and mount.volume_driver not in {"", "local"}:
            yield plugin_capability_name("Volume", mount.volume_driver)
    for attachment in task.networks:
        network = networks.get(attachment.target)
        if network is not None and network.spec.driver.name:
            driver = network.spec.driver.name
            yield (
                node_capability_name(NodeCapability.OVERLAY)
                if driver == OVERLAY
                else plugin_capability_name("Network", driver)
            )
    if task.log_driver.name not in {"", "none"}:
        yield plugin_capability_name("Log", task.log_driver.name)


def _iter_host_mode_ports(endpoint: EndpointSpec) -> Iterator[task_group.HostPort]:
    for port in endpoint.ports:
        if port.publish_mode is PublishMode.HOST and port.published_port:
            yield port.published_port, port.protocol
