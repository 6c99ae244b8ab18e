"""Tests that the checker of the fault tests detects lost rows and two writable primaries, and nothing else."""

from __future__ import annotations

import random
from itertools import islice

import pytest

from tests.chaos.databases import QUORUM_KINDS, Kind, choose_faults
from tests.support.oracles.write_history import Insert, Overlap, Primary, find_lost_rows, find_overlaps, measure_pause
from tests.support.seeds import SEED

OLD, RESTARTED, NEW = Primary(1, 500.0), Primary(1, 600.0), Primary(2, 400.0)


def insert(primary: Primary | None, started_at: float, ended_at: float, writer: str = "n1") -> Insert:
    return Insert(writer=writer, row=f"{started_at}", started_at=started_at, ended_at=ended_at, primary=primary)


def test_only_acknowledged_rows_can_be_lost() -> None:
    stored, lost, failed, in_doubt = insert(OLD, 1, 2), insert(OLD, 2, 3), insert(None, 3, 4), insert(None, 4, 5)
    assert find_lost_rows([stored, lost, failed, in_doubt], {stored.row, in_doubt.row}) == [lost]


@pytest.mark.parametrize("newer", [NEW, RESTARTED])
def test_insert_that_former_primary_started_after_failover_is_overlap(newer: Primary) -> None:
    first, stale = insert(newer, 3, 4), insert(OLD, 5, 6)
    assert find_overlaps([insert(OLD, 1, 2), stale, insert(newer, 7, 8), first]) == [Overlap(first, stale)]


def test_late_acknowledgment_and_failed_insert_are_not_overlaps() -> None:
    assert find_overlaps([insert(OLD, 3.5, 60), insert(NEW, 3, 4), insert(None, 5, 6)]) == []


def test_overlaps_match_their_definition_in_random_histories() -> None:
    rng = random.Random(SEED)
    for _ in range(300):
        times = [rng.uniform(0, 10) for _ in range(rng.randrange(7))]
        history = [insert(rng.choice((OLD, RESTARTED, NEW, None)), at, at + rng.uniform(0, 4)) for at in times]
        expected = {
            stale
            for stale in history
            for newer in history
            if stale.primary and newer.primary and stale.primary < newer.primary and stale.started_at > newer.ended_at
        }
        assert {each.stale for each in find_overlaps(history)} == expected


def test_pause_is_longest_gap_of_any_selected_writer() -> None:
    history = [insert(OLD, 0, 1), insert(None, 3, 4), insert(NEW, 7, 8), *(insert(OLD, x, x, "n2") for x in range(11))]
    assert measure_pause(history, ["n2"], 0, 10) == 1
    assert measure_pause(history, ["n1", "n2"], 0, 10) == 7
    assert measure_pause(history, ["n1"], 0, 30) == 22
    assert measure_pause(history, ["silent"], 0, 10) == 10


def test_seed_reproduces_faults_of_every_kind_and_pairs_hit_two_members() -> None:
    faults = list(islice(choose_faults(SEED), 2000))
    assert faults == list(islice(choose_faults(SEED), 2000))
    assert {each.first.kind for each in faults} == set(Kind)
    pairs = [(each.first, each.second) for each in faults if each.second]
    assert pairs
    assert all(a.member != b.member and not {a.kind, b.kind} <= QUORUM_KINDS for a, b in pairs)
