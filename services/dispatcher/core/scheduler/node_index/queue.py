"""The scheduling queue. It tracks which task groups are ready to be scheduled, in which order, and which are blocked.

A group is the set of tasks that share a service and spec version. Groups with the same requirements form a class.

If a task can't be placed, its group is blocked along with the rest of its class. A blocked class is checked again only
when nodes have improved, for example because resources were freed. One check covers all groups in the class, and they
are unblocked only if a task fits on one of the improved nodes.

Groups are scheduled in order of priority. Among groups of equal priority, those with the fewest candidate nodes come
first, so that flexible groups don't take the nodes that constrained groups need.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice
from operator import itemgetter

from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits, bitset_to_indexes
from swarmbus.dispatcher.core.scheduler.node_index.filters import find_candidate_nodes
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.task_group import GroupKey, SchedulingGroup

GroupClass = tuple[object, ...]


class SchedulingQueue:
    """The task groups that are ready to be scheduled, and those that are blocked because they fit on no node."""

    def __init__(self, fleet: NodeIndex) -> None:
        self._fleet = fleet
        self._ready: dict[GroupKey, SchedulingGroup] = {}
        self._by_priority: dict[int, dict[GroupKey, SchedulingGroup]] = {}
        self._blocked: dict[GroupClass, dict[GroupKey, SchedulingGroup]] = {}
        self._class_of: dict[GroupKey, GroupClass] = {}

    @property
    def has_ready_groups(self) -> bool:
        """Whether any group is ready to try."""
        return bool(self._ready)

    @property
    def has_blocked_groups(self) -> bool:
        return bool(self._blocked)

    def ready(self, group: SchedulingGroup) -> None:
        self._unblock(group.key)
        self._ready[group.key] = self._by_priority.setdefault(group.priority, {})[group.key] = group

    def is_ready(self, key: GroupKey) -> bool:
        return key in self._ready

    def mark_blocked(self, group: SchedulingGroup) -> None:
        """Block a group until a node changes so that one of the group's tasks fits on it."""
        self.remove(group.key)
        self._fleet.affinity_targets.update(group.affinity)
        cls = compute_equivalence_key(self._fleet, group)
        self._blocked.setdefault(cls, {})[group.key] = group
        self._class_of[group.key] = cls

    def remove(self, key: GroupKey) -> None:
        """Remove a group that has no tasks to place."""
        group = self._ready.pop(key, None)
        if group is not None:
            band = self._by_priority[group.priority]
            del band[key]
            if not band:
                del self._by_priority[group.priority]
        self._unblock(key)

    def is_blocked(self, group: SchedulingGroup) -> bool:
        """Return whether any group with the same requirements is blocked."""
        return compute_equivalence_key(self._fleet, group) in self._blocked

    def iter_blocked_groups(self) -> Iterator[list[SchedulingGroup]]:
        """Yield the blocked groups, in lists of groups that have the same requirements."""
        for groups in list(self._blocked.values()):
            yield list(groups.values())

    def unblock_fitting_groups(self, improved: Bits) -> Slices[None]:
        """Unblock the groups that fit on one of the ``improved`` nodes."""
        if not improved:
            return
        for groups in list(self._blocked.values()):
            yield
            if fits_any_node(self._fleet, next(iter(groups.values())), improved):
                for group in list(groups.values()):
                    self.ready(group)

    def list_ready_by_priority(self, limit: int, always: Iterable[GroupKey]) -> Slices[list[list[SchedulingGroup]]]:
        """Return the ready groups in one list per priority, highest priority first.

        Within a list, groups with fewer candidate nodes come first. Only the first ``limit`` groups are considered,
        plus those in ``always``.
        """
        by_priority = (self._by_priority[priority].values() for priority in sorted(self._by_priority, reverse=True))
        chosen = {group.key: group for group in islice(chain.from_iterable(by_priority), limit)}
        ordered = list((chosen | {key: self._ready[key] for key in always if key in self._ready}).values())
        if len(ordered) > 1:
            candidate_counts: dict[GroupClass, int] = {}
            ranked: list[tuple[int, int, SchedulingGroup]] = []
            for group in ordered:
                yield
                ranked.append((-group.priority, self._count_candidate_nodes(group, candidate_counts), group))
            ordered = [group for _, _, group in sorted(ranked, key=itemgetter(0, 1))]
        return [list(band) for _, band in groupby(ordered, key=lambda group: group.priority)]

    def _count_candidate_nodes(self, group: SchedulingGroup, known: dict[GroupClass, int]) -> int:
        """Return the number of candidate nodes for a group.

        ``known`` caches it for groups with the same requirements.
        """
        cls = compute_equivalence_key(self._fleet, group)
        if cls not in known:
            known[cls] = find_candidate_nodes(self._fleet, group).bit_count()
        return known[cls]

    def _unblock(self, key: GroupKey) -> None:
        cls = self._class_of.pop(key, None)
        if cls is not None:
            del self._blocked[cls][key]
            if not self._blocked[cls]:
                del self._blocked[cls]


def compute_equivalence_key(fleet: NodeIndex, group: SchedulingGroup) -> GroupClass:
    """Return a key that is equal for groups that currently fit on the same rows."""
    is_restricted = group.name in fleet.anti_affinity_claims and not group.is_system
    return (*group.signature, group.name) if is_restricted else group.signature


def fits_any_node(fleet: NodeIndex, group: SchedulingGroup, rows: Bits) -> bool:
    rows &= find_candidate_nodes(fleet, group)
    certain = rows
    for need in group.needs:
        certain &= fleet.get_free_resource_index(need.resource).nodes_with_min_size_class(need.size + 1)
    if certain or not rows:
        return bool(certain)
    needs = [(fleet.get_free_resource_index(need.resource).free, need.amount) for need in group.needs]
    return any(all(free[row] >= amount for free, amount in needs) for row in bitset_to_indexes(rows))


def is_scarce(fleet: NodeIndex, wanted: Iterable[tuple[SchedulingGroup, int]]) -> bool:
    """Return whether the groups' total demand exceeds the total free capacity. This estimate ignores fragmentation."""
    sums: dict[str, int] = {}
    for group, tasks in wanted:
        for need in group.needs:
            sums[need.resource] = sums.get(need.resource, 0) + need.amount * tasks
    return any(amount > fleet.get_free_resource_index(resource).total_free for resource, amount in sums.items())
