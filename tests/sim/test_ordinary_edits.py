"""Applies years of ordinary edits to the reference workload in the simulator."""

from __future__ import annotations

import pytest

from tests.reference.edits import STEPS, Year
from tests.reference.known_failures import FIXED, JOB, OPEN, Defect, check_year
from tests.reference.simulated import simulate
from tests.support.seeds import SEED

YEARS = 4
COVERED_STEPS = {step for defect in FIXED for step in defect.year.steps if defect.year.habits == JOB}
"""The steps that the year of a fixed defect already takes with the same habits."""


@pytest.mark.parametrize("seed", range(SEED, SEED + YEARS))
@pytest.mark.slow
@pytest.mark.explore
def test_year_of_ordinary_edits_keeps_rules(seed: int) -> None:
    """``python -m tests.reference --seed SEED`` replays a year."""
    check_year(*simulate(Year.draw(seed)))


@pytest.mark.parametrize("step", [step for step in STEPS if step not in COVERED_STEPS])
def test_each_step_keeps_rules(step: str) -> None:
    check_year(*simulate(Year(steps=[step], habits=JOB)))


@pytest.mark.parametrize("defect", [*OPEN, *FIXED], ids=lambda each: each.name)
def test_shortest_year_of_defect_fails_only_while_it_is_open(defect: Defect) -> None:
    failure, transcript = simulate(defect.year)
    if defect in OPEN:
        assert defect.explains(failure, transcript), f"{transcript}\n{failure!r}"
        pytest.xfail(defect.name)
    assert failure is None, transcript
