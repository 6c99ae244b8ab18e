"""The scheduler's in-memory index of the cluster's nodes, which it uses to find the nodes that can run a task.

The code calls this index the fleet.

Each node has an integer position in the index, called its row. Every property that scheduling needs is stored as a
bitset of rows.

``put`` and ``drop`` update nodes, ``occupy`` and ``vacate`` update the resources that tasks reserve, and ``count`` and
``discount`` update task counts. This package's filters and placement strategies read the index. The strategies also
modify it: a planned task counts as placed until its placement is undone.

Invariants:

- After any sequence of events, the index equals one built from the same nodes and tasks.
- No event requires a scan of all nodes or all tasks.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence

from swarmbus.dispatcher.core.planning.time_slicing import BATCH_SIZE, Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, bits_of, rows_of
from swarmbus.dispatcher.core.scheduler.node_index.buckets import Levels
from swarmbus.dispatcher.core.scheduler.node_index.exclusive_claims import Claims
from swarmbus.dispatcher.core.scheduler.node_index.failures import Failures
from swarmbus.dispatcher.core.scheduler.node_index.free_resources import Dimension
from swarmbus.dispatcher.core.scheduler.node_index.generic_resources import Stock
from swarmbus.dispatcher.core.scheduler.node_index.inverted_index import Addresses, Names, Postings
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import attributes_of, name_of
from swarmbus.dispatcher.core.scheduler.node_index.priority_usage import PriorityUsage
from swarmbus.dispatcher.core.scheduler.node_index.sharded_table import ShardedTable
from swarmbus.dispatcher.core.scheduler.node_index.task_counts import Path, ServiceTaskCounts
from swarmbus.dispatcher.core.scheduler.node_index.task_group import CPU, GENERIC, MEMORY, Group, HostPort
from swarmbus.dispatcher.core.scheduler.node_index.volumes import Storage
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Resources
from swarmbus.kit.model.states import Availability, NodeState

_BLOCK = 64
"""Rows are allocated in shuffled blocks of this size, so that ties don't follow the order in which nodes joined."""
LOAD_STEPS = 64
"""The number of levels into which a node's load is divided. The load is the utilization of its most used resource."""


_READY, _ACTIVE = NodeState.READY, Availability.ACTIVE
"""These enum members are cached because an enum lookup costs more than all other per-node checks combined."""


def is_ready(node: Node) -> bool:
    return node.status.state is _READY and node.spec.availability is _ACTIVE


class Fleet:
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
        self.postings = Postings({key: Names(self._reader_of(key)) for key in ("node.id", "node.hostname")})
        self.addresses = Addresses(self._reader_of("node.ip"))
        self.storage = Storage(self.postings)
        self.dimensions = {CPU: Dimension(0), MEMORY: Dimension(0)}
        self.stocks: dict[tuple[int, str], Stock] = {}
        self.totals = Levels()
        """The nodes, grouped by their number of active tasks."""
        self.loads: Levels | None = None
        """The nodes, grouped by load. This index is built when a plan first needs it, and maintained afterward."""
        self.usage: PriorityUsage | None = None
        """Resource usage by priority. It is built for the first preemption, and maintained afterward."""
        self.accounts: dict[ServiceId, ServiceTaskCounts] = {}
        self.services: dict[str, ServiceId] = {}
        """Services that have tasks, by name."""
        self.ports: Claims[HostPort] = Claims()
        self.anti_affinity_claims: Claims[str] = Claims()
        """For each service name, the nodes that have a task with an anti-affinity to that service."""
        self.affinity_targets: set[str] = set()
        """The services that a pending task has an affinity to.

        Placing one of their tasks adds its node to ``improved``.
        """
        self.failures = Failures()
        self.facts_epoch = 0
        """A counter that is incremented whenever node attributes change, to invalidate cached results."""
        self.improved: Bits = 0
        """The nodes that may now accept a task that they couldn't accept before.

        The code that reads this set clears it.
        """

    # -- nodes

    def put(self, node: Node) -> None:
        """Add or update a node. Its reservations are preserved."""
        row = self.row_of.get(node.id)
        if row is None:
            row = self._new_row(node.id)
        old = self.nodes[row]
        if old is not node:
            self._update_attributes(row, old, node)
            self._update_capacity(row, node)
            self.nodes[row] = node
            self.known |= 1 << row
            self._set_ready(row, node)

    def drop(self, node_id: NodeId) -> None:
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
        self.failures.remove_row(row)
        self._retire(row)

    def set_overcommit(self, cpu: float, memory: float) -> None:
        """Set the overcommit factors for CPU and memory."""
        if self._overcommit == (cpu, memory):
            return
        self._overcommit = (cpu, memory)
        for row in rows_of(self.known):
            self._update_capacity(row, self.nodes[row])
        self.improved |= self.known

    def assign_initial_rows(self, nodes: Sequence[Node]) -> Slices[None]:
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

    def row_for(self, node_id: NodeId) -> int:
        """Return a node's row, and allocate one if the node is unknown."""
        row = self.row_of.get(node_id)
        return self._new_row(node_id) if row is None else row

    # -- task reservations

    def occupy(self, group: Group, row: int, tasks: int = 1) -> None:
        """Reserve resources and host ports for tasks."""
        self.holders[row] += tasks
        for need in group.needs:
            dimension = self.dimension(need.resource)
            dimension.set(row, dimension.free[row] - tasks * need.amount)
        for port in group.host_ports:
            self.ports.add(port, row, tasks)
        self._update_optional_indexes(group, row, tasks)
        if tasks < 0:
            self.improved |= 1 << row & self.known
            self._retire(row)

    def vacate(self, group: Group, row: int) -> None:
        """Release one task's resources and host ports."""
        self.occupy(group, row, -1)

    def count(self, group: Group, row: int, tasks: int = 1) -> None:
        """Add tasks to the row's count of active tasks."""
        self.totals.move(row, self.totals.at[row] + tasks)
        account = self.account_of(group)
        account.add(row, tasks)
        for name in group.anti_affinity:
            self.anti_affinity_claims.add(name, row, tasks)
        if tasks < 0 or group.name in self.affinity_targets:
            self.improved |= 1 << row & self.known
        if not account.tasks:
            self.close_if_empty(group)

    def discount(self, group: Group, row: int) -> None:
        self.count(group, row, -1)

    def place_one_each(self, group: Group, rows: list[int], bits: Bits, total: int | None, before: int | None) -> None:
        """Place one task on each node in ``rows``.

        If all these nodes have the same total number of tasks, pass it as ``total``. If they have the same number of
        the service's tasks, pass it as ``before``.
        """
        for row in rows:
            self.holders[row] += 1
        for need in group.needs:
            self.dimension(need.resource).acquire_from_all(rows, need.amount)
        if total is not None:
            self.totals.raise_all(rows, bits, total)
        else:
            for row in rows:
                self.totals.move(row, self.totals.at[row] + 1)
        self.account_of(group).add_one_each(rows, bits, before)
        if group.name in self.affinity_targets:
            self.improved |= bits
        if group.host_ports or group.anti_affinity or self.loads is not None or self.usage is not None:
            for row in rows:
                self._add_claims(group, row)

    def place_many(self, group: Group, rows: list[int], tasks: list[int]) -> None:
        """Reserve resources for and count several tasks on each of many rows."""
        for row, count in zip(rows, tasks, strict=True):
            self.holders[row] += count
        for need in group.needs:
            self.dimension(need.resource).acquire_many(rows, [need.amount * count for count in tasks])
        at = self.totals.at
        self.totals.move_many(rows, [at[row] + count for row, count in zip(rows, tasks, strict=True)])
        self.account_of(group).add_many(rows, tasks)
        if group.name in self.affinity_targets:
            self.improved |= bits_of(rows)
        if group.host_ports or group.anti_affinity or self.loads is not None or self.usage is not None:
            for row, count in zip(rows, tasks, strict=True):
                self._add_claims(group, row, count)

    def _add_claims(self, group: Group, row: int, tasks: int = 1) -> None:
        for port in group.host_ports:
            self.ports.add(port, row, tasks)
        for name in group.anti_affinity:
            self.anti_affinity_claims.add(name, row, tasks)
        self._update_optional_indexes(group, row, tasks)

    def close_if_empty(self, group: Group) -> None:
        """Remove a service's per-node task counts if it has no tasks."""
        account = self.accounts.get(group.service)
        if account is None or account.tasks:
            return
        del self.accounts[group.service]
        if self.services.get(group.name) == group.service:
            del self.services[group.name]

    # -- reading

    def dimension(self, resource: str) -> Dimension:
        dimension = self.dimensions.get(resource)
        if dimension is None:
            dimension = self.dimensions[resource] = Dimension(self.size)
        return dimension

    def account_of(self, group: Group) -> ServiceTaskCounts:
        """Return the per-node task counts of a group's service, and create them if necessary."""
        account = self.accounts.get(group.service)
        if account is None:
            account = self.accounts[group.service] = ServiceTaskCounts()
            if group.name:
                self.services[group.name] = group.service
        return account

    def occupied_by(self, name: str) -> Bits:
        """Return the rows with a task of the named service."""
        service = self.services.get(name)
        account = None if service is None else self.accounts.get(service)
        return 0 if account is None else account.occupied

    def labels(self, row: int, keys: Iterable[str]) -> Path:
        """Return a row's values for these label keys, with an empty string for each missing label."""
        return self.paths(keys)(row)

    def paths(self, keys: Iterable[str]) -> Callable[[int], Path]:
        """Return a function that maps a row to its values for these label keys."""
        label_keys = [(family == "node", name) for family, _, name in (key.partition(".labels.") for key in keys)]

        def path_of(row: int) -> Path:
            node = self.nodes[row]
            if node is None:
                return ("",) * len(label_keys)
            own, engine = node.spec.annotations.labels, node.description.engine.labels
            return tuple([(own if of_node else engine).get(name, "") for of_node, name in label_keys])

        return path_of

    def load_of(self, row: int) -> int:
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

    def loaded(self) -> Levels:
        """Return the nodes grouped by load. The first call builds this index, which is then maintained."""
        if self.loads is None:
            self.loads = Levels()
            self.loads.grow(self.size)
            for row in rows_of(self.totals.members):
                self.loads.join(row, self.load_of(row))
        return self.loads

    # -- internals

    def _reader_of(self, key: str) -> Callable[[int], str]:
        # Don't capture ``self`` in the closure, because the reference cycle would keep the index alive.
        nodes = self.nodes

        def read(row: int) -> str:
            node = nodes[row]
            return "" if node is None else name_of(node, key)

        return read

    def _new_row(self, node_id: NodeId) -> int:
        if not self._spare_rows:
            self._spare_rows = list(range(self.size, self.size + _BLOCK))
            self._rng.shuffle(self._spare_rows)
            self._grow(self.size + _BLOCK)
        row = self._spare_rows.pop()
        self.row_of.put(node_id, row)
        self.node_ids[row] = node_id
        self.totals.join(row)
        if self.loads is not None:
            self.loads.join(row, self.load_of(row))
        return row

    def _grow(self, size: int) -> None:
        self.size = size
        self.node_ids += [NodeId("")] * (size - len(self.node_ids))
        self.nodes += [None] * (size - len(self.nodes))
        self.holders += [0] * (size - len(self.holders))
        self.totals.grow(size)
        for dimension in self.dimensions.values():
            dimension.grow(size)
        if self.loads is not None:
            self.loads.grow(size)

    def _retire(self, row: int) -> None:
        """Free a row that has no node and no tasks."""
        if self.nodes[row] is not None or self.holders[row]:
            return
        self.totals.leave(row)
        if self.loads is not None:
            self.loads.leave(row)
        for dimension in self.dimensions.values():
            dimension.set(row, 0)
        self.row_of.pop(self.node_ids[row])
        self._spare_rows.append(row)

    def _set_ready(self, row: int, node: Node) -> None:
        bit = 1 << row
        if is_ready(node):
            self.ready |= bit
            self.improved |= bit
        else:
            self.ready &= ~bit

    def _update_attributes(self, row: int, old: Node | None, new: Node | None) -> None:
        """Update a row's indexed attributes from the old node to the new one."""
        before = set() if old is None else set(attributes_of(old))
        after = set() if new is None else set(attributes_of(new))
        for key, value in before - after:
            self.postings.discard(key, value, row)
        for key, value in after - before:
            self.postings.add(key, value, row)
        for name, names in self.postings.names.items():
            was, now = (None if node is None else name_of(node, name) for node in (old, new))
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
        self.dimensions[CPU].offer(row, cpus)
        self.dimensions[MEMORY].offer(row, memory_bytes)
        offered = {} if resources is None else {resource.kind: resource for resource in resources.generic}
        old = self.nodes[row]
        held = () if old is None else [resource.kind for resource in old.description.resources.generic]
        for kind in {*offered, *held}:
            self.stock(row, kind).offer(offered.get(kind))
            self.sync_stock(row, kind)
        if self.loads is not None:
            self.loads.move(row, self.load_of(row))

    def _update_optional_indexes(self, group: Group, row: int, tasks: int) -> None:
        """Update the indexes that are built only on demand."""
        if self.loads is not None:
            self.loads.move(row, self.load_of(row))
        if self.usage is not None:
            self.usage.add(group, row, tasks)

    # -- generic resources

    def stock(self, row: int, kind: str) -> Stock:
        stock = self.stocks.get((row, kind))
        if stock is None:
            stock = self.stocks[row, kind] = Stock()
        return stock

    def sync_stock(self, row: int, kind: str) -> None:
        """Update a node's free amount of a generic resource to match its ``Stock``."""
        stock = self.stocks[row, kind]
        dimension = self.dimension(GENERIC + kind)
        dimension.set(row, stock.free)
        if stock.idle:
            del self.stocks[row, kind]


def reservable_resources(resources: Resources, overcommit: tuple[float, float]) -> tuple[int, int]:
    """Return the CPU and memory that tasks can reserve on a node, including overcommit."""
    cpu, memory = overcommit
    return round(resources.nano_cpus * cpu), round(resources.memory_bytes * memory)
