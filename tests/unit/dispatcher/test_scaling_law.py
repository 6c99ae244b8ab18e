"""Short runs of the simulation in tests/bench/scaling_law.py, with several gateways and delayed reports."""

from __future__ import annotations

from math import inf
from statistics import median

import pytest
from msgspec.structs import replace

from tests.support.seeds import SEED
from tests.support.simulated.load_simulation import Scenario, build_step, simulate_queue, simulate_requests

STEP = Scenario(seconds=40, rate=build_step(70, 700, 15), step_at=15)
NEED = 20


def get_time_to_reach(changes: list[tuple[float, int]], replicas: int) -> float:
    return min((at for at, count in changes if count >= replicas), default=inf) - STEP.step_at


def test_tenfold_step_recovers_within_ten_seconds_without_overshoot() -> None:
    outcome = simulate_requests(STEP, SEED)
    assert outcome.recovery_s <= 10
    assert outcome.peak <= 1.5 * NEED
    assert outcome.failed == 0


@pytest.mark.parametrize(
    "scenario",
    [
        replace(STEP, interval_min_s=5),
        replace(STEP, lost_ratio=0.2),
        replace(STEP, target="cpu=70%"),
    ],
    ids=["slow-reports", "lost-reports", "cpu"],
)
def test_tenfold_step_gets_enough_replicas_to_keep_up(scenario: Scenario) -> None:
    outcome = simulate_requests(replace(scenario, seconds=30), SEED)
    assert get_time_to_reach(outcome.changes, 14) <= 12
    assert outcome.peak <= 1.5 * NEED


def test_tenfold_step_of_closed_loop_clients_recovers_and_gets_enough_replicas() -> None:
    """Waiting clients send fewer requests, so about half of the runs pause at 10 to 13 replicas for 15 to 30 seconds."""
    scenario = replace(STEP, seconds=60, rate=build_step(80, 800, 15), think_s=1)
    outcomes = [simulate_requests(scenario, SEED + n) for n in range(5)]
    assert median(each.recovery_s for each in outcomes) <= 10  # Fewer than 1% of the runs take longer.
    for outcome in outcomes:
        assert get_time_to_reach(outcome.changes, 14) <= 40
        assert outcome.peak <= 1.5 * NEED
        assert outcome.failed == 0


def test_backlog_in_old_tasks_does_not_cause_further_scale_out() -> None:
    outcome = simulate_requests(replace(STEP, seconds=70, start_s=20), SEED)
    assert 14 <= outcome.peak <= 1.25 * NEED


def test_recurring_spikes_keep_their_replicas() -> None:
    scenario = Scenario(seconds=500, rate=lambda at: 100 if at % 100 >= 90 else 10, workers=20, mean_s=1, gateways=1)
    runs = ([count for _, count in simulate_requests(scenario, SEED + n).changes] for n in range(3))
    retained = [min(counts[counts.index(max(counts)) :]) for counts in runs]
    assert median(retained) >= 10  # A rare run never scales out that far.
    assert min(retained) > 5, "a spike keeps 100 workers busy, and a task has 20"


def test_small_flat_load_does_not_flap() -> None:
    scenario = Scenario(seconds=900, rate=lambda at: 2.5, mean_s=2, target="requests=2", per_task=2, gateways=1)
    assert len(simulate_requests(scenario, SEED).changes) <= 2


def test_burst_of_jobs_wakes_workers_which_then_sleep() -> None:
    outcome = simulate_queue({311: 3000}, 700, SEED)
    counts = [count for _, count in outcome.changes]
    assert counts[0] == counts[-1] == 0
    assert 16 <= max(counts) <= 30
    assert outcome.drain_s[0] <= 60
