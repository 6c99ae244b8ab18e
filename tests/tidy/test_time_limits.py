"""A test that hangs can't keep a run from ending, and the report shows where it was."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

HANGING_TEARDOWN = """
import threading, pytest, tests.time_limits

tests.time_limits.TEARDOWN_S = 1

@pytest.fixture
def stuck():
    yield
    threading.Event().wait()

@pytest.fixture
def also_stuck():
    yield
    threading.Event().wait()

def test_fails(stuck, also_stuck):
    assert False
"""
HANGING_COMMAND = """
import pytest
from tests.support.manual import Shell

@pytest.fixture
def shell(tmp_path):
    shell = Shell(tmp_path, {})
    assert shell.run("cat") == (0, "\\n")
    yield shell
    assert shell.run("exit_code() { return 3; }; exit_code")[0] == 3
    shell.close()

@pytest.mark.timeout(3)
def test_waits(shell):
    shell.run("echo $((6 * 7)) so far; sleep 999")
"""
SLOW_TEST = """
import threading

def test_slow():
    threading.Event().wait()

def test_later():
    pass
"""


def run_file(directory: Path, text: str, *options: str) -> subprocess.CompletedProcess[str]:
    (directory / "test_sample.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-q", "-ra", "--tb=short", "-p", "tests.time_limits", "--timeout=600"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TEST_TIME_SCALE": "1"}
    return subprocess.run(
        [*command, *options], cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=60
    )


def test_teardown_of_failed_test_has_time_limit(tmp_path: Path) -> None:
    output = run_file(tmp_path, HANGING_TEARDOWN).stdout
    assert "1 failed, 1 error" in output
    assert "Timeout" in output


def test_hanging_command_of_manual_is_reported_with_its_output_and_frees_shell(tmp_path: Path) -> None:
    output = run_file(tmp_path, HANGING_COMMAND).stdout
    assert "1 failed in" in output
    assert "42 so far" in output


def test_hanging_test_fails_with_traceback_and_run_continues(tmp_path: Path) -> None:
    done = run_file(tmp_path, SLOW_TEST, "--timeout=2")
    assert done.returncode == 1
    assert all(text in done.stdout for text in ("Timeout", "in test_slow", "1 failed, 1 passed"))
