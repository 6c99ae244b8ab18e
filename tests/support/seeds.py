"""The seed of all randomized tests: fixed by default, fresh in `make explore`, and set with ``TEST_SEED`` to replay."""

from __future__ import annotations

import os
from pathlib import Path

SEED = int(os.environ.get("TEST_SEED") or 1)
FRESH_SEEDS = range(2, 1 << 29)
"""The seeds of `make explore`. Much higher ones would select a single workload of the simulator."""
SAVED_SEEDS = Path(__file__).parents[1] / "saved_seeds.txt"
SIMULATOR_TESTS = "tests/sim/"
HAS_FEW_EXAMPLES = SEED == 1 and bool(os.environ.get("TEST_FEW_EXAMPLES"))
"""Set in CI. Any other seed gets all examples, so that a saved seed reaches the one that failed."""


def limit_examples(count: int, *, ci: int) -> int:
    """Return the number of examples for an expensive randomized test: ``count``, or only ``ci`` in CI."""
    return ci if HAS_FEW_EXAMPLES else count


def saved_seeds() -> list[tuple[str, int, str]]:
    """Return the tier, seed, and test ID of each failure that `make explore` has found."""
    rows = (line.split(" ", 2) for line in SAVED_SEEDS.read_text().splitlines() if line and not line.startswith("#"))
    return [(tier, int(seed), test) for tier, seed, test in rows]


def save_seed(tier: str, test: str) -> None:
    """Save the seed of a failed test, unless it's a simulation, whose run changes with any change to the code."""
    if not test.startswith(SIMULATOR_TESTS) and (tier, SEED, test) not in saved_seeds():
        with SAVED_SEEDS.open("a") as file:
            file.write(f"{tier} {SEED} {test}\n")
