"""The filters that determine which nodes can run a task, in the same order as in SwarmKit's scheduler.

Each filter returns a bitset of the nodes (rows of the node index) that can run a task of the given service and spec
version. A filter with nothing to check returns ``ALL``.

Scheduling applies all filters together, and checks resources approximately, by size class (see ``free_resources.py``).
``swarmctl why`` applies the filters one by one, with exact amounts.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import (
    CAPABILITY_PREFIX,
    CONDITION_PREFIX,
    PLATFORM,
    driver_capability_name,
    parse_plugin_kind,
    wildcard_plugin_capability,
)
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.kit.model.status.node_conditions import ENGINE_DRIVER, NodeCondition
from swarmbus.kit.model.workloads.constraints import (
    ENGINE_LABELS,
    NODE_LABELS,
    Constraint,
    Operator,
    is_known_key,
    is_platform_compatible,
)

Filter = Callable[[NodeIndex, SchedulingGroup], Bits]


def filter_ready_nodes(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that are READY and active."""
    return fleet.ready


def filter_by_capacity(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes on which every reservation fits, using exact amounts."""
    bits = ALL
    for need in group.needs:
        bits &= fleet.get_free_resource_index(need.resource).nodes_with_free_amount(need.amount)
    return bits


def filter_by_driver_and_plugins(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that have the required task driver and plugins."""
    bits = ALL
    for capability in group.drivers:
        capable = fleet.postings.find_nodes_with_value(CAPABILITY_PREFIX + capability, "")
        kind = parse_plugin_kind(capability)
        if kind is not None:
            capable |= fleet.postings.find_nodes_with_value(CAPABILITY_PREFIX + wildcard_plugin_capability(kind), "")
        bits &= capable
    return bits


def filter_by_constraints(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that meet all placement constraints."""
    bits = ALL
    for constraint in group.constraints:
        bits &= nodes_matching_constraint(fleet, constraint)
    return bits


def nodes_matching_constraint(fleet: NodeIndex, constraint: Constraint) -> Bits:
    """Return the rows whose node meets one constraint, following the rules in ``kit.model.constraints``."""
    if constraint.key.lower() == "node.ip":
        inside = fleet.addresses.find_nodes_in_network(constraint.value)
        if inside is None:
            return 0
        same = inside
    elif is_known_key(constraint.key):
        same = fleet.postings.find_nodes_with_value(normalize_attribute_key(constraint.key), constraint.value)
    else:
        return 0
    return same if constraint.operator is Operator.EQUAL else fleet.known & ~same


def normalize_attribute_key(key: str) -> str:
    """Normalize a key for the attribute index. Label names keep their case, and everything else is lowercased."""
    lowered = key.lower()
    for family in (NODE_LABELS, ENGINE_LABELS):
        if lowered.startswith(family):
            return family + key[len(family) :]
    return lowered


def filter_by_platform(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes whose platform is one of the group's platforms."""
    if not group.platforms:
        return ALL
    bits = 0
    for have, posting in fleet.postings.values(PLATFORM).items():
        if any(is_platform_compatible(wanted, have) for wanted in group.platforms):
            bits |= posting.node_bitset
    return bits


def has_ports_free(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes on which the group's host ports are free."""
    bits = ALL
    for port in group.host_ports:
        bits &= ~fleet.ports.nodes_with_claim(port)
    return bits


def is_below_max(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that are below the service's limit on tasks per node."""
    if not group.max_replicas:
        return ALL
    account = fleet.accounts.get(group.service)
    return ALL if account is None else ~account.nodes_with_min_tasks(group.max_replicas)


def filter_by_cluster_volumes(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes on which all cluster volumes that the task mounts are available."""
    return fleet.storage.rows(group.volumes) if group.volumes else ALL


def filter_by_affinity(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that satisfy the group's affinity and anti-affinity rules.

    Also excludes nodes with a task whose own anti-affinity rule names this service, unless it is a system service.
    """
    bits = ALL
    for name in group.affinity:
        bits &= fleet.nodes_running_service(name)
    for name in group.anti_affinity:
        bits &= ~fleet.nodes_running_service(name)
    if group.name in fleet.anti_affinity_claims and not group.is_system:
        bits &= ~fleet.anti_affinity_claims.nodes_with_claim(group.name)
    return bits


def nodes_with_condition(fleet: NodeIndex, condition: NodeCondition) -> Bits:
    return fleet.postings.find_nodes_with_value(CONDITION_PREFIX + condition.value, "")


def filter_by_running_engine(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes whose Docker engine isn't down, if the tasks are containers."""
    down = nodes_with_condition(fleet, NodeCondition.ENGINE_DOWN)
    return ~down if down and driver_capability_name(ENGINE_DRIVER) in group.drivers else ALL


NON_RESOURCE_FILTERS = (
    filter_ready_nodes,
    filter_by_driver_and_plugins,
    filter_by_constraints,
    filter_by_platform,
    has_ports_free,
    is_below_max,
    filter_by_cluster_volumes,
    filter_by_affinity,
    filter_by_running_engine,
)
"""All filters except the resource filter."""


PREEMPTIBLE_FILTERS = frozenset({has_ports_free})
"""The filters that a node may pass after lower-priority tasks are preempted."""


def find_eligible_nodes(fleet: NodeIndex, group: SchedulingGroup, skip: Container[Filter] = ()) -> Bits:
    """Return the rows that pass all filters except the resource filter and those in ``skip``."""
    bits = ALL
    for passes in NON_RESOURCE_FILTERS:
        if passes in skip:
            continue
        passing = passes(fleet, group)
        if passing != ALL:  # Skip the &, because its cost grows with the number of nodes and most filters return ALL.
            bits &= passing
        if not bits:
            break
    return bits


def find_candidate_nodes(fleet: NodeIndex, group: SchedulingGroup) -> Bits:
    """Return the nodes that pass all filters, with resources checked approximately, by size class.

    The result includes every node that fits the task, and possibly some that don't.
    """
    bits = find_eligible_nodes(fleet, group)
    for need in group.needs:
        bits &= fleet.get_free_resource_index(need.resource).nodes_with_min_size_class(need.size)
    return bits


def can_node_accept_task(fleet: NodeIndex, group: SchedulingGroup, row: int) -> bool:
    """Return whether a candidate row can still accept a task of the group after other tasks were placed on it."""
    if any(fleet.get_free_resource_index(need.resource).free[row] < need.amount for need in group.needs):
        return False
    changing = has_ports_free(fleet, group) & is_below_max(fleet, group) & filter_by_affinity(fleet, group)
    if group.volumes:
        changing &= filter_by_cluster_volumes(fleet, group)
    return bool(changing >> row & 1)
