"""The scheduler's in-memory index of the cluster's nodes, which it uses to find the nodes that can run a task.

The code calls this index the fleet.

Each node has an integer position in the index, called its row. Every property that scheduling needs is stored as a
bitset of rows.

``put`` and ``remove_node`` update nodes, ``reserve_task_resources`` and ``release_task_resources`` update the resources that tasks reserve, and ``count`` and
``decrement_task_count`` update task counts. This package's filters and placement strategies read the index. The strategies also
modify it: a planned task counts as placed until its placement is undone.

Invariants:

- After any sequence of events, the index equals one built from the same nodes and tasks.
- No event requires a scan of all nodes or all tasks.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence

from swarmbus.dispatcher.core.planning.time_slicing import BATCH_SIZE, Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, bitset_to_indexes, indexes_to_bitset
from swarmbus.dispatcher.core.scheduler.node_index.buckets import NodeLoadBuckets
from swarmbus.dispatcher.core.scheduler.node_index.exclusive_claims import ExclusiveClaimIndex
from swarmbus.dispatcher.core.scheduler.node_index.failures import RecentTaskFailures
from swarmbus.dispatcher.core.scheduler.node_index.free_resources import FreeResourceIndex
from swarmbus.dispatcher.core.scheduler.node_index.generic_resources import GenericResourcePool
from swarmbus.dispatcher.core.scheduler.node_index.inverted_index import (
    NodeAddressIndex,
    NodeAttributeIndex,
    NodeNameIndex,
)
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import get_node_identifier, iter_node_attributes
from swarmbus.dispatcher.core.scheduler.node_index.priority_usage import ResourceUsageByPriority
from swarmbus.dispatcher.core.scheduler.node_index.sharded_table import ShardedTable
from swarmbus.dispatcher.core.scheduler.node_index.task_counts import Path, ServiceTaskCounts
from swarmbus.dispatcher.core.scheduler.node_index.task_group import CPU, GENERIC, MEMORY, HostPort, SchedulingGroup
from swarmbus.dispatcher.core.scheduler.node_index.volumes import ClusterVolumeIndex
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_schedulable
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Resources

_BLOCK = 64
"""Rows are allocated in shuffled blocks of this size, so that ties don't follow the order in which nodes joined."""
LOAD_STEPS = 64
"""The number of levels into which a node's load is divided. The load is the utilization of its most used resource."""


class NodeIndex:
    """The node index: all nodes and the resources that are reserved on them.

    Each node is identified by its row number.
    """

    def __init__(self, seed: int = 0) -> None:
        self._rng = random.Random(seed)
        self._overcommit = (1.0, 1.0)
        """The overcommit factors for CPU and memory."""
        self.size = 0
        """The number of allocated rows, including unused ones."""
        self._spare_rows: list[int] = []
        self.row_of: ShardedTable[NodeId, int] = ShardedTable()
        self.node_ids: list[NodeId] = []
        self.nodes: list[Node | None] = []
        """Nodes by row. The entry is None if the row is unused, or if its node is gone but tasks still have
        reservations on it.
        """
        self.holders: list[int] = []
        """The number of tasks that have a reservation on each node, by row."""
        self.known: Bits = 0
        """The set of rows that have a node."""
        self.ready: Bits = 0
        """The set of nodes that can accept tasks."""
        self.postings = NodeAttributeIndex(
            {key: NodeNameIndex(self._make_attribute_getter(key)) for key in ("node.id", "node.hostname")}
        )
        self.addresses = NodeAddressIndex(self._make_attribute_getter("node.ip"))
        self.storage = ClusterVolumeIndex(self.postings)
        self.dimensions = {CPU: FreeResourceIndex(0), MEMORY: FreeResourceIndex(0)}
        self.stocks: dict[tuple[int, str], GenericResourcePool] = {}
        self.totals = NodeLoadBuckets()
        """The nodes, grouped by their number of active tasks."""
        self.loads: NodeLoadBuckets | None = None
        """The nodes, grouped by load. This index is built when a plan first needs it, and maintained afterward."""
        self.usage: ResourceUsageByPriority | None = None
        """Resource usage by priority. It is built for the first preemption, and maintained afterward."""
        self.accounts: dict[ServiceId, ServiceTaskCounts] = {}
        self.services: dict[str, ServiceId] = {}
        """Services that have tasks, by name."""
        self.ports: ExclusiveClaimIndex[HostPort] = ExclusiveClaimIndex()
        self.anti_affinity_claims: ExclusiveClaimIndex[str] = ExclusiveClaimIndex()
        """For each service name, the nodes that have a task with an anti-affinity to that service."""
        self.affinity_targets: set[str] = set()
        """The services that a pending task has an affinity to.

        Placing one of their tasks adds its node to ``improved``.
        """
        self.failures = RecentTaskFailures()
        self.facts_epoch = 0
        """A counter that is incremented whenever node attributes change, to invalidate cached results."""
        self.improved: Bits = 0
        """The nodes that may now accept a task that they couldn't accept before.

        The code that reads this set clears it.
        """

    # -- nodes

    def add_or_update_node(self, node: Node) -> None:
        """Add or update a node. Its reservations are preserved."""
        row = self.row_of.get(node.id)
        if row is None:
            row = self._allocate_node_position(node.id)
        old = self.nodes[row]
        if old is not node:
            self._update_attributes(row, old, node)
            self._update_capacity(row, node)
            self.nodes[row] = node
            self.known |= 1 << row
            self._update_node_readiness(row, node)

    def remove_node(self, node_id: NodeId) -> None:
        """Remove a node. Its reservations apply again if it is added back."""
        row = self.row_of.get(node_id)
        old = None if row is None else self.nodes[row]
        if row is None or old is None:
            return
        self._update_attributes(row, old, None)
        self._update_capacity(row, None)
        self.nodes[row] = None
        self.known ^= 1 << row
        self.ready &= ~(1 << row)
        self.improved &= ~(1 << row)
        self.failures.remove_node(row)
        self._free_node_position(row)

    def set_overcommit(self, cpu: float, memory: float) -> None:
        if self._overcommit == (cpu, memory):
            return
        self._overcommit = (cpu, memory)
        for row in bitset_to_indexes(self.known):
            self._update_capacity(row, self.nodes[row])
        self.improved |= self.known

    def assign_initial_positions(self, nodes: Sequence[Node]) -> Slices[None]:
        """Assign nodes to the first rows of an empty index. The caller fills in their attributes."""
        assert not self.size, "bulk loading requires an empty index"
        random_number = self._rng.random
        batch_count = -(-len(nodes) // BATCH_SIZE)
        for batch_index in range(batch_count):
            yield
            shuffled = sorted(nodes[batch_index::batch_count], key=lambda _: random_number())
            ids = [node.id for node in shuffled]
            self.row_of.put_all(zip(ids, range(len(self.nodes), len(nodes)), strict=False))
            self.node_ids += ids
            self.nodes += shuffled
        yield
        self.size = len(nodes)
        self.holders = [0] * self.size
        self.totals.grow(self.size)

    def get_or_assign_position(self, node_id: NodeId) -> int:
        """Return a node's row, and allocate one if the node is unknown."""
        row = self.row_of.get(node_id)
        return self._allocate_node_position(node_id) if row is None else row

    # -- task reservations

    def reserve_task_resources(self, group: SchedulingGroup, row: int, tasks: int = 1) -> None:
        """Reserve resources and host ports for tasks."""
        self.holders[row] += tasks
        for need in group.needs:
            dimension = self.get_free_resource_index(need.resource)
            dimension.set_free_amount(row, dimension.free[row] - tasks * need.amount)
        for port in group.host_ports:
            self.ports.add(port, row, tasks)
        self._update_optional_indexes(group, row, tasks)
        if tasks < 0:
            self.improved |= 1 << row & self.known
            self._free_node_position(row)

    def release_task_resources(self, group: SchedulingGroup, row: int) -> None:
        """Release one task's resources and host ports."""
        self.reserve_task_resources(group, row, -1)

    def increment_task_count(self, group: SchedulingGroup, row: int, tasks: int = 1) -> None:
        """Add tasks to the row's count of active tasks."""
        self.totals.move(row, self.totals.at[row] + tasks)
        account = self.get_service_task_counts(group)
        account.add(row, tasks)
        for name in group.anti_affinity:
            self.anti_affinity_claims.add(name, row, tasks)
        if tasks < 0 or group.name in self.affinity_targets:
            self.improved |= 1 << row & self.known
        if not account.tasks:
            self.close_if_empty(group)

    def decrement_task_count(self, group: SchedulingGroup, row: int) -> None:
        self.increment_task_count(group, row, -1)

    def place_one_each(
        self, group: SchedulingGroup, rows: list[int], bits: Bits, total: int | None, before: int
    ) -> None:
        """Place one task on each node in ``rows``.

        If all these nodes have the same total number of tasks, pass it as ``total``. Each must have ``before`` tasks of
        the service.
        """
        for row in rows:
            self.holders[row] += 1
        for need in group.needs:
            self.get_free_resource_index(need.resource).reserve_amounts(rows, [need.amount] * len(rows))
        if total is not None:
            self.totals.increment_node_levels(rows, bits, total)
        else:
            for row in rows:
                self.totals.move(row, self.totals.at[row] + 1)
        self.get_service_task_counts(group).add_one_each(rows, bits, before)
        if group.name in self.affinity_targets:
            self.improved |= bits
        if group.host_ports or group.anti_affinity or self.loads is not None or self.usage is not None:
            for row in rows:
                self._add_exclusive_claims(group, row)

    def place_tasks_on_nodes(self, group: SchedulingGroup, rows: list[int], tasks: list[int]) -> None:
        """Reserve resources for and count several tasks on each of many rows."""
        for row, count in zip(rows, tasks, strict=True):
            self.holders[row] += count
        for need in group.needs:
            self.get_free_resource_index(need.resource).reserve_amounts(rows, [need.amount * count for count in tasks])
        at = self.totals.at
        self.totals.set_node_levels(rows, [at[row] + count for row, count in zip(rows, tasks, strict=True)])
        self.get_service_task_counts(group).add_many(rows, tasks)
        if group.name in self.affinity_targets:
            self.improved |= indexes_to_bitset(rows)
        if group.host_ports or group.anti_affinity or self.loads is not None or self.usage is not None:
            for row, count in zip(rows, tasks, strict=True):
                self._add_exclusive_claims(group, row, count)

    def _add_exclusive_claims(self, group: SchedulingGroup, row: int, tasks: int = 1) -> None:
        for port in group.host_ports:
            self.ports.add(port, row, tasks)
        for name in group.anti_affinity:
            self.anti_affinity_claims.add(name, row, tasks)
        self._update_optional_indexes(group, row, tasks)

    def close_if_empty(self, group: SchedulingGroup) -> None:
        """Remove a service's per-node task counts if it has no tasks."""
        account = self.accounts.get(group.service)
        if account is None or account.tasks:
            return
        del self.accounts[group.service]
        if self.services.get(group.name) == group.service:
            del self.services[group.name]

    # -- reading

    def get_free_resource_index(self, resource: str) -> FreeResourceIndex:
        dimension = self.dimensions.get(resource)
        if dimension is None:
            dimension = self.dimensions[resource] = FreeResourceIndex(self.size)
        return dimension

    def get_service_task_counts(self, group: SchedulingGroup) -> ServiceTaskCounts:
        """Return the per-node task counts of a group's service, and create them if necessary."""
        account = self.accounts.get(group.service)
        if account is None:
            account = self.accounts[group.service] = ServiceTaskCounts()
            if group.name:
                self.services[group.name] = group.service
        return account

    def nodes_running_service(self, name: str) -> Bits:
        """Return the rows with a task of the named service."""
        service = self.services.get(name)
        account = None if service is None else self.accounts.get(service)
        return 0 if account is None else account.nodes_with_tasks

    def labels(self, row: int, keys: Iterable[str]) -> Path:
        """Return a row's values for these label keys, with an empty string for each missing label."""
        return self.make_label_values_getter(keys)(row)

    def make_label_values_getter(self, keys: Iterable[str]) -> Callable[[int], Path]:
        """Return a function that maps a row to its values for these label keys."""
        label_keys = [(family == "node", name) for family, _, name in (key.partition(".labels.") for key in keys)]

        def read_label_values(row: int) -> Path:
            node = self.nodes[row]
            if node is None:
                return ("",) * len(label_keys)
            own, engine = node.spec.annotations.labels, node.description.engine.labels
            return tuple([(own if of_node else engine).get(name, "") for of_node, name in label_keys])

        return read_label_values

    def compute_node_utilization(self, row: int) -> int:
        """Return the utilization of a node's most used resource, in units of 1 / ``LOAD_STEPS``.

        A resource with zero capacity counts as fully used if any of it is reserved.
        """
        highest = 0
        for resource in (CPU, MEMORY):
            dimension = self.dimensions[resource]
            capacity = dimension.capacity[row]
            used = capacity - dimension.free[row]
            highest = max(highest, LOAD_STEPS * used // capacity if capacity > 0 else LOAD_STEPS * (used > 0))
        return min(highest, 2 * LOAD_STEPS)

    def get_nodes_by_load(self) -> NodeLoadBuckets:
        """Return the nodes grouped by load. The first call builds this index, which is then maintained."""
        if self.loads is None:
            self.loads = NodeLoadBuckets()
            self.loads.grow(self.size)
            for row in bitset_to_indexes(self.totals.members):
                self.loads.add_node(row, self.compute_node_utilization(row))
        return self.loads

    # -- internals

    def _make_attribute_getter(self, key: str) -> Callable[[int], str]:
        # Don't capture ``self`` in the closure, because the reference cycle would keep the index alive.
        nodes = self.nodes

        def read_attribute(row: int) -> str:
            node = nodes[row]
            return "" if node is None else get_node_identifier(node, key)

        return read_attribute

    def _allocate_node_position(self, node_id: NodeId) -> int:
        if not self._spare_rows:
            self._spare_rows = list(range(self.size, self.size + _BLOCK))
            self._rng.shuffle(self._spare_rows)
            self._grow_arrays(self.size + _BLOCK)
        row = self._spare_rows.pop()
        self.row_of.put(node_id, row)
        self.node_ids[row] = node_id
        self.totals.add_node(row)
        if self.loads is not None:
            self.loads.add_node(row, self.compute_node_utilization(row))
        return row

    def _grow_arrays(self, size: int) -> None:
        self.size = size
        self.node_ids += [NodeId("")] * (size - len(self.node_ids))
        self.nodes += [None] * (size - len(self.nodes))
        self.holders += [0] * (size - len(self.holders))
        self.totals.grow(size)
        for dimension in self.dimensions.values():
            dimension.grow(size)
        if self.loads is not None:
            self.loads.grow(size)

    def _free_node_position(self, row: int) -> None:
        """Free a row that has no node and no tasks."""
        if self.nodes[row] is not None or self.holders[row]:
            return
        self.totals.leave(row)
        if self.loads is not None:
            self.loads.leave(row)
        for dimension in self.dimensions.values():
            dimension.set_free_amount(row, 0)
        self.row_of.pop(self.node_ids[row])
        self._spare_rows.append(row)

    def _update_node_readiness(self, row: int, node: Node) -> None:
        bit = 1 << row
        if is_node_schedulable(node):
            self.ready |= bit
            self.improved |= bit
        else:
            self.ready &= ~bit

    def _update_attributes(self, row: int, old: Node | None, new: Node | None) -> None:
        """Update a row's indexed attributes from the old node to the new one."""
        before = set() if old is None else set(iter_node_attributes(old))
        after = set() if new is None else set(iter_node_attributes(new))
        for key, value in before - after:
            self.postings.discard(key, value, row)
        for key, value in after - before:
            self.postings.add(key, value, row)
        for name, names in self.postings.names.items():
            was, now = (None if node is None else get_node_identifier(node, name) for node in (old, new))
            if was != now:
                if was is not None:
                    names.discard(row, was)
                if now is not None:
                    names.add(row)
                self.facts_epoch += 1
        old_addr = "" if old is None else old.status.addr
        new_addr = "" if new is None else new.status.addr
        if old_addr != new_addr:
            self.addresses.discard(old_addr, row)
            self.addresses.add(row)
        if before != after:
            self.facts_epoch += 1
            self.storage.invalidate_reachability()

    def _update_capacity(self, row: int, node: Node | None) -> None:
        resources = None if node is None else node.description.resources
        cpus, memory_bytes = (0, 0) if resources is None else reservable_resources(resources, self._overcommit)
        self.dimensions[CPU].set_node_capacity(row, cpus)
        self.dimensions[MEMORY].set_node_capacity(row, memory_bytes)
        offered = {} if resources is None else {resource.kind: resource for resource in resources.generic}
        old = self.nodes[row]
        held = () if old is None else [resource.kind for resource in old.description.resources.generic]
        for kind in {*offered, *held}:
            self.get_generic_resource_pool(row, kind).set_capacity(offered.get(kind))
            self.sync_generic_resource(row, kind)
        if self.loads is not None:
            self.loads.move(row, self.compute_node_utilization(row))

    def _update_optional_indexes(self, group: SchedulingGroup, row: int, tasks: int) -> None:
        """Update the indexes that are built only on demand."""
        if self.loads is not None:
            self.loads.move(row, self.compute_node_utilization(row))
        if self.usage is not None:
            self.usage.add(group, row, tasks)

    # -- generic resources

    def get_generic_resource_pool(self, row: int, kind: str) -> GenericResourcePool:
        stock = self.stocks.get((row, kind))
        if stock is None:
            stock = self.stocks[row, kind] = GenericResourcePool()
        return stock

    def sync_generic_resource(self, row: int, kind: str) -> None:
        """Update a node's free amount of a generic resource to match its ``GenericResourcePool``."""
        stock = self.stocks[row, kind]
        dimension = self.get_free_resource_index(GENERIC + kind)
        dimension.set_free_amount(row, stock.free)
        if stock.is_empty:
            del self.stocks[row, kind]


def reservable_resources(resources: Resources, overcommit: tuple[float, float]) -> tuple[int, int]:
    """Return the CPU and memory that tasks can reserve on a node, including overcommit."""
    cpu, memory = overcommit
    return round(resources.nano_cpus * cpu), round(resources.memory_bytes * memory)
