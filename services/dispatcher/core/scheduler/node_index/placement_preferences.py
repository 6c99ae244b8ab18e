"""Applies placement preferences: spreads tasks evenly over the values of the first label, then the second, and finally
over nodes.

The labels form a tree. Each branch is one combination of label values, such as a zone and a rack, and the nodes are its
leaves. A branch's weight is the number of the service's tasks on all its nodes, including nodes that aren't eligible.

A branch's capacity isn't known in advance. Each branch is offered its share of the tasks. If it can't take all of them,
it counts as full, and the other branches share the rest.
"""

from __future__ import annotations

from collections.abc import Mapping

from swarmbus.dispatcher.core.scheduler.node_index.bitsets import Bits
from swarmbus.dispatcher.core.scheduler.node_index.draft_plan import PlacementDraft
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.inverted_index import PostingList
from swarmbus.dispatcher.core.scheduler.node_index.spread import spread_tasks
from swarmbus.dispatcher.core.scheduler.node_index.task_counts import Path, PreferenceTaskCounts
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.dispatcher.core.scheduler.node_index.water_filling import distribute_tasks_evenly


def spread_over_tree(draft: PlacementDraft, wanted: int, rows: Bits) -> int:
    """Place up to ``wanted`` tasks on the nodes in ``rows`` by placement preference.

    Return the number of unplaced tasks.
    """
    branches = get_preference_task_counts(draft.fleet, draft.group)
    account = draft.fleet.get_service_task_counts(draft.group)
    # Stop updating the task count of each spread-preference group after every placement. ``_PreferenceTree`` updates
    # those counts itself, once per innermost group.
    account.branches = None
    with account.caching_nodes_by_count():
        unplaced = _PreferenceTree(draft, branches).place_tasks((), rows, wanted)
    account.branches = branches
    return unplaced


def get_preference_task_counts(fleet: NodeIndex, group: SchedulingGroup) -> PreferenceTaskCounts:
    """Return the service's task count in each branch of the preference tree.

    The tasks are counted again if the preferences or node labels have changed.
    """
    account = fleet.get_service_task_counts(group)
    branches = account.branches
    if branches is None or branches.epoch != fleet.facts_epoch or branches.preferences != group.preferences:
        preferences = group.preferences
        branches = PreferenceTaskCounts(preferences, fleet.facts_epoch, fleet.make_label_values_getter(preferences))
        for row, tasks in account.tasks.items():
            branches.add(row, tasks)
        account.branches = branches
    return branches


class _PreferenceTree:
    """One traversal of the preference tree."""

    def __init__(self, draft: PlacementDraft, branches: PreferenceTaskCounts) -> None:
        self._draft = draft
        self._tasks = branches.tasks
        self._path_of = branches.path_of
        self._preferences = branches.preferences

    def place_tasks(self, path: Path, rows: Bits, wanted: int) -> int:
        """Place up to ``wanted`` tasks under a branch, and return the number of unplaced tasks."""
        if len(path) == len(self._preferences):
            unplaced = spread_tasks(self._draft, wanted, self._draft.nodes_that_may_fit(rows))
            for depth in range(1, len(path) + 1):
                self._tasks[path[:depth]] = self._tasks.get(path[:depth], 0) + wanted - unplaced
            return unplaced
        if wanted == 1:
            return self._place_one_task(path, rows)
        below = self._list_child_subtrees(path, rows)
        if len(below) == 1:
            return self.place_tasks(*below[0], wanted)
        return self._distribute_tasks(below, wanted)

    def _place_one_task(self, path: Path, rows: Bits) -> int:
        """Place a task under the branch with the fewest tasks that isn't full.

        Return 1 if all are full, otherwise 0.
        """
        while rows:
            branch, inside = self._find_least_loaded_subtree(path, rows)
            if not self.place_tasks(branch, inside, 1):
                return 0
            rows ^= inside
        return 1

    def _find_least_loaded_subtree(self, path: Path, rows: Bits) -> tuple[Path, Bits]:
        """Return the branch with the fewest tasks, and its rows. Ties go to the branch with the least loaded row."""
        values = self._draft.fleet.postings.values(self._preferences[len(path)])
        by_tasks: dict[int, Bits] = {}
        for value, posting in values.items():
            if value and (tasks := self._tasks.get((*path, value))):
                by_tasks[tasks] = by_tasks.get(tasks, 0) | posting.node_bitset
        if tasks := self._tasks.get((*path, "")):
            by_tasks[tasks] = by_tasks.get(tasks, 0) | _filter_unlabeled_nodes(values, rows)
        least = rows
        for held in by_tasks.values():
            least &= ~held
        while not least:
            least = rows & by_tasks.pop(min(by_tasks))
        _, lowest = self._draft.levels.find_least_loaded(least)
        value = self._path_of(lowest.bit_length() - 1)[len(path)]
        return (*path, value), rows & values[value].node_bitset if value else _filter_unlabeled_nodes(values, rows)

    def _distribute_tasks(self, below: list[tuple[Path, Bits]], left: int) -> int:
        """Distribute tasks among branches until none are left or all branches are full."""
        levels = self._draft.levels
        while left and below:
            have = [self._tasks.get(path, 0) for path, _ in below]
            ties = [levels.find_least_loaded(rows)[0] for _, rows in below]
            full = []
            for index, share in enumerate(distribute_tasks_evenly(have, ties, left)):
                if not share:
                    continue
                unplaced = self.place_tasks(*below[index], share)
                left -= share - unplaced
                if unplaced:
                    full.append(index)
            if not full:
                break
            below = [branch for index, branch in enumerate(below) if index not in full]
        return left

    def _list_child_subtrees(self, path: Path, rows: Bits) -> list[tuple[Path, Bits]]:
        """Return the child branches that contain any of these rows. Rows without the label form their own branch."""
        found: list[tuple[Path, Bits]] = []
        without = rows
        values = self._draft.fleet.postings.values(self._preferences[len(path)])
        for value in sorted(values):
            inside = values[value].node_bitset & rows
            if inside and value:
                found.append(((*path, value), inside))
                without ^= inside
        if without:
            found.append(((*path, ""), without))
        return found


def _filter_unlabeled_nodes(values: Mapping[str, PostingList], rows: Bits) -> Bits:
    for value, posting in values.items():
        if value:
            rows &= ~posting.node_bitset
    return rows
