"""Runs whole clusters under faults: new seeds in `make explore`, and a check that a seed determines its trace.

``SIM_SECONDS`` sets the CPU time for new seeds. A failing seed is added to the saved seeds; `make sim SEED=…` replays it.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import time

import pytest

from tests.sim.corpus import Seed, add_to_corpus, assert_passed
from tests.sim.faults import Fault, draw
from tests.sim.run import play
from tests.sim.seed_kinds import mix_scenarios
from tests.support.seeds import SEED

SECONDS = float(os.environ.get("SIM_SECONDS", "20"))
SLOW_S = 900
"""The timeout of one run on a slow, busy host. The longest run takes ten seconds on an idle host."""
SCRIPT = (
    "from tests.sim.run import play; result = play({seed}, seconds=5.0); print(result.digest, result.lines, result.why)"
)


@pytest.mark.explore
@pytest.mark.timeout(SECONDS + SLOW_S)
def test_new_seeds_satisfy_all_invariants() -> None:
    started = time.process_time()
    for seed in map(mix_scenarios, itertools.count(SEED)):
        result = play(seed)
        if result.failure is not None:
            add_to_corpus(Seed(seed, result.why.partition("\n")[0]))
        assert_passed(result)
        if time.process_time() - started > SECONDS:
            break


@pytest.mark.timeout(SLOW_S)
@pytest.mark.parametrize("seed", [500063, 500065])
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


def test_fault_generator_eventually_produces_every_fault_kind() -> None:
    drawn = {fault.kind for seed in range(60) for fault in draw(seed, 40.0)}
    assert len(drawn) >= 17
