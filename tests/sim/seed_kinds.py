"""Maps a seed to its scenario, so that the seed alone reproduces a run.

Each of the four workloads gets every fourth run, and every third run includes an upgrade. Scaling runs don't cover CPU,
memory, or queue targets. In volume runs, stand-ins replace the database, restic, and the transfer between nodes. They
don't cover Docker volumes, backup hooks, backups that are stored on a node, or mixed versions.
"""

from __future__ import annotations

SCALING_SEEDS_START = 1_000_000_000
"""Seeds from this number on run ``scaling_workload.py``, and lower ones run ``workload.py``."""
VOLUME_SEEDS_START = 2_000_000_000
"""Seeds from this number on run ``volume_workload.py`` instead."""
RELEASE_SEEDS_START = 3_000_000_000
"""Seeds from this number on run ``release_workload.py``."""


def is_scaling_seed(seed: int) -> bool:
    return SCALING_SEEDS_START <= seed < VOLUME_SEEDS_START


def is_volume_seed(seed: int) -> bool:
    return VOLUME_SEEDS_START <= seed < RELEASE_SEEDS_START


def is_release_seed(seed: int) -> bool:
    return seed >= RELEASE_SEEDS_START


def has_traffic(seed: int) -> bool:
    return is_scaling_seed(seed) or is_release_seed(seed)


def mix_scenarios(number: int) -> int:
    """Return the seed for one of a series of consecutive numbers. Each workload gets one of every four."""
    if number >= SCALING_SEEDS_START:
        return number
    return number + (0, RELEASE_SEEDS_START, SCALING_SEEDS_START, VOLUME_SEEDS_START)[number % 4]
