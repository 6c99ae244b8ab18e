"""Assigns every test to exactly one tier. `tests/conftest.py` applies it for ``--tier``."""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).parent
QUICK_PATHS = ("smoke", "sim/test_saved_seeds.py", "unit", "golden")
PATHS = {
    "quick": QUICK_PATHS,
    "check": ("tidy",),
    "integration": ("process", "conformance", "shell", "property", "fuzz", "sim", "mutations"),
    "system": ("container", "chaos", "process", "conformance", "shell", "smoke", "unit", "golden", "property", "tidy"),
    "explore": ("sim", "property", "fuzz", "unit", "shell", "process", "chaos"),
}
"""Where to collect each tier. Unless the tier is in ``INTERLEAVED``, the longest tests come first."""
INTERLEAVED = ("integration", "system")
SPANS = {"container": 0.0, "chaos": 0.5, "conformance": 0.5, "sim": 0.7, "process": 0.85, "property": 0.9}
"""The fraction of an interleaved run in which a directory's files start. Directories with short files last to the end."""
LONG_FILES = (
    "process/test_disaster_recovery_guide.py",
    "process/test_shared_cluster_guide.py",
    "process/test_application_deploy_guide.py",
    "process/test_autoscaling_guide.py",
    "process/test_single_databases.py",
    "process/test_preview_environments_end_to_end.py",
    "process/test_tutorial.py",
    "process/test_upgrades_under_systemd.py",
    "process/test_volume_backup_destinations.py",
    "process/test_volume_backups.py",
)
"""Long files that would otherwise start late and keep one worker busy after the others have finished."""
SYSTEM_DIRECTORIES = ("chaos", "container")
SYSTEM_MARKERS = ("system", "docker", "netns", "chaos", "skipif")
"""A test with a ``skipif`` condition has a requirement, so it belongs to the tier in which CI meets all requirements."""


def tier_of(item: pytest.Item) -> str:
    path = item.path.relative_to(TESTS)
    if item.get_closest_marker("explore"):
        return "explore"
    if path.parts[0] in SYSTEM_DIRECTORIES or any(map(item.get_closest_marker, SYSTEM_MARKERS)):
        return "system"
    if any(map(path.is_relative_to, QUICK_PATHS)):
        return "quick"
    return "check" if path.parts[0] == "tidy" else "integration"


def is_selected(item: pytest.Item, tier: str) -> bool:
    """Return whether a tier runs a test. Besides its own tests, `explore` runs every test that depends on the seed."""
    return tier_of(item) == tier or (tier == "explore" and _is_randomized(item))


def interleave(items: list[pytest.Item]) -> list[pytest.Item]:
    """Spread each directory's files evenly over the run, so that tests that compute overlap with tests that wait."""
    directories: dict[str, list[Path]] = {}
    for path in dict.fromkeys(item.path for item in items):
        directories.setdefault(path.relative_to(TESTS).parts[0], []).append(path)
    starts = {}
    for directory, paths in directories.items():
        for index, path in enumerate(paths):
            start = SPANS.get(directory, 1.0) * index / len(paths)
            starts[path] = start / 2 if path.relative_to(TESTS).as_posix() in LONG_FILES else start
    return sorted(items, key=lambda item: (starts[item.path], item.path))


def _is_randomized(item: pytest.Item) -> bool:
    is_generated = item.get_closest_marker("hypothesis") or item.path.parent.name == "fuzz"
    return bool(is_generated) or hasattr(getattr(item, "module", None), "SEED")
