"""Checks that the private state of a core is consistent. Tests call them after each step."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from math import inf
from typing import cast

from swarmbus.agent.core.health import HealthCheckStateMachine
from swarmbus.agent.core.session import SessionStateMachine, Stage
from swarmbus.agent.core.task import DriverOperation, TaskStateMachine
from swarmbus.dispatcher.core.allocator.address_leases import IpAddressLeases, _is_allocatable
from swarmbus.dispatcher.core.orchestrator.replicated import Replicated
from swarmbus.dispatcher.core.planning.changed_view import ViewWithPendingChanges
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, get_slot_key
from swarmbus.dispatcher.core.planning.slot_index import ServiceSlotsView, TaskSlotIndex
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.connection_draining import ConnectionDraining
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, indexes_to_bitset
from swarmbus.dispatcher.core.scheduler.node_index.buckets import NodeLoadBuckets
from swarmbus.dispatcher.core.scheduler.node_index.exclusive_claims import ExclusiveClaimIndex
from swarmbus.dispatcher.core.scheduler.node_index.free_resources import (
    FreeResourceIndex,
    size_class,
    size_class_minimum,
)
from swarmbus.dispatcher.core.scheduler.node_index.inverted_index import NodeAttributeIndex
from swarmbus.dispatcher.core.scheduler.node_index.task_counts import ServiceTaskCounts
from swarmbus.dispatcher.core.scheduler.node_index.volumes import ClusterVolumeIndex
from swarmbus.kit.model.ids import NodeId, VolumeId
from swarmbus.kit.model.liveness import is_task_active


def check_health_machine(machine: HealthCheckStateMachine) -> None:
    assert (machine._next_probe_at is None) == (machine._probe_started_at is not None), (
        "exactly one probe must be running or scheduled"
    )
    assert machine._failures <= machine._retries, "failures must not exceed the retry limit"


def check_session_machine(machine: SessionStateMachine) -> None:
    assert (machine._open_at is not None) == (machine.stage is Stage.WAITING), (
        "a reconnect must be scheduled exactly when the stage is WAITING"
    )
    assert (machine._register_deadline is not None) == (machine.stage is Stage.REGISTERING), (
        "a timeout must be set exactly when the stage is REGISTERING"
    )
    if machine.stage is not Stage.REGISTERED:
        assert machine._heartbeat_at is None, "heartbeats require a registered session"
        assert machine._assign_at is None, "assignments require a registered session"


def check_task_machine(machine: TaskStateMachine) -> None:
    assert machine._operation is None or machine._retry_at is None, "an operation and its retry cannot both be pending"
    if machine.status.state.terminal:
        assert machine._operation in {None, DriverOperation.REMOVE}, (
            f"{machine._operation} must not run in a terminal state"
        )


def check_address_leases(addresses: IpAddressLeases) -> None:
    """Assert that each range's count of used addresses matches the allocated addresses."""
    for network, leases in addresses._networks.items():
        for each in leases.ranges:
            count = sum(_is_allocatable(each.address_range, key) for key in leases.held)
            assert each.taken == count, f"{network}: {each.taken} addresses counted, {count} are held"


def check_idle_slots(loop: Replicated, view: PlannerView) -> None:
    """Assert that ``_idle`` contains exactly the slots that have no active task."""
    known = {(service, slot) for service, slots in loop._idle.items() for slot in slots}
    slot_keys = {(task.service_id, get_slot_key(task)) for task in view.tasks.values()}
    assert known == {slot_key for slot_key in slot_keys if not any(map(is_task_active, view.get_slot_tasks(*slot_key)))}


def check_pending_view(view: ViewWithPendingChanges) -> None:
    """Assert that the indexes are consistent with the tables."""
    expected = TaskSlotIndex()
    run_to_completion(expected.index_all_tasks(view.tasks))
    for service in {task.service_id for task in view.tasks.values()}:
        seen, wanted = (
            view.get_tasks_by_slot(service),
            ServiceSlotsView(expected.of(service), view.tasks.__getitem__),
        )
        assert seen.keys() == wanted.keys(), "the slot index is inconsistent"
        assert all(seen[key].keys() == wanted[key].keys() for key in wanted)
        for slot in seen.values():
            ages = [task.meta.created_at or inf for task in slot.values()]
            assert ages == sorted(ages), "the tasks of a slot are not sorted by age"
    for node in {task.node_id for task in view.tasks.values()} - {None}:
        expected_ids = {task.id for task in view.tasks.values() if task.node_id == node}
        assert view.tasks_of_node(cast("NodeId", node)).keys() == expected_ids, "the node index is inconsistent"


def check_connection_draining(draining: ConnectionDraining) -> None:
    for node, gateway in draining._gateways.items():
        assert (gateway.streams == 0) == (gateway.expires_at is not None), node


def check_load_buckets(buckets: NodeLoadBuckets) -> None:
    """Assert that the sets are consistent with the levels."""
    for level, bits in enumerate(buckets.up_to):
        wanted = [row for row, at in enumerate(buckets.at) if buckets.members >> row & 1 and at <= level]
        assert bits == indexes_to_bitset(wanted), f"level {level} is inconsistent"
    assert buckets.up_to[-1] == buckets.members, "a member is above all levels"
    assert not any(buckets.up_to[: buckets._lowest]), "a member is below the lowest level"


def check_free_resources(index: FreeResourceIndex) -> None:
    """Assert that the sets are consistent with the amounts."""
    assert index.total_free == sum(index.free), "the total free amount is inconsistent"
    classes = [size_class(amount) for amount in index.free]
    assert index._floor == [size_class_minimum(cls) for cls in classes], "a row's class is inconsistent"
    for cls, bits in enumerate(index.at_least[1:], start=1):
        assert bits == indexes_to_bitset(row for row, at in enumerate(classes) if at >= cls), (
            f"class {cls} is inconsistent"
        )
    assert max(classes, default=0) < len(index.at_least), "a row is above all classes"


def check_exclusive_claims[KeyT: Hashable](index: ExclusiveClaimIndex[KeyT]) -> None:
    """Assert that the sets are consistent with the counts."""
    for key, claim in index._claims.items():
        assert claim.holders, f"claim {key} has no holders"
        assert all(count > 0 for count in claim.holders.values()), f"claim {key} has a count below 1"
        assert claim.bits == indexes_to_bitset(claim.holders), f"claim {key} is inconsistent"


def get_holder_counts_by_claim[KeyT: Hashable](index: ExclusiveClaimIndex[KeyT]) -> Mapping[KeyT, Mapping[int, int]]:
    """Return the holders of all claims."""
    return {key: claim.holders for key, claim in index._claims.items()}


def iter_attribute_entries(index: NodeAttributeIndex) -> Iterable[tuple[str, str, Bits]]:
    """Yield all entries."""
    for key, values in index._by_value.items():
        for value, posting in values.items():
            yield key, value, posting.node_bitset


def check_task_counts(counts: ServiceTaskCounts) -> None:
    """Assert that the levels are consistent with the counts."""
    assert all(count > 0 for count in counts.tasks.values()), "a row is listed without tasks"
    if counts._levels is not None:
        assert counts._levels == counts._compute_nodes_by_count(), "the levels of a service are inconsistent"
        assert counts._occupied == indexes_to_bitset(counts.tasks), "the rows of a service are inconsistent"


def get_usage_by_volume(index: ClusterVolumeIndex) -> dict[VolumeId, tuple[dict[int, int], int]]:
    """Return the users of all volumes."""
    return {volume_id: (dict(users.rows), users.writers) for volume_id, users in index._users.items()}
