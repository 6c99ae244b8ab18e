"""Builds the scheduler's node index in bulk, as a new leader does for the existing nodes.

The result is the same as adding the nodes one by one. Each node attribute is first collected in a list, so that each
bitset is built once instead of being updated for every node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, group_indexes_by_value, join_block_bitsets
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import (
    Attribute,
    attribute_fingerprint,
    iter_node_attributes,
)
from swarmbus.dispatcher.core.scheduler.node_index.task_group import CPU, MEMORY
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_schedulable
from swarmbus.kit.model.objects import Node


def build(seed: int, nodes: Sequence[Node]) -> Slices[NodeIndex]:
    """Return an index of these nodes with no resources reserved."""
    fleet = NodeIndex(seed)
    yield from fleet.assign_initial_positions(nodes)
    cpus: list[int] = []
    memory: list[int] = []
    is_up: list[bool] = []
    first_of: dict[bytes, int] = {}
    representative: list[int] = []
    """For each row, the first row that has the same attributes."""
    for node_batch in iter_batches(cast("list[Node]", fleet.nodes)):
        yield
        offers = [node.description.resources for node in node_batch]
        cpus += [offer.nano_cpus for offer in offers]
        memory += [offer.memory_bytes for offer in offers]
        is_up += map(is_node_schedulable, node_batch)
        for row, offer in enumerate(offers, start=len(representative)):
            for resource in offer.generic:
                fleet.get_generic_resource_pool(row, resource.kind).set_capacity(resource)
                fleet.sync_generic_resource(row, resource.kind)
        yield
        kinds = enumerate(map(attribute_fingerprint, node_batch), start=len(representative))
        representative += [first_of.setdefault(kind, row) for row, kind in kinds]
    facts: dict[Attribute, dict[int, Bits]] = {}
    for first, alike in (yield from group_indexes_by_value(representative)).items():
        yield
        for fact in iter_node_attributes(cast("Node", fleet.nodes[first])):
            blocks = facts.setdefault(fact, {})
            for number, bits in alike.items():
                blocks[number] = blocks.get(number, 0) | bits
    for (key, value), blocks in facts.items():
        yield
        fleet.postings.set_nodes_for_value(key, value, blocks)
    fleet.known = (1 << len(nodes)) - 1
    fleet.totals.initialize_nodes(fleet.known)
    for names in fleet.postings.names.values():
        names.unindexed.rows = fleet.known
    fleet.addresses.unindexed.rows = fleet.known
    ready = yield from group_indexes_by_value(is_up)
    fleet.ready = fleet.improved = join_block_bitsets(ready.get(True, {}))
    yield from fleet.dimensions[CPU].set_all_capacities(cpus)
    yield from fleet.dimensions[MEMORY].set_all_capacities(memory)
    return fleet
