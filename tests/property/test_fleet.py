"""Compares the scheduler's engine with an oracle that uses no index (``tests/support/oracles/random_fleets.py``)."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.rejection_reasons import REASONS, count_rejections
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement, ResourceReservations
from swarmbus.dispatcher.core.scheduler.node_index.task_group import SchedulingGroup
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.states import PlacementStrategy
from tests.support.oracles import fleet_volumes, random_fleets
from tests.support.oracles.random_fleets import PlacedTask, ReferenceModel
from tests.support.seeds import SEED, limit_examples

NOW = 1000.0
SIZES = (1, 2, 3, 5, 8, 13, 30)
WANTED = (1, 1, 2, 3, 7, 9, 15, 40, 80)


class Run:
    """One random history of a fleet. Every planned group is compared with the oracle."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fleet = NodeIndex(seed)
        self.reservations = ResourceReservations(self.fleet)
        self.truth = ReferenceModel()
        self.groups = 0
        self.tasks = 0
        for number in range(self.rng.choice(SIZES)):
            self.put(number)

    def put(self, number: int) -> None:
        node = random_fleets.random_node(self.rng, number)
        self.truth.nodes[node.id] = node
        self.fleet.add_or_update_node(node)

    def step(self) -> None:
        rng = self.rng
        match rng.random():
            case chance if chance < 0.15:
                self.change_nodes()
            case chance if chance < 0.35:
                self.end_tasks()
            case chance if chance < 0.4:
                self.change_volume()
            case _:
                self.place_group(random_fleets.random_group(rng, rng.randrange(1, 4)), rng.choice(WANTED))

    def change_nodes(self) -> None:
        rng = self.rng
        number = rng.randrange(len(self.truth.nodes) + 2)
        name = NodeId(f"n{number}")
        if name in self.truth.nodes and rng.random() < 0.3:
            del self.truth.nodes[name]
            for failed in self.truth.failures.values():
                failed.pop(name, None)
            self.fleet.remove_node(name)
        else:
            self.put(number)

    def change_volume(self) -> None:
        volume = fleet_volumes.random_volume(self.rng)
        if volume.id in self.truth.volumes and self.rng.random() < 0.2:
            del self.truth.volumes[volume.id]
            self.fleet.storage.remove_volume(volume.id)
        else:
            self.truth.volumes[volume.id] = volume
            self.fleet.storage.put(volume)

    def end_tasks(self) -> None:
        rng = self.rng
        for _ in range(rng.randrange(1, 12)):
            everything = self.truth.held
            if not everything:
                return
            held = rng.choice(everything)
            assert held.task is not None
            if held.counted:
                held.counted = False
                placement = Placement(held.node, held.allocated, held.volumes)
                self.reservations.reserve_for_task(held.task, held.group, placement, counted=False)
            if rng.random() < 0.8:
                assert self.reservations.release(held.task)
                self.truth.remove(held)

    def place_group(self, group: SchedulingGroup, wanted: int) -> None:
        rng = self.rng
        if rng.random() < 0.1 and self.truth.nodes:
            self.fail_somewhere(group)
        before = self.truth.copy()
        tasks = [TaskId(f"t{self.tasks + number}") for number in range(wanted)]
        placements = self.reservations.place_tasks(group, tasks, NOW)
        self.groups += 1
        self.tasks += wanted
        self.replay(group, tasks, placements)
        self.compare(group, wanted, placements, before)
        if len(placements) < wanted:
            assert not self.truth.suitable_nodes(group), "a task is pending though a node fits"
        self.explain(group)
        if rng.random() < 0.1:
            assert all(self.reservations.release(task) for task in tasks[: len(placements)])
            self.truth.by_node = before.by_node

    def fail_somewhere(self, group: SchedulingGroup) -> None:
        for node in self.rng.sample(sorted(self.truth.nodes), self.rng.randrange(1, 3) % len(self.truth.nodes) or 1):
            times = self.rng.choice((4, 5, 6))
            for _ in range(times):
                self.fleet.failures.add(group.key, self.fleet.row_of[node], NOW)
            known = self.truth.failures.setdefault(group.key, {})
            known[node] = known.get(node, 0) + times

    def replay(self, group: SchedulingGroup, tasks: list[TaskId], placements: Sequence[Placement]) -> None:
        """Add the same tasks to the oracle, checking each against the raw data."""
        for task, placement in zip(tasks, placements, strict=False):
            node = self.truth.nodes[placement.node]
            assert self.truth.failed_filter(node, group) is None, f"{node.id} was chosen though it does not fit"
            assert placement.generic == self.truth.allocate(group, node.id), "the wrong devices were allocated"
            self.truth.add(PlacedTask(group, node.id, True, task, placement.generic, placement.volumes))

    def compare(
        self, group: SchedulingGroup, wanted: int, placements: Sequence[Placement], before: ReferenceModel
    ) -> None:
        if group.volumes:
            return  # the volume that one task gets affects where the next one can run
        if group.strategy is PlacementStrategy.PACK and group.needs:
            if len(placements) == wanted == 1 and group.key not in self.truth.failures:
                compare_tightness(group, placements[0], before)
            return
        counts = Counter(placement.node for placement in placements)
        expected = Counter(random_fleets.greedy(before.copy(), group, wanted))
        assert expected.total() == counts.total()
        self.compare_evenness(group, before, counts, expected)

    def compare_evenness(
        self, group: SchedulingGroup, start: ReferenceModel, counts: Counter[NodeId], expected: Counter[NodeId]
    ) -> None:
        if group.preferences:
            mine, theirs = (branch_counts(start, group, found) for found in (counts, expected))
            assert mine == theirs, "the task counts for the first placement preference differ"
            return
        penalties = start.failures.get(group.key, {})

        def steps(found: Counter[NodeId]) -> list[tuple[int, int]]:
            return sorted(
                (penalties.get(node, 0), start.tasks(group.service, node) + step)
                for node, count in found.items()
                for step in range(count)
            )

        assert steps(counts) == steps(expected), "the tasks are not spread as evenly as they could be"

        if group.strategy is PlacementStrategy.LOAD:
            return

        def squares(found: Counter[NodeId]) -> int:
            return sum((start.total(node) + found[node]) ** 2 for node in self.truth.nodes)

        assert squares(counts) == squares(expected), "ties were not broken by the number of tasks"

    def explain(self, group: SchedulingGroup) -> None:
        found = count_rejections(self.fleet, group)
        expected: Counter[int] = Counter()
        for node in self.truth.nodes.values():
            rejection = self.truth.failed_filter(node, group)
            if rejection is not None:
                expected[rejection] += 1
        assert {REASONS.index(reason): count for reason, count in found.items()} == dict(expected)

    def check(self) -> None:
        random_fleets.check(self.fleet)
        rebuilt = random_fleets.rebuilt(self.truth)
        random_fleets.check(rebuilt.fleet)
        assert random_fleets.snapshot_of(self.fleet) == random_fleets.snapshot_of(rebuilt.fleet)


def compare_tightness(group: SchedulingGroup, placement: Placement, before: ReferenceModel) -> None:
    """Check that a packed task goes to the eligible node with the least free capacity in at least one resource."""
    fitting = [node.id for node in before.suitable_nodes(group)]
    assert any(
        before.free(placement.node, need.resource) == min(before.free(node, need.resource) for node in fitting)
        for need in group.needs
    ), "a task was not placed on the node with the least free capacity"


def branch_counts(start: ReferenceModel, group: SchedulingGroup, found: Counter[NodeId]) -> list[int]:
    """Return the task counts of the first preference's branches, sorted because ties can be broken either way."""
    counts = Counter(
        {path[0]: count for path, count in random_fleets.path_counts(start, group).items() if len(path) == 1}
    )
    for node, count in found.items():
        counts[random_fleets.label(start.nodes[node], group.preferences[0])] += count
    return sorted(count for count in counts.values() if count)


def run_histories(first: int, groups: int) -> None:
    """Run random histories until this many groups have been planned."""
    planned, seed = 0, first
    while planned < groups:
        planned += run_history(seed).groups
        seed += 1


def run_history(seed: int) -> Run:
    """Run one random history to completion."""
    try:
        run = Run(seed)
        for _ in range(run.rng.randrange(3, 30)):
            run.step()
        run.check()
    except AssertionError as error:
        error.add_note(f"this life's seed is {seed}")
        raise
    return run


def test_scheduler_placements_match_reference_implementation() -> None:
    run_histories(SEED, limit_examples(3000, ci=1000))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 60_000_000, 1_000_000))
def test_scheduler_placements_match_reference_implementation_in_100k_cases(first: int) -> None:
    run_histories(first, 2_000)
