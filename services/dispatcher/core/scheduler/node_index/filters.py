"""The filters that determine which nodes can run a task, in the same order as in SwarmKit's scheduler.

Each filter returns a bitset of the nodes (rows of the node index) that can run a task of the given service and spec
version. A filter with nothing to check returns ``ALL``.

Scheduling applies all filters together, and checks resources approximately, by size class (see ``free_resources.py``).
``swarmctl why`` applies the filters one by one, with exact amounts.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.index import Fleet
from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import (
    CAPABILITY_PREFIX,
    PLATFORM,
    any_plugin,
    kind_of,
    runs_on,
)
from swarmbus.dispatcher.core.scheduler.node_index.task_group import Group
from swarmbus.kit.model.workloads.constraints import ENGINE_LABELS, NODE_LABELS, Constraint, Operator, is_known_key

Filter = Callable[[Fleet, Group], Bits]


def is_ready(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that are READY and active."""
    return fleet.ready


def has_capacity(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes on which every reservation fits, using exact amounts."""
    bits = ALL
    for need in group.needs:
        bits &= fleet.dimension(need.resource).rows_with_at_least(need.amount)
    return bits


def can_run(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that have the required task driver and plugins."""
    bits = ALL
    for capability in group.drivers:
        capable = fleet.postings.equal(CAPABILITY_PREFIX + capability, "")
        kind = kind_of(capability)
        if kind is not None:
            capable |= fleet.postings.equal(CAPABILITY_PREFIX + any_plugin(kind), "")
        bits &= capable
    return bits


def meets_constraints(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that meet all placement constraints."""
    bits = ALL
    for constraint in group.constraints:
        bits &= rows_satisfying(fleet, constraint)
    return bits


def rows_satisfying(fleet: Fleet, constraint: Constraint) -> Bits:
    """Return the rows whose node meets one constraint, following the rules in ``kit.model.constraints``."""
    if constraint.key.lower() == "node.ip":
        inside = fleet.addresses.rows_in(constraint.value)
        if inside is None:
            return 0
        same = inside
    elif is_known_key(constraint.key):
        same = fleet.postings.equal(lookup_key(constraint.key), constraint.value)
    else:
        return 0
    return same if constraint.operator is Operator.EQUAL else fleet.known & ~same


def lookup_key(key: str) -> str:
    """Normalize a key for the attribute index. Label names keep their case, and everything else is lowercased."""
    lowered = key.lower()
    for family in (NODE_LABELS, ENGINE_LABELS):
        if lowered.startswith(family):
            return family + key[len(family) :]
    return lowered


def has_platform(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes whose platform is one of the group's platforms."""
    if not group.platforms:
        return ALL
    bits = 0
    for have, posting in fleet.postings.values(PLATFORM).items():
        if any(runs_on(wanted, have) for wanted in group.platforms):
            bits |= posting.bits
    return bits


def has_ports_free(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes on which the group's host ports are free."""
    bits = ALL
    for port in group.host_ports:
        bits &= ~fleet.ports.rows(port)
    return bits


def is_below_max(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that are below the service's limit on tasks per node."""
    if not group.max_replicas:
        return ALL
    account = fleet.accounts.get(group.service)
    return ALL if account is None else ~account.at_least(group.max_replicas)


def has_volumes(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes on which all cluster volumes that the task mounts are available."""
    return fleet.storage.rows(group.volumes) if group.volumes else ALL


def meets_affinity(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that satisfy the group's affinity and anti-affinity rules.

    Also excludes nodes with a task whose own anti-affinity rule names this service.
    """
    bits = ALL
    for name in group.affinity:
        bits &= fleet.occupied_by(name)
    for name in group.anti_affinity:
        bits &= ~fleet.occupied_by(name)
    if group.name in fleet.anti_affinity_claims:
        bits &= ~fleet.anti_affinity_claims.rows(group.name)
    return bits


NON_RESOURCE_FILTERS = (
    is_ready,
    can_run,
    meets_constraints,
    has_platform,
    has_ports_free,
    is_below_max,
    has_volumes,
    meets_affinity,
)
"""All filters except the resource filter."""


PREEMPTIBLE_FILTERS = frozenset({has_ports_free})
"""The filters that a node may pass after lower-priority tasks are preempted."""


def eligible_rows(fleet: Fleet, group: Group, skip: Container[Filter] = ()) -> Bits:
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


def candidate_rows(fleet: Fleet, group: Group) -> Bits:
    """Return the nodes that pass all filters, with resources checked approximately, by size class.

    The result includes every node that fits the task, and possibly some that don't.
    """
    bits = eligible_rows(fleet, group)
    for need in group.needs:
        bits &= fleet.dimension(need.resource).from_class(need.size)
    return bits


def fits(fleet: Fleet, group: Group, row: int) -> bool:
    """Return whether a candidate row can still accept a task of the group after other tasks were placed on it."""
    if any(fleet.dimension(need.resource).free[row] < need.amount for need in group.needs):
        return False
    changing = has_ports_free(fleet, group) & is_below_max(fleet, group) & meets_affinity(fleet, group)
    if group.volumes:
        changing &= has_volumes(fleet, group)
    return bool(changing >> row & 1)
