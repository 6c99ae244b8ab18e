"""Checks that the list of planted bugs matches the current code."""

from __future__ import annotations

from tests.mutations.__main__ import ROOT, applies
from tests.mutations.guards import GUARDS
from tests.mutations.planted import PLANTED

BUGS = (*PLANTED, *GUARDS)
BUGS_MIN = 40


def test_mutation_suite_has_at_least_forty_planted_bugs() -> None:
    assert len(PLANTED) >= BUGS_MIN


def test_every_mutation_patch_applies_to_current_source() -> None:
    stale = [f"{bug.file}: {bug.description}" for bug in BUGS if not applies(bug)]
    assert stale == [], "these mutations no longer match the source: update them"


def test_every_test_file_listed_for_mutation_exists() -> None:
    named = {test for bug in BUGS for test in (*bug.units, *bug.properties)}
    assert [test for test in sorted(named) if not (ROOT / test).exists()] == []


def test_mutation_patches_change_code_and_are_unique() -> None:
    assert all(bug.before != bug.after for bug in BUGS)
    assert len({(bug.file, bug.before, bug.after) for bug in BUGS}) == len(BUGS)
