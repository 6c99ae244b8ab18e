"""Chooses running tasks to move, so that a service is spread as evenly as if it had just been scheduled.

A move must improve the spread by the scheduler's own criteria, which are, in order: the service's tasks per placement
preference (such as a zone), its tasks per node, and total tasks per node. A tie never causes a move, so rebalancing a
balanced cluster does nothing.

The target node is chosen while the task's resources are still reserved on the source node, because a move starts the
new task before it stops the old one.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.scheduler.node_index.filters import nodes_with_condition
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.placement_preferences import get_preference_task_counts
from swarmbus.dispatcher.core.scheduler.node_index.planner import PlacementPlan, plan_placement, undo_placement
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.kit.model.status.node_conditions import NodeCondition


class RebalanceMove(Struct, frozen=True):
    """A move of one of a group's tasks to a better node. ``source`` and ``target`` are rows of the node index."""

    group: SchedulingGroup
    source: int
    target: int


def rebalance(fleet: NodeIndex, groups: Sequence[SchedulingGroup], budget: int, now: float) -> list[RebalanceMove]:
    """Return up to ``budget`` moves for these groups.

    The node index counts them as applied until ``revert_moves`` is called.
    """
    found: list[RebalanceMove] = []
    improving = True
    while improving:
        improving = False
        for group in groups:
            if len(found) == budget:
                return found
            move = _find_best_move(fleet, group, now)
            if move is not None:
                found.append(move)
                improving = True
    return found


def revert_moves(fleet: NodeIndex, moves: Sequence[RebalanceMove]) -> None:
    for move in reversed(moves):
        undo_placement(fleet, PlacementPlan(move.group, {move.target: 1}, 0))
        fleet.increment_task_count(move.group, move.source)


def _find_best_move(fleet: NodeIndex, group: SchedulingGroup, now: float) -> RebalanceMove | None:
    """Return the best move for one of a service's tasks, or None if no move is an improvement."""
    account = fleet.accounts.get(group.service)
    if account is None:
        return None
    source = max(account.tasks, key=lambda row: (_task_counts_for_ranking(fleet, group, row), row))
    before = _task_counts_for_ranking(fleet, group, source)
    fleet.increment_task_count(group, source, -1)
    excluded = 1 << source | nodes_with_condition(fleet, NodeCondition.DISK_FULL)
    planned = plan_placement(fleet, group, 1, now, within=~excluded)
    for target in planned.rows:
        if _move_improves_balance(
            _task_counts_for_ranking(fleet, group, target),
            before,
            _count_shared_preference_labels(fleet, group, source, target),
        ):
            return RebalanceMove(group, source, target)
    undo_placement(fleet, planned)
    fleet.increment_task_count(group, source)
    return None


def _task_counts_for_ranking(fleet: NodeIndex, group: SchedulingGroup, row: int) -> tuple[int, ...]:
    """Return the task counts by which a node is compared with others, most significant first.

    These are the service's tasks in each placement preference branch (such as a zone) that contains the node, the
    service's tasks on the node, and all tasks on the node.
    """
    account = fleet.get_service_task_counts(group)
    own = (account.tasks.get(row, 0), fleet.totals.at[row])
    if not group.preferences:
        return own
    branches = get_preference_task_counts(fleet, group)
    path = fleet.labels(row, group.preferences)
    return (*(branches.tasks.get(path[:depth], 0) for depth in range(1, len(path) + 1)), *own)


def _count_shared_preference_labels(fleet: NodeIndex, group: SchedulingGroup, source: int, target: int) -> int:
    """Return the number of leading placement preference labels for which two nodes have the same value."""
    pairs = zip(fleet.labels(source, group.preferences), fleet.labels(target, group.preferences), strict=True)
    common = 0
    for source_value, target_value in pairs:
        if source_value != target_value:
            break
        common += 1
    return common


def _move_improves_balance(after: tuple[int, ...], before: tuple[int, ...], common: int) -> bool:
    """Return whether the target's task counts after a move are lower than the source's counts before it.

    The first ``common`` counts are skipped, because they belong to preference branches that contain both nodes.
    """
    return after[common:] < before[common:]
