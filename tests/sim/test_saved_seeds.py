"""Replays the simulator seeds that once found a bug."""

from __future__ import annotations

import pytest

from tests.sim.corpus import Seed, assert_passed, load_corpus
from tests.sim.run import play


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", load_corpus(), ids=lambda seed: str(seed.number))
def test_simulation_passes_with_seed_that_once_found_bug(seed: Seed) -> None:
    assert_passed(play(seed.number))
