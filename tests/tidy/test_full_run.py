"""`make test-full` resumes on the same commit, and a skipped or failed test never counts as passed."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.full import run_steps
from tests.tidy.test_time_limits import run_file

SKIPS = """
import pytest

@pytest.mark.skipif(True, reason="needs a program")
def test_marked(): ...

def test_called():
    pytest.skip("needs root")

def test_expected():
    pytest.skip("this driver doesn't support exec")

@pytest.mark.xfail
def test_known_failure():
    assert False
"""
INTERRUPTED = """
import os

def test_first(): ...

def test_second():
    if not os.path.exists("resumed"):
        raise KeyboardInterrupt
"""


def test_unexpected_skip_fails(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('missing_module')")
    output = run_file(tmp_path, SKIPS, "-p", "tests.outcomes", "--no-skips", "--continue-on-collection-errors").stdout
    assert "1 failed, 1 skipped, 1 xfailed, 2 errors" in output


def test_resumed_run_repeats_only_unfinished_and_failed_files(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text("def test_passes(): ...")
    (tmp_path / "test_b.py").write_text("def test_fails(): open('resumed').close()\ndef test_passes(): ...")
    arguments = (tmp_path, INTERRUPTED, "-p", "tests.outcomes", "--journal=journal")
    assert "1 failed, 3 passed" in run_file(*arguments).stdout
    (tmp_path / "resumed").touch()
    assert "\n4 passed" in run_file(*arguments).stdout
    done = run_file(*arguments)
    assert (done.returncode, "no tests ran" in done.stdout) == (0, True)


def commit(checkout: Path) -> None:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgSign=false")
    subprocess.run(["git", *identity, "commit", "-qm", "change", "--allow-empty"], cwd=checkout, check=True)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "-q", tmp_path / "checkout"], check=True)
    commit(tmp_path / "checkout")
    return tmp_path / "checkout"


def run(checkout: Path, second: str) -> tuple[bool, str, int]:
    """Run two steps. Also return the first step's number of runs."""
    steps = {"first": ("sh", "-c", "echo >>../runs"), "second": ("sh", "-c", second)}
    return *run_steps(steps, checkout, checkout.parent / "journals"), (checkout.parent / "runs").stat().st_size


def test_full_run_resumes_only_on_same_commit(checkout: Path) -> None:
    has_passed, line, _ = run(checkout, "exit 1")
    assert (has_passed, line.endswith("(failed: second)")) == (False, True)
    has_passed, line, runs = run(checkout, "true")
    assert (has_passed, runs, line.endswith("after an earlier failure in second")) == (True, 1, True)
    commit(checkout)
    has_passed, line, runs = run(checkout, "true")
    assert (has_passed, runs, line[:-10]) == (True, 2, "every test passed on commit ")


def test_full_run_credits_no_commit_with_results_of_changed_files(checkout: Path) -> None:
    has_passed, line, _ = run(checkout, "touch edit")
    assert (has_passed, line.endswith("the files changed during the run")) == (False, True)
    assert "on uncommitted files" in run(checkout, "true")[1]
    (checkout / "edit").unlink()
    assert run(checkout, "true")[2] == 3


def test_interrupted_step_finishes_its_cleanup(checkout: Path, tmp_path: Path) -> None:
    script = f"trap 'touch {tmp_path}/clean; exit' TERM; kill -INT $PPID; while :; do :; done"
    is_passed, _ = run_steps({"test": ("sh", "-c", f"sleep 0.1; {script}")}, checkout, tmp_path / "journals")
    assert not is_passed
    assert (tmp_path / "clean").exists()
