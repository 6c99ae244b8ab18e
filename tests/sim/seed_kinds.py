"""Maps a seed to its scenario, so that the seed alone reproduces a run."""

from __future__ import annotations

SCALING_SEEDS_START = 1_000_000_000
"""Seeds from this number on run ``scaling_workload.py``, and lower ones run ``workload.py``."""


def is_scaling_seed(seed: int) -> bool:
    return seed >= SCALING_SEEDS_START


def mix_scenarios(number: int) -> int:
    """Return the seed for one of a series of consecutive numbers. Every third one is a scaling seed."""
    return number + SCALING_SEEDS_START if number % 3 == 2 and not is_scaling_seed(number) else number
