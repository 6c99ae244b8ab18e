"""Preemption: chooses lower-priority tasks to stop so that a higher-priority task fits. The stopped tasks are called
victims.

Preemption runs only for tasks that couldn't be placed, and the caller limits the number of victims.

Nodes are ranked by the highest priority that would be preempted, and then by the amount of resources that they lack. On
the best nodes, victims are chosen one by one, lowest priority first. Victims that turn out to be unnecessary are then
spared.

Preemption frees resources and host ports. It doesn't help with constraints, per-node task limits, or volumes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import nsmallest

from msgspec import Struct

from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits, bitset_to_indexes
from swarmbus.dispatcher.core.scheduler.node_index.filters import PREEMPTIBLE_FILTERS, find_eligible_nodes
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.priority_usage import ResourceUsageByPriority
from swarmbus.dispatcher.core.scheduler.node_index.task_group import ResourceKey, SchedulingGroup
from swarmbus.kit.model.ids import TaskId

_CANDIDATE_ROWS_MIN = 32
_CANDIDATE_ROWS_PER_TASK = 4


class PreemptionCandidate(Struct, frozen=True):
    """A task on a node that is a candidate for preemption."""

    task: TaskId
    group: SchedulingGroup


class Eviction(Struct, frozen=True):
    """The tasks to stop so that one higher-priority task fits on a node."""

    row: int
    victims: tuple[PreemptionCandidate, ...]

    @property
    def cost(self) -> tuple[int, int, int]:
        """The sort key for evictions: the highest priority among the victims, their number, and the row."""
        return max((each.group.priority for each in self.victims), default=0), len(self.victims), self.row


Tenants = Callable[[int], Iterable[PreemptionCandidate]]
"""A function that takes a node's row and returns the tasks on that node that can be preempted."""


def select_evictions(
    fleet: NodeIndex,
    usage: ResourceUsageByPriority,
    group: SchedulingGroup,
    wanted: int,
    tenants: Tenants,
    budget: int,
    within: Bits = ALL,
) -> Slices[list[Eviction]]:
    """Return up to ``wanted`` evictions, each on a different node in ``within``, that stop at most ``budget`` tasks in
    total.
    """
    lower = usage.list_priorities_below(group.priority)
    if not lower or not (group.needs or group.host_ports) or wanted <= 0:
        return []
    ranked: list[tuple[tuple[int, float], int]] = []
    for row in bitset_to_indexes(find_eligible_nodes(fleet, group, PREEMPTIBLE_FILTERS) & within):
        yield
        rank = _estimate_preemption_cost(fleet, usage, group, row, lower)
        if rank is not None:
            ranked.append((rank, row))
    found: list[Eviction] = []
    for _, row in nsmallest(max(_CANDIDATE_ROWS_MIN, _CANDIDATE_ROWS_PER_TASK * wanted), ranked):
        yield
        eviction = plan_eviction_on_node(fleet, group, row, tenants(row))
        if eviction is not None:
            found.append(eviction)
    chosen: list[Eviction] = []
    for eviction in sorted(found, key=lambda eviction: eviction.cost):
        if len(chosen) < wanted and len(eviction.victims) <= budget:
            budget -= len(eviction.victims)
            chosen.append(eviction)
    return chosen


def _estimate_preemption_cost(
    fleet: NodeIndex, usage: ResourceUsageByPriority, group: SchedulingGroup, row: int, lower: Sequence[int]
) -> tuple[int, float] | None:
    """Return the minimum cost of preempting tasks on a node, or None if stopping all lower-priority tasks isn't enough."""
    missing = _compute_resource_shortfall(fleet, group, row)
    share = sum(
        1.0 if isinstance(resource, tuple) else amount / (fleet.get_free_resource_index(resource).capacity[row] or 1)
        for resource, amount in missing.items()
    )
    for priority in lower:
        for resource in list(missing):
            missing[resource] -= usage.get_used_amount(priority, resource, row)
            if missing[resource] <= 0:
                del missing[resource]
        if not missing:
            return priority, share
    return None


def plan_eviction_on_node(
    fleet: NodeIndex, group: SchedulingGroup, row: int, tenants: Iterable[PreemptionCandidate]
) -> Eviction | None:
    """Return the tasks to stop on one row, or None if preemption can't free enough."""
    missing = _compute_resource_shortfall(fleet, group, row)
    wanted = dict(missing)
    victims: list[PreemptionCandidate] = []
    lower = [tenant for tenant in tenants if tenant.group.priority < group.priority]
    lower.sort(
        key=lambda tenant: (tenant.group.priority, -_shortfall_fraction_freed(tenant.group, wanted), tenant.task)
    )
    for tenant in lower:
        if all(amount <= 0 for amount in missing.values()):
            break
        if any(amount > 0 and tenant.group.required_amount(resource) for resource, amount in missing.items()):
            victims.append(tenant)
            _adjust_shortfall(missing, tenant.group, -1)
    if any(amount > 0 for amount in missing.values()):
        return None
    return Eviction(row, tuple(_drop_unneeded_victims(victims, missing)))


def _drop_unneeded_victims(
    victims: list[PreemptionCandidate], missing: dict[ResourceKey, int]
) -> list[PreemptionCandidate]:
    """Drop victims that turn out to be unnecessary, highest priority first."""
    for tenant in sorted(victims, key=lambda tenant: (-tenant.group.priority, tenant.task)):
        if all(amount + tenant.group.required_amount(resource) <= 0 for resource, amount in missing.items()):
            victims.remove(tenant)
            _adjust_shortfall(missing, tenant.group, 1)
    return victims


def _compute_resource_shortfall(fleet: NodeIndex, group: SchedulingGroup, row: int) -> dict[ResourceKey, int]:
    """Return the amount of each resource that a node lacks for a task.

    For each host port that the task needs, the amount is the number of tasks that hold the port.
    """
    lacking: dict[ResourceKey, int] = {port: fleet.ports.count_holders(port, row) for port in group.host_ports}
    for need in group.needs:
        lacking[need.resource] = need.amount - fleet.get_free_resource_index(need.resource).free[row]
    return {resource: amount for resource, amount in lacking.items() if amount > 0}


def _adjust_shortfall(missing: dict[ResourceKey, int], group: SchedulingGroup, sign: int) -> None:
    for resource in missing:
        missing[resource] += sign * group.required_amount(resource)


def _shortfall_fraction_freed(group: SchedulingGroup, wanted: dict[ResourceKey, int]) -> float:
    """Return the fraction of the shortfall that stopping a task would free, summed over resources."""
    return sum(min(group.required_amount(resource) / amount, 1.0) for resource, amount in wanted.items())
