"""Assigns every test to one tier, by its directory and its markers."""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).parent
TIERS = ("quick", "check", "ci", "rest", "servers")
"""CI runs the first three, and `make test-full` runs all."""
EXPLORE, CHANGED, NAMED = "explore", "changed", "named"
RUNS = (*TIERS, EXPLORE, CHANGED, NAMED)
"""The last three take tests from any tier: the randomized ones, those that relate to a change, or the given ones."""
PATHS = {"quick": ("smoke", "sim/test_short_run.py", "unit", "golden"), "check": ("tidy",)}
"""Where to collect these tiers, with the longest tests first. The others collect everything, so they miss no test."""
REAL_PROCESS_DIRECTORIES = ("process", "chaos", "conformance", "container")
SYSTEM_DIRECTORIES = ("chaos", "container")
SYSTEM_MARKERS = ("system", "docker", "netns", "chaos", "skipif")
"""A test with a ``skipif`` condition has a requirement, which only `make test-deps` is sure to meet."""


def directory_of(file: Path) -> str:
    """Return the directory of tests/ that contains a file at any depth. It determines how the file's tests run."""
    return file.relative_to(TESTS).parts[0]


def needs_system(item: pytest.Item) -> bool:
    """Return whether a test needs root or a system package."""
    return directory_of(item.path) in SYSTEM_DIRECTORIES or any(map(item.get_closest_marker, SYSTEM_MARKERS))


def tier_of(item: pytest.Item) -> str:
    if item.get_closest_marker("vm"):
        return "servers"
    if item.get_closest_marker("slow"):
        return "rest"
    if directory_of(item.path) in REAL_PROCESS_DIRECTORIES:
        return "ci" if item.get_closest_marker("ci") else "rest"
    for tier, paths in PATHS.items():
        if item.path.relative_to(TESTS).as_posix().startswith(paths) and not needs_system(item):
            return tier
    return "ci"


def is_selected(item: pytest.Item, run: str) -> bool:
    is_slow = item.get_closest_marker("slow") is not None
    if run == CHANGED:
        return not is_slow or item.nodeid.partition("::")[0] in item.config.getoption("--with-slow")
    if run == EXPLORE:
        return item.get_closest_marker("explore") is not None or (_is_randomized(item) and not is_slow)
    return run in {NAMED, tier_of(item)}


def _is_randomized(item: pytest.Item) -> bool:
    is_generated = item.get_closest_marker("hypothesis") or directory_of(item.path) == "fuzz"
    return bool(is_generated) or hasattr(getattr(item, "module", None), "SEED")
