"""Checks that the list of planted bugs matches the current code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutations.__main__ import NOT_RUN, ROOT, _try, applies
from tests.mutations.data_safety import DATA_SAFETY
from tests.mutations.guards import GUARDS
from tests.mutations.planted import PLANTED, Planted
from tests.mutations.regressions import REGRESSIONS
from tests.mutations.tree_copy import create_environment
from tests.support.seeds import SIMULATOR_TESTS, saved_seeds

BUGS = (*PLANTED, *GUARDS, *REGRESSIONS, *DATA_SAFETY)


def test_every_mutation_patch_applies_to_current_source() -> None:
    stale = [f"{bug.file}: {bug.description}" for bug in BUGS if not applies(bug)]
    assert stale == [], "these mutations no longer match the source: update them"


def test_every_test_listed_for_mutation_exists() -> None:
    named = {test for bug in BUGS for test in (*bug.units, *bug.properties)}
    for test in sorted(named):
        file, _, function = test.partition("::")
        assert (ROOT / file).exists(), test
        assert not function or f"def {function}(" in (ROOT / file).read_text(encoding="utf-8"), test


def test_simulator_bugs_are_guarded_by_scripted_tests_instead_of_seeds() -> None:
    assert [bug.description for bug in REGRESSIONS if not bug.names_test_function] == []
    assert [test for _, _, test in saved_seeds() if test.startswith(SIMULATOR_TESTS)] == []


def test_each_data_loss_bug_names_one_test_function() -> None:
    assert [bug.description for bug in DATA_SAFETY if len(bug.units) != 1 or not bug.names_test_function] == []


@pytest.mark.parametrize(
    ("code", "verdict"),
    [
        ("def test(): subprocess.check_call([sys.executable, '-Pc', 'import swarmbus'], env={})", "test_bug.py::test"),
        ("def test(): pass", "SURVIVED"),
        ("def test(): pytest.skip('no')", NOT_RUN),
        ("pytest.skip(allow_module_level=True)", NOT_RUN),
    ],
    ids=["program-runs-copy", "passed", "skipped", "skipped-module"],
)
def test_verdict_follows_named_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, verdict: str) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    create_environment(tmp_path)
    (tmp_path / "swarmbus.py").write_text("assert 1 < 2")
    (tmp_path / "test_bug.py").write_text(f"import pytest, subprocess, sys\n{code}")
    bug = Planted(description="", file="swarmbus.py", before="<", after=">", units=("test_bug.py::test",))
    assert _try(tmp_path, bug, 0, bug.units, simulator=False) == verdict


def test_mutation_patches_change_code_and_are_unique() -> None:
    assert all(bug.before != bug.after for bug in BUGS)
    assert len({(bug.file, bug.before, bug.after) for bug in BUGS}) == len(BUGS)
