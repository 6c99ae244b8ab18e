"""Chooses nodes for the tasks of one service version, and can undo that choice.

This module is the entry point of the scheduler's placement logic.

It chooses nodes for the tasks of one service version, and can undo the choice.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from swarmbus.dispatcher.core.scheduler.node_index.binpack import pack
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import ALL, Bits
from swarmbus.dispatcher.core.scheduler.node_index.draft_plan import Draft
from swarmbus.dispatcher.core.scheduler.node_index.filters import candidate_rows
from swarmbus.dispatcher.core.scheduler.node_index.index import Fleet
from swarmbus.dispatcher.core.scheduler.node_index.placement_preferences import spread_over_tree
from swarmbus.dispatcher.core.scheduler.node_index.spread import spread
from swarmbus.dispatcher.core.scheduler.node_index.task_group import Group
from swarmbus.kit.model.states import PlacementStrategy


class Plan(Struct, frozen=True):
    """The nodes chosen for a group's tasks. The node index already counts these tasks as placed."""

    group: Group
    rows: Mapping[int, int]
    """The number of tasks for each node's row, in the order in which the nodes were first chosen."""
    unplaced: int
    """The number of tasks that fit on no node."""


def plan(fleet: Fleet, group: Group, wanted: int, now: float, within: Bits = ALL) -> Plan:
    """Place up to ``wanted`` tasks on the nodes in ``within``.

    A task is left unplaced only if it fits on none of them.
    """
    rows = candidate_rows(fleet, group)
    if within != ALL:
        rows &= within
    if not rows or wanted <= 0:
        return Plan(group, {}, max(wanted, 0))
    draft = Draft(fleet, group, fleet.failures.penalties(group.key, now))
    if group.strategy is PlacementStrategy.PACK and group.needs:
        unplaced = pack(draft, wanted, rows)
    elif group.preferences:
        unplaced = spread_over_tree(draft, wanted, rows)
    else:
        unplaced = spread(draft, wanted, rows)
    fleet.close_if_empty(group)
    return Plan(group, draft.taken, unplaced)


def undo(fleet: Fleet, planned: Plan) -> None:
    for row, tasks in planned.rows.items():
        fleet.count(planned.group, row, -tasks)
        fleet.occupy(planned.group, row, -tasks)
