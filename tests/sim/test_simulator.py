"""Runs whole clusters under faults: each workload once, new seeds in `make explore`, and a check of determinism.

``SIM_SECONDS`` sets the CPU time for new seeds. ``python -m tests.sim --seed N`` replays a failing seed.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import time

import pytest

from swarmbus.kit.model.ids import TaskId
from tests.sim.faults import Fault, draw
from tests.sim.run import assert_passed, play
from tests.sim.seed_kinds import RELEASE_SEEDS_START, SCALING_SEEDS_START, VOLUME_SEEDS_START, mix_scenarios
from tests.sim.world import World
from tests.support.seeds import FRESH_SEEDS, SEED

SECONDS = float(os.environ.get("SIM_SECONDS", "20"))
SLOW_S = 900
"""The timeout of one run on a slow, busy host. The longest run takes ten seconds on an idle host."""
SCRIPT = (
    "from tests.sim.run import play; result = play({seed}, seconds=5.0); print(result.digest, result.lines, result.why)"
)


@pytest.mark.slow
@pytest.mark.explore
@pytest.mark.timeout(SECONDS + SLOW_S)
def test_new_seeds_satisfy_all_invariants() -> None:
    started = time.process_time()
    for seed in map(mix_scenarios, itertools.count(SEED)):
        assert_passed(play(seed))
        if time.process_time() - started > SECONDS:
            break


def test_highest_fresh_seed_still_runs_every_workload() -> None:
    seeds = map(mix_scenarios, range(FRESH_SEEDS.stop, FRESH_SEEDS.stop + 4))
    assert {seed // SCALING_SEEDS_START for seed in seeds} == {0, 1, 2, 3}


@pytest.mark.timeout(SLOW_S)
@pytest.mark.parametrize(
    ("seed", "actions"),
    [
        pytest.param(15, (), id="general with upgrade"),
        pytest.param(SCALING_SEEDS_START + 10, (), id="scaling"),
        pytest.param(VOLUME_SEEDS_START + 12, ("cluster restore",), id="volumes"),
        pytest.param(RELEASE_SEEDS_START + 107, ("release",), id="releases"),
        pytest.param(
            RELEASE_SEEDS_START + 262_007_376,
            ("cluster restore", "harmful release"),
            id="quiet releases",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_workload_satisfies_all_invariants(seed: int, actions: tuple[str, ...]) -> None:
    """Keeps each kind of run working. These seeds guard no particular bug, so any seed of the same kind will do."""
    result = play(seed)
    assert_passed(result)
    assert result.seen, "the run must inject faults"
    assert result.done, "the run must complete user actions"
    assert [action for action in actions if not result.done.get(action)] == [], "choose a seed that has these actions"


@pytest.mark.timeout(SLOW_S)
@pytest.mark.parametrize("seed", [500063, pytest.param(500065, marks=pytest.mark.slow)])
def test_trace_is_independent_of_hash_seed(seed: int) -> None:
    traces = []
    for order in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", SCRIPT.format(seed=seed)],
            env={**os.environ, "PYTHONHASHSEED": order},
            capture_output=True,
            text=True,
            check=True,
        )
        traces.append(done.stdout.strip())
    assert traces[0] == traces[1]
    assert int(traces[0].split()[1]) > 100, "the run must produce trace events"


def test_faults_are_determined_by_seed() -> None:
    assert draw(7, 40.0) == draw(7, 40.0)
    assert draw(7, 40.0) != draw(8, 40.0)


def test_simulation_injects_only_explicitly_listed_faults() -> None:
    cut = Fault(at=1.0, kind="cut", node=0, other=1, seconds=1.0, size=0.0)
    result = play(12, seconds=3.0, faults=(cut,))
    assert_passed(result)
    assert result.seen == {"cut": 1}


def test_stopped_node_routes_to_no_task_after_it_loses_power() -> None:
    async def story(world: World) -> None:
        await world.boot()
        (worker,) = world.workers
        await worker.shut_down()
        worker.sends_to = frozenset({TaskId("routed")})
        worker.power_off()
        assert not worker.sends_to

    assert_passed(play(1, story=story, make_world=lambda *arguments: World(*arguments, (), managers=1, workers=1)))


def test_fault_generator_eventually_produces_every_fault_kind() -> None:
    drawn = {fault.kind for seed in range(60) for fault in draw(seed, 40.0)}
    assert len(drawn) >= 17
