"""The checks that a transaction must pass before it changes the cluster state.

They cover versions, names, ports, addresses, references, and states that must never decrease.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from swarmbus.kit.model.ids import build_spec_version_id
from swarmbus.kit.model.networking.subnets import find_overlapping_subnets
from swarmbus.kit.model.objects import Extension, Network, Object, Resource, Service, SpecVersion, Task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import FINISHED_UPDATES, TaskState
from swarmbus.kit.state.addresses import AddressIndex
from swarmbus.kit.state.ports import PortIndex
from swarmbus.kit.state.tables import Table, get_unique_name
from swarmbus.kit.state.transaction import ANY_VERSION, Action, ConflictReason, Op, TxConflict
from swarmbus.kit.state.view import StoreView, get_task_spec


class IndexedView(StoreView, Protocol):
    """The state with the indexes that the checks use."""

    ports: PortIndex
    addresses: AddressIndex

    def get(self, table: Table, object_id: str) -> Object | None: ...
    def find_id_by_name(self, table: Table, name: str) -> str | None: ...


def check_operation(state: IndexedView, op: Op, old: Object | None, new: Object | None) -> TxConflict | None:
    problem = _check_base_version(op, old, new)
    if problem is None:
        problem = (
            _check_removable(state, old)
            if new is None
            else _check_name_unique(state, op, new) or _check_object_type_rules(state, old, new)
        )
    if problem is None:
        return None
    reason, message = problem
    return TxConflict(reason=reason, table=op.table, id=op.id, message=message)


Problem = tuple[ConflictReason, str]


def _check_base_version(op: Op, old: Object | None, new: Object | None) -> Problem | None:
    """Check that the object exists (or doesn't, for a create), has the version that the writer read, and has a matching
    ID.
    """
    if op.action is Action.CREATE:
        if old is not None:
            return ConflictReason.EXISTS, f"{op.table} {op.id} already exists"
    elif old is None:
        return ConflictReason.MISSING, f"{op.table} {op.id} does not exist"
    elif op.base not in {ANY_VERSION, old.meta.version}:
        base_text = f"the change is based on {op.base}"
        return ConflictReason.VERSION, f"{op.table} {op.id} is at version {old.meta.version}, {base_text}"
    if new is not None and new.id != op.id:
        return ConflictReason.MALFORMED, f"{op.table} {op.id} contains an object with a different ID, {new.id}"
    return None


def _check_name_unique(state: IndexedView, op: Op, new: Object) -> Problem | None:
    name = get_unique_name(new)
    if not name:
        return None
    holder = state.find_id_by_name(op.table, name)
    if holder is not None and holder != new.id:
        return ConflictReason.NAME, f"the {op.table} name {name!r} is taken by {holder}"
    return None


def _check_object_type_rules(state: IndexedView, old: Object | None, new: Object) -> Problem | None:
    rules = _RULES.get(type(new))
    return None if rules is None else rules(state, old, new)


def _check_service_conflicts(state: IndexedView, _old: Object | None, new: Service) -> Problem | None:
    rival = state.ports.find_conflict(new)
    if rival is not None:
        port, holder, reason = rival
        other = state.get(Table.SERVICE, holder)
        name = other.name if isinstance(other, Service) else holder
        return (
            ConflictReason.PORT,
            f"port {port.published_port}/{port.protocol} is already published by service {name!r}, which {reason}",
        )
    for attachment in new.spec.task.networks:
        if attachment.target not in state.networks:
            return ConflictReason.REFERENCE, f"there is no network {attachment.target}"
    return _check_address_conflict(state, new)


def _check_address_conflict(state: IndexedView, new: Service | Task) -> Problem | None:
    rival = state.addresses.find_conflict(new)
    return None if rival is None else (ConflictReason.ADDRESS, f"address {rival[0]} is held by {rival[1]}")


def _check_subnet_overlap(state: IndexedView, _old: Object | None, new: Network) -> Problem | None:
    for other in state.networks.values():
        shared = None if other.id == new.id else find_overlapping_subnets(new.ipam, other.ipam)
        if shared is not None:
            name = other.name
            return ConflictReason.ADDRESS, f"subnet {shared[0]} overlaps {shared[1]} of network {name!r}"
    return None


def _check_spec_version_id(_state: IndexedView, _old: Object | None, new: SpecVersion) -> Problem | None:
    if new.id == build_spec_version_id(new.service_id, new.version):
        return None
    return ConflictReason.MALFORMED, f"spec version {new.version} of service {new.service_id} has the id {new.id}"


def _check_extension_exists(state: IndexedView, _old: Object | None, new: Resource) -> Problem | None:
    if state.find_id_by_name(Table.EXTENSION, new.spec.kind) is not None:
        return None
    return ConflictReason.REFERENCE, f"there is no extension {new.spec.kind!r}"


def _check_removable(state: IndexedView, old: Object | None) -> Problem | None:
    match old:
        case SpecVersion():
            return _check_spec_version_unused(state, old)
        case Network():
            return _check_network_unused(state, old)
        case Extension():
            return _check_extension_unused(state, old)
        case _:
            return None


def _check_network_unused(state: IndexedView, network: Network) -> Problem | None:
    for service in state.services.values():
        if network.id in get_service_network_ids(service):
            return ConflictReason.REFERENCE, f"service {service.name!r} uses the network"
    for holder in sorted(state.addresses.get_address_owner_ids(network.id)):
        task = state.get(Table.TASK, holder)
        if isinstance(task, Task) and blocks_network_removal(state, task):
            return ConflictReason.REFERENCE, f"task {task.id} is still attached to the network"
    return None


def _check_extension_unused(state: IndexedView, extension: Extension) -> Problem | None:
    used = list_extension_resources(state, extension)
    return (ConflictReason.REFERENCE, f"resource {used[0]!r} uses the extension") if used else None


def list_extension_resources(state: StoreView, extension: Extension) -> list[str]:
    """Return the names of an extension's resources, which prevent its removal."""
    kind = extension.name.lower()
    return sorted(each.name for each in state.resources.values() if each.spec.kind.lower() == kind)


def blocks_network_removal(state: StoreView, task: Task) -> bool:
    """Return whether a task prevents the removal of its network.

    A task doesn't prevent it if the task is marked to stop or its service was removed.
    """
    return task.desired_state <= TaskState.COMPLETE and task.service_id in state.services


def get_service_network_ids(service: Service) -> frozenset[str]:
    """Return the networks that a service's tasks use, or would use after a rollback."""
    return frozenset(
        attachment.target for spec in current_and_rollback_specs(service) for attachment in spec.task.networks
    )


def current_and_rollback_specs(service: Service) -> tuple[ServiceSpec, ...]:
    """Return a service's spec and, while its update can still fail, the spec that a rollback would restore."""
    if service.previous_spec is None or not is_being_updated(service):
        return (service.spec,)
    return service.spec, service.previous_spec


def is_being_updated(service: Service) -> bool:
    """Return whether a service's update or rollback is in progress or paused."""
    return service.update_status is not None and service.update_status.state not in FINISHED_UPDATES


def _check_task_write(state: IndexedView, old: Object | None, new: Task) -> Problem | None:
    if not isinstance(old, Task):
        if get_task_spec(state, new) is None:
            return ConflictReason.REFERENCE, f"service {new.service_id} has no stored spec version {new.spec_version}"
    elif new.status.state < old.status.state:
        return (
            ConflictReason.BACKWARD,
            f"task {new.id} has the observed state {old.status.state.name}, which cannot revert to {new.status.state.name}",
        )
    elif new.desired_state < old.desired_state:
        return (
            ConflictReason.BACKWARD,
            f"task {new.id} has the desired state {old.desired_state.name}, which cannot revert to {new.desired_state.name}",
        )
    return _check_address_conflict(state, new) if new.networks else None


def _check_spec_version_unused(state: IndexedView, spec: SpecVersion) -> Problem | None:
    for task in state.tasks_of_service(spec.service_id).values():
        if task.spec_version == spec.version:
            return ConflictReason.REFERENCE, f"task {task.id} still refers to spec version {spec.version}"
    return None


_RULES: Mapping[type[Object], Callable[[IndexedView, Object | None, Any], Problem | None]] = {
    Service: _check_service_conflicts,
    Task: _check_task_write,
    Network: _check_subnet_overlap,
    SpecVersion: _check_spec_version_id,
    Resource: _check_extension_exists,
}
