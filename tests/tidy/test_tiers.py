"""Every test is in a tier, CI runs those that guard data and permissions, and no selection is silently empty."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import scheduling
from tests.mutations.data_safety import DATA_SAFETY
from tests.mutations.guards import GUARDS
from tests.tiers import TESTS, TIERS

ROOT = TESTS.parent
MEMBERS = {
    "tests/unit/kit/test_portable.py": "quick",
    "tests/tidy/test_safe_remedies.py": "check",
    "tests/shell/gateway/test_lost_replies.py": "ci",
    "tests/property/test_fleet_optimum.py::test_spread_placement_matches_minimum_cost_flow_solver_in_100k_cases": "rest",
    "tests/process/permissions/test_operator_images.py": "ci",
    "tests/process/provisioning/test_rented_servers.py": "servers",
    "tests/process/scaling/test_scaling_cluster.py": "rest",
    "tests/process/data_plane/test_http2_cluster.py": "rest",
}
"""A test of each kind, and its tier."""


def run_pytest(*arguments: str) -> str:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    environment = {**os.environ, "TEST_COSTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def collect(*arguments: str) -> list[str]:
    return [line for line in run_pytest("--collect-only", *arguments).splitlines() if "::" in line]


@pytest.mark.parametrize("tier", TIERS)
def test_tier_has_exactly_its_known_members(tier: str) -> None:
    tests = collect("--tier", tier, *MEMBERS)
    found = {member for member in MEMBERS if any(test.startswith(member) for test in tests)}
    assert found == {member for member in MEMBERS if MEMBERS[member] == tier}


def test_shards_partition_run_and_keep_process_files_whole() -> None:
    whole = collect("--tier", "rest", *MEMBERS)
    shards = [collect("--tier", "rest", "--shard", f"{number}/2", *MEMBERS) for number in (1, 2)]
    assert sorted(shards[0] + shards[1]) == sorted(whole)
    shared = set.intersection(*({scheduling.file_of(test) for test in shard} for shard in shards))
    assert not any(file.startswith("tests/process") for file in shared)


def test_shards_get_equal_work() -> None:
    unit_s = {"a": 6.0, "b": 3.0, "c": 2.0, "d": 1.0}
    assert [scheduling.select_shard(unit_s, number, 2) for number in (1, 2)] == [{"a"}, {"b", "c", "d"}]


@pytest.mark.parametrize("text", ["0/6", "7/6", "2", "a/b", "1/0"])
def test_invalid_shard_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="NUMBER/COUNT"):
        scheduling.parse_shard(text)


def test_workflow_runs_every_shard() -> None:
    workflow = (ROOT / ".github/workflows/ci.yaml").read_text()
    (count,) = set(re.findall(r"test-full SHARD=\$\{\{ matrix.shard \}\}/(\d+)", workflow))
    assert f"shard: {list(range(1, int(count) + 1))}" in workflow


def test_changed_run_has_slow_tests_only_of_edited_files() -> None:
    file = "tests/property/test_fleet_optimum.py"
    default, edited = (set(collect("--tier", "changed", file, *more)) for more in ((), (f"--with-slow={file}",)))
    assert default
    assert {"100k_cases" in test for test in edited - default} == {True}


def test_changed_run_without_root_lists_tests_that_need_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ordinary_user.py").write_text("import os\n\nos.geteuid = lambda: 1000\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    file = "tests/process/data_plane/test_http2_cluster.py"
    output = run_pytest("-p", "ordinary_user", "--tier", "changed", file, "tests/unit/kit/test_portable.py")
    assert "which need root and `make test-deps`" in output
    assert f"\n{file}: " in output
    assert " passed" in output


def test_ci_runs_tests_that_detect_planted_bugs() -> None:
    named = {test for bug in (*DATA_SAFETY, *GUARDS) for test in bug.units}
    needed = sorted(test for test in named if not test.startswith("tests/unit/"))
    tests = collect("--tier", "ci", *needed)
    assert [each for each in needed if not any(test.startswith(each) for test in tests)] == []
