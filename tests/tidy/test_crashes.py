"""A crash fails the test that it happens in, unless the test declares it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from tests.crashes import find_crashes
from tests.support.paths import ROOT

SAMPLE = """
import asyncio, gc, logging, subprocess, sys, pytest
from swarmbus.kit.runtime import log
from tests.support.nodes.swarm import Swarm

BUG = "from swarmbus.kit.runtime.log import set_up; set_up('agent', 'loud')"

def crash():
    log.Log("agent").crash("driver crashed", KeyError("planted"))

@pytest.fixture
def crashes_at_end():
    yield
    crash()

def test_hidden_record(monkeypatch):
    monkeypatch.setattr(log._output, "levels", frozenset())
    crash()

def test_teardown(crashes_at_end):
    pass

def test_unhandled_task(monkeypatch):
    async def fail():
        raise KeyError

    async def main():
        await asyncio.wait([asyncio.create_task(fail())])

    monkeypatch.setattr(logging.getLogger("asyncio"), "disabled", True)
    asyncio.run(main())
    gc.collect()

def test_child():
    subprocess.run([sys.executable, "-c", BUG])

def test_node(tmp_path):
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.wrapper = (sys.executable, "-c", BUG)
        node.start(wait=False).wait_exit()

@pytest.mark.crashes("something else")
def test_other_text():
    crash()

@pytest.mark.crashes("planted")
def test_declared():
    crash()

def test_expected_failure():
    crash()
    pytest.xfail("another defect")

def test_innocent():
    pass
"""
RECORD = "2027-01-05T18:46:27.213+00:00 CRITICAL agent n1 lifecycle: unexpected error\n"
CHAIN = "\nDuring handling of the above exception, another exception occurred:\n\n"


def format_trace(error: str, file: str = "/opt/swarmbus/agent/shell/app.py") -> str:
    return f'Traceback (most recent call last):\n  File "{file}", line 1, in serve\n    work()\n{error}\n'


def format_group(error: Exception) -> str:
    program = compile("raise error", "/opt/swarmbus/agent/shell/app.py", "exec")
    with pytest.raises(type(error)):
        exec(program, {"error": error})
    with pytest.raises(ExceptionGroup) as raised:
        exec(program, {"error": ExceptionGroup("unhandled errors in a TaskGroup", [error])})
    return "".join(traceback.format_exception(raised.value))


def test_only_tests_with_undeclared_crash_fail(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.crashes"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "200"}
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    failed = set(re.findall(r"::test_(\w+) - unexpected crash", output))
    expected = {"hidden_record", "teardown", "unhandled_task", "child", "node", "other_text", "expected_failure"}
    assert failed == expected, output
    assert "6 failed, 3 passed" in output


@pytest.mark.parametrize(
    "log",
    [
        RECORD + format_trace("AssertionError"),
        RECORD + format_trace("FileNotFoundError: [Errno 2] No such file or directory"),
        RECORD + format_group(KeyError("a")),
        RECORD + format_trace("sqlite3.ProgrammingError: closed"),
        RECORD + format_trace("OSError: gone") + CHAIN + format_trace("KeyError: 'a'"),
        "ERROR gateway n1 plane: proxied connections dropped because of an internal error count=1\n",
    ],
    ids=["assertion", "missing-file", "group", "library", "chain", "proxy"],
)
def test_bug_in_log_is_found(log: str) -> None:
    assert len(find_crashes(f"INFO before\n{log}INFO after\n")) == 1


@pytest.mark.parametrize(
    "log",
    [
        RECORD + format_trace("OSError: [Errno 28] No space left on device"),
        RECORD + format_trace("KeyError: 'a'") + CHAIN + format_trace("swarmbus.kit.errors.Unavailable: gone"),
        RECORD + format_group(ConnectionResetError()),
        format_trace("KeyboardInterrupt"),
        format_trace("KeyError: 'a'", file="/srv/shop/app.py"),
    ],
    ids=["full-disk", "chain", "group", "interrupt", "application"],
)
def test_external_error_in_log_is_no_bug(log: str) -> None:
    assert not find_crashes(f"INFO before\n{log}INFO after\n")
