"""`make test-changed` finds the changed files, and selects the tests that relate to them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests import changes
from tests.changes import Suite, list_changed_files, read_suite
from tests.scheduling import ROOT

TEXTS = {
    "tests/tidy/test_rules.py": "",
    "tests/tidy/test_long_rules.py": "",
    "tests/smoke/test_start.py": "",
    "tests/golden/test_output.py": "",
    "tests/container/test_image.py": "",
    "tests/unit/agent/test_other.py": "",
    "tests/unit/web/test_samples.py": 'Path(__file__).parents[2] / "samples"',
    "tests/shell/test_neighbor.py": "from swarmbus.agent.drivers.oci import Driver",
    "tests/shell/test_examples.py": '(ROOT / "examples").glob("*")',
    "tests/process/test_long_neighbor.py": "from swarmbus.agent.drivers.oci import Driver",
    "tests/process/test_importer.py": "from swarmbus.agent.drivers import (\n    oci,\n    mount_table,\n)",
    "tests/process/test_full_mount_tables.py": "",
    "tests/process/test_dashboard.py": "from tests.process.test_guide import open_page",
    "tests/process/test_guide.py": "from tests.support.guide import GUIDE",
    "tests/process/test_shop.py": 'ROOT / "examples/shop", ROOT / "tests/support/task.py", ROOT / "README.md"',
    "tests/support/guide.py": 'from tests.support import pages\nGUIDE = ROOT / "docs" / "guides" / "backups.md"',
    "tests/support/pages.py": "import tests.support.guide",
}
COSTS = {file: (100.0, 10.0) for file in TEXTS if "/process/" in file or "long" in file}
SUITE = Suite(TEXTS, COSTS)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("services/agent/drivers/mount_table.py", "importer full_mount_tables other neighbor"),
        ("services/web/dashboard/app.js", "dashboard"),
        ("services/agent/README.md", ""),
        ("tests/process/test_guide.py", "guide dashboard"),
        ("tests/process/test_deleted.py", ""),
        ("tests/support/pages.py", "guide dashboard"),
        ("tests/support/task.py", "shop"),
        ("tests/shell/conftest.py", "neighbor examples"),
        ("tests/golden/cli/help.txt", "output"),
        ("tests/samples/1.0/state.tar.gz", "samples"),
        ("docs/guides/backups.md", "guide dashboard"),
        ("docs/guides/other.md", ""),
        ("README.md", "shop"),
        ("examples/shop/app/main.py", "shop examples"),
        ("examples/new.yaml", "examples"),
        ("requirements-test.lock", "start long_rules"),
        ("Dockerfile", "image"),
    ],
)
def test_changed_file_selects_related_tests_and_repository_rules(changed: str, expected: str) -> None:
    selected = {Path(file).stem.removeprefix("test_") for file in SUITE.select({changed}).selected}
    assert selected == {"rules", *expected.split()}


def test_selection_lists_causes_and_long_files_that_it_leaves_out() -> None:
    selection = SUITE.select({"services/agent/drivers/mount_table.py", "tests/shell/test_neighbor.py"})
    text = "\n".join(changes.describe_selection(SUITE, selection))
    assert "for tests/shell/test_neighbor.py:\n  tests/shell/test_neighbor.py\n" in text
    assert "less closely related:\n  tests/process/test_long_neighbor.py\nselected 5 test files" in text


def test_changed_feature_selects_its_directories_and_leaves_out_its_long_process_tests() -> None:
    short = ["tests/process/alerts/test_a.py", "tests/shell/alerts/test_b.py", "tests/unit/alerts/test_c.py"]
    long = "tests/process/alerts/test_d.py"
    texts = dict.fromkeys([*short, long, "tests/shell/cli/test_cli.py"], "")
    suite = Suite(texts, dict.fromkeys([*short[1:], long], (100.0, 10.0)) | {short[0]: (5.0, 1.0)})
    selection = suite.select({"services/features/alerts/cli/formats.py"})
    assert (list(selection.selected), selection.left_out) == (short, [long])


def test_estimate_is_limited_by_longest_file_or_workers() -> None:
    assert SUITE.estimate_s(["tests/process/test_shop.py"], cores=2) == 100
    assert SUITE.estimate_s(list(COSTS), cores=1) == 50 * len(COSTS)


def test_selection_rules_match_layout_of_repository() -> None:
    prefixes = [prefix for key, tests in changes.TESTS_BY_PREFIX.items() for prefix in (*key, *tests)]
    assert [prefix for prefix in prefixes if not any(ROOT.glob(f"{prefix}*"))] == []
    suite = read_suite()
    for changed, test in {
        "services/raft/core/schema_compatibility.py": "tests/sim/test_short_run.py",
        "services/kit/model/specs.py": "tests/smoke/test_two_nodes.py",
        "docs/reference/versions.md": "tests/process/upgrades/test_previous_release.py",
        "examples/django/stack.yaml": "tests/process/applications/test_django_example.py",
    }.items():
        assert test in suite.select({changed}).selected


def test_change_is_uncommitted_work_or_else_last_commit(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgSign=false")
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, capture_output=True, check=True)

    git("init")
    for name in ("first", "second", "thïrd"):
        (tmp_path / name).write_text(name)
        git("add", name)
        git("commit", "-m", name)
    assert list_changed_files("", tmp_path) == ({"thïrd"}, "HEAD~1")
    (tmp_path / "untracked").touch()
    assert list_changed_files("", tmp_path) == ({"untracked"}, "HEAD")
    git("mv", "first", "renamed")
    assert list_changed_files("HEAD~2", tmp_path)[0] == {"first", "renamed", "second", "thïrd", "untracked"}
    with pytest.raises(ValueError, match="cannot find the commit 'missing'"):
        list_changed_files("missing", tmp_path)
