"""The allocator loop. It assigns ports and virtual IPs to services, then advances their tasks from NEW to PENDING.

If a service depends on other services, the tasks of a new version advance only when those dependencies are met. When a task advances, it
gets an address on each of its networks. If it has a pinned volume, it is also preassigned to the volume's node. Until
then, the task's status message shows what it waits for.

The loop's work queue is keyed by service ID.

Invariants:

- No ingress port or address is allocated twice. The store checks this again when it applies the transaction.
- The work per service is proportional to its number of waiting tasks, not to its total number of tasks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.address_leases import IpAddressLeases
from swarmbus.dispatcher.core.allocator.app_ports import has_closed_port, has_domains, with_generated_port_limited
from swarmbus.dispatcher.core.allocator.manager_placement import choose_manager
from swarmbus.dispatcher.core.allocator.ports import AllocatedPorts, PortAllocator
from swarmbus.dispatcher.core.local_volumes.affinity import is_pinning_setting_changed
from swarmbus.dispatcher.core.local_volumes.autoscaled_hooks import scale_for_hooks
from swarmbus.dispatcher.core.local_volumes.handovers import DataHandovers
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.control_loop import (
    AtomicWriteStep,
    Key,
    PlannerView,
    ReconcilePlan,
    can_node_keep_tasks,
    remove_from_index,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.dependencies import describe_unmet_dependencies
from swarmbus.dispatcher.core.tasks.lifecycle import (
    PENDING,
    get_virtual_ip_networks,
    is_endpoint_allocated,
    with_task_state,
)
from swarmbus.kit.model.ids import NetworkId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    Endpoint,
    LocalVolume,
    NetworkAddresses,
    Node,
    Object,
    Secret,
    Service,
    Task,
)
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.workloads.manager_tasks import is_manager_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import get_task_spec

RETRY_S = 300.0
"""The retry interval for a service that got no free port or address. A relevant change triggers an earlier retry."""


RECHECK_S = 0.5
"""The recheck interval for tasks whose wait for a volume is expected to be brief."""
ASSIGNED_MESSAGE = "task assigned to the node that it requires"


class Allocator:
    name = "allocate"
    tables = frozenset(
        {Table.CLUSTER, Table.SERVICE, Table.TASK, Table.NETWORK, Table.NODE, Table.LOCAL_VOLUME, Table.SECRET}
    )

    def __init__(self, pinning: VolumePinningLoop) -> None:
        self._pinning = pinning
        self._handovers = DataHandovers()
        self._numbers = PortAllocator()
        self.leases = IpAddressLeases()
        self._starved: dict[Key, None] = {}
        """The services that are waiting for a free port or address."""
        self._blocked: dict[ServiceId, frozenset[str]] = {}
        """Services that wait for dependencies, with the names of those dependencies."""
        self._waiting_for_volumes: dict[ServiceId, bool] = {}
        """Maps each service whose tasks wait for volumes to whether the wait is expected to be brief (see
        ``RECHECK_S``).
        """
        self._waiting: dict[ServiceId, dict[TaskId, None]] = {}
        """Each service's tasks that are in state NEW and aren't being shut down, in arrival order."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        yield from self.leases.load(view)
        for batch in iter_batches(view.tasks.values()):
            yield
            for task in batch:
                self._track_waiting_task(None, task)
            for service_id in dict.fromkeys(task.service_id for task in batch):
                self._handovers.track(view, service_id)
        return list(view.services)

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the IDs of the services to process after a store change.

        These are the changed service, the services that depend on it, and the services that wait for a port, address,
        or volume that the change may have made available.
        """
        old, new = event.old, event.new
        obj = event.object
        if isinstance(obj, Cluster | Node | LocalVolume):
            return (
                tuple(self._waiting_for_volumes)
                if self._waiting_for_volumes and _may_unblock_volume_wait(old, new)
                else ()
            )
        if isinstance(obj, Secret):
            return [each.id for each in view.services.values() if has_domains(each)]
        if not isinstance(obj, Service):
            self.leases.on_network_change(old, new)
            return ()
        assert isinstance(old, Service | None)
        assert isinstance(new, Service | None)
        self.leases.notice(old, new)
        self._handovers.track(view, obj.id)
        return (obj.id, *self._starved, *self._find_blocked_dependents(obj))

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        """Allocate ports and addresses, then advance the waiting tasks."""
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        allocated_ports: AllocatedPorts = set()
        for key in keys:
            yield
            self._starved.pop(key, None)
            self._blocked.pop(ServiceId(str(key)), None)
            self._waiting_for_volumes.pop(ServiceId(str(key)), None)
            service = view.services.get(ServiceId(str(key)))
            if service is None:
                continue
            stored = service
            if not is_endpoint_allocated(service):
                allocated = self._allocate_endpoint(view, service, allocated_ports)
                if allocated is None:
                    self._starved[key] = None
                    wakes[key] = now + RETRY_S
                    continue
                service = allocated
            service = with_generated_port_limited(view, service, now, was_closed=has_closed_port(stored))
            if service is not stored:
                steps.append(AtomicWriteStep(key=key, puts=(service,)))
            steps += self._advance_tasks_to_pending(view, service, now)
            if key in self._starved:
                wakes[key] = now + RETRY_S
            if self._waiting_for_volumes.get(service.id):
                wakes[key] = now + RECHECK_S
        return ReconcilePlan(steps=steps, wakes=wakes)

    # -- services

    def _allocate_endpoint(
        self, view: PlannerView, service: Service, allocated_ports: AllocatedPorts
    ) -> Service | None:
        """Return the service with its ports and virtual IPs, or None if a pool is exhausted."""
        ports = self._numbers.assign_published_ports(view, service, allocated_ports)
        addresses = None if ports is None else self._allocate_virtual_ips(service)
        if ports is None or addresses is None:
            return None
        endpoint = Endpoint(spec=service.spec.endpoint, ports=ports, virtual_ips=addresses)
        return replace(service, endpoint=endpoint)

    def _allocate_virtual_ips(self, service: Service) -> tuple[NetworkAddresses, ...] | None:
        """Return a virtual IP for each network. Existing ones are preserved."""
        existing = {} if service.endpoint is None else {each.network_id: each for each in service.endpoint.virtual_ips}
        return self._allocate_addresses(get_virtual_ip_networks(service.spec), service.id, existing)

    # -- tasks

    def _advance_tasks_to_pending(self, view: PlannerView, service: Service, now: float) -> Iterable[AtomicWriteStep]:
        found = (view.tasks.get(task_id) for task_id in self._waiting.get(service.id, ()))
        waiting = [task for task in found if task is not None]
        versions = dict.fromkeys(task.spec_version for task in waiting)
        unmet = {version: describe_unmet_dependencies(view, service, version) for version in versions}
        if any(unmet.values()):
            # The wait also ends when another task of the same version starts.
            names = (service.name, *(each.service for each in service.spec.depends_on))
            self._blocked[service.id] = frozenset(name.lower() for name in names)
        writer = "" if all(unmet.values()) else self._handovers.describe_previous_writer(view, service)
        if writer:
            self._waiting_for_volumes[service.id] = True
        steps: list[AtomicWriteStep] = []
        for task in waiting:
            if detail := "; ".join(unmet[task.spec_version]) or writer:
                steps += filter(
                    None, (_waiting_status_step(task, Reason(code=ReasonCode.WAITING, detail=detail), now),)
                )
                continue
            if is_manager_task(service.spec.task):
                placement = choose_manager(view, task, service.spec.task)
            else:
                placement = self._pinning.get_required_placement(view, service, task, now)
            if placement.awaited is not None and (scaled := scale_for_hooks(view, placement.awaited, now)):
                steps.append(AtomicWriteStep(key=service.id, puts=(scaled,)))
            if placement.waits_for:
                self._waiting_for_volumes[service.id] = placement.is_brief or self._waiting_for_volumes.get(
                    service.id, False
                )
                held = _waiting_status_step(task, Reason(code=ReasonCode.WAITING, detail=placement.waits_for), now)
                if held is not None:
                    steps.append(held)
                continue
            networks = self._allocate_addresses(_get_task_network_ids(view, task), task.id, {})
            if networks is not None:
                state, message = (
                    (TaskState.ASSIGNED, ASSIGNED_MESSAGE) if placement.is_assigned else (TaskState.PENDING, PENDING)
                )
                fresh = with_task_state(task, state, now, message)
                fresh = replace(fresh, networks=networks) if networks else fresh
                fresh = fresh if placement.node_id is None else replace(fresh, node_id=placement.node_id)
                steps.append(AtomicWriteStep(key=service.id, puts=(fresh,)))
                continue
            self._starved[service.id] = None
            held = _waiting_status_step(task, self._build_address_wait(view, task), now)
            if held is not None:
                steps.append(held)
        return steps

    def _build_address_wait(self, view: PlannerView, task: Task) -> Reason:
        """Return the reason that names the network that has no free address for a task."""
        full = next((each for each in _get_task_network_ids(view, task) if not self.leases.free(each)), None)
        network = None if full is None else view.networks.get(full)
        return Reason(code=ReasonCode.WAITING_FOR_ADDRESS, subject=str(full) if network is None else network.name)

    def _allocate_addresses(
        self, targets: Iterable[NetworkId], holder: str, existing: dict[NetworkId, NetworkAddresses]
    ) -> tuple[NetworkAddresses, ...] | None:
        """Allocate addresses on all these networks for ``holder``, which is a service or task ID.

        If any network is exhausted, allocate nothing and return None.
        """
        found: list[NetworkAddresses] = []
        for target in targets:
            addresses = existing.get(target) or self.leases.allocate(target, holder)
            if addresses is None:
                self.leases.release(holder)
                return None
            found.append(addresses)
        return tuple(found)

    # -- change tracking

    def on_task_change(self, view: PlannerView, task: Task, old: Task | None, new: Task | None) -> Iterable[Key]:
        is_new = self._track_waiting_task(old, new)
        keys: tuple[Key, ...] = (task.service_id,) if is_new else ()
        if self._blocked:
            keys = (*keys, *self._find_blocked_dependents(view.services.get(task.service_id)))
        if (self.leases.may_affect_allocations(task) or (old is not None and old.networks)) and self.leases.notice(
            old, new
        ):
            keys = (*keys, *self._starved)
        return keys

    def _track_waiting_task(self, old: Task | None, new: Task | None) -> bool:
        """Track the waiting tasks. Return True for a newly created waiting task."""
        if new is not None and new.status.state is TaskState.NEW and new.desired_state < TaskState.SHUTDOWN:
            self._waiting.setdefault(new.service_id, {})[new.id] = None
            return old is None
        if old is not None and old.status.state is TaskState.NEW:
            remove_from_index(self._waiting, old.service_id, old.id)
        return False

    def _find_blocked_dependents(self, service: Service | None) -> tuple[ServiceId, ...]:
        if service is None:
            return ()
        name = service.name.lower()
        return tuple(waiter for waiter, names in self._blocked.items() if name in names)


def _get_task_network_ids(view: PlannerView, task: Task) -> tuple[NetworkId, ...]:
    spec = get_task_spec(view, task)
    return () if spec is None else tuple(each.target for each in spec.task.networks)


def _may_unblock_volume_wait(old: Object | None, new: Object | None) -> bool:
    """Return whether a change to a node, a local volume, or the cluster may unblock a task that waits for a volume."""
    if isinstance(new, Cluster):
        return is_pinning_setting_changed(old, new)
    if isinstance(old, Node) and isinstance(new, Node):
        return can_node_keep_tasks(old) is not can_node_keep_tasks(new)
    if isinstance(old, LocalVolume) and isinstance(new, LocalVolume):
        return replace(old, held=new.held, meta=new.meta) != new
    return True


def _waiting_status_step(task: Task, reason: Reason, now: float) -> AtomicWriteStep | None:
    """Return the step that records what a task waits for, or None if its status already shows that."""
    message = format_reason(reason)
    if task.status.message == message:
        return None
    return AtomicWriteStep(
        key=task.service_id, puts=(with_task_state(task, TaskState.NEW, now, message, reason=reason),)
    )
