"""Tests log formats, concurrent writers, and log rotation."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.kit.runtime import log

LOG_SCRIPT = """
from swarmbus.kit.runtime.log import Log, set_node, set_up
set_up("agent", "info", {form!r})
Log("early").info("begun")
set_node("n1")
secret = "hunter2"
Log("tasks", task="t1").warning("task lost", cause="no room", count=2)
Log("tasks").debug("too much")
try:
    raise RuntimeError("broken")
except RuntimeError as error:
    Log("tasks").crash("unexpected error", error)
"""


def stderr_of(script: str) -> str:
    """Run a script and return its standard error."""
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert not done.stdout
    return done.stderr


def test_text_log_line_has_time_process_and_event() -> None:
    first, second, third, *trace = stderr_of(LOG_SCRIPT.format(form="text")).splitlines()
    time = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d"
    assert re.fullmatch(f"{time} INFO     agent - early: begun", first)
    assert re.fullmatch(f"{time} WARNING  agent n1 tasks: task lost task=t1 cause='no room' count=2", second)
    assert third.endswith("CRITICAL agent n1 tasks: unexpected error")
    assert trace[0] == "Traceback (most recent call last):"
    assert trace[-1] == "RuntimeError: broken"
    assert "hunter2" not in "".join(trace), "the traceback must not contain variable values"


def test_json_log_has_one_object_per_line() -> None:
    lines = [json.loads(line) for line in stderr_of(LOG_SCRIPT.format(form="json")).splitlines()]
    assert [line["level"] for line in lines] == ["info", "warning", "critical"]
    assert lines[1] | {"time": ""} == {
        "time": "",
        "level": "warning",
        "process": "agent",
        "node": "n1",
        "part": "tasks",
        "event": "task lost",
        "fields": {"task": "t1", "cause": "no room", "count": 2},
    }
    assert lines[2]["traceback"].endswith("RuntimeError: broken\n")


def test_journal_log_prefixes_every_line_with_priority() -> None:
    lines = stderr_of(LOG_SCRIPT.format(form="journal")).splitlines()
    assert [line[:3] for line in lines[:3]] == ["<6>", "<4>", "<2>"]
    assert all(line.startswith("<2>") for line in lines[2:])


def test_journal_is_detected_from_journal_stream_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("JOURNAL_STREAM", raising=False)
    assert not log.is_stderr_journald()
    ours = os.fstat(2)
    monkeypatch.setenv("JOURNAL_STREAM", f"{ours.st_dev}:{ours.st_ino}")
    assert log.is_stderr_journald()
    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    assert not log.is_stderr_journald(), "a process that writes elsewhere must not be treated as using the journal"


def test_concurrent_forks_do_not_lose_duplicate_or_interleave_lines() -> None:
    script = """
import os
from swarmbus.kit.runtime.log import Log, set_up
set_up("agent", "info")
Log("all").info("begun")
children = []
for number in range(4):
    pid = os.fork()
    if pid == 0:
        for turn in range(200):
            Log("fork").info("line", of=number, turn=turn, long="x" * 500)
        os._exit(0)
    children.append(pid)
for pid in children:
    os.waitpid(pid, 0)
"""
    first, *lines = stderr_of(script).splitlines()
    assert first.endswith("begun")
    whole = [re.fullmatch(r"\S+ INFO     agent - fork: line of=(\d) turn=(\d+) long=x{500}", line) for line in lines]
    assert all(whole)
    assert {(int(each[1]), int(each[2])) for each in whole if each} == {
        (n, turn) for n in range(4) for turn in range(200)
    }


def test_log_file_rotates_by_size_with_limited_history(tmp_path: Path) -> None:
    file = tmp_path / "node.log"
    command = (sys.executable, "-P", "-m", "swarmbus.supervisor.log_file", str(file), "1000", "3600", "3")
    lines = "".join(f"2026-01-02T03:04:05.000+00:00 INFO     agent - x: event number={n:03}\n" for n in range(100))
    subprocess.run(command, input=lines, text=True, check=True)
    log_files = sorted(tmp_path.iterdir(), key=lambda each: each.read_text())
    assert len(log_files) == 3
    assert all(each.stat().st_size <= 1000 for each in log_files)
    assert lines.endswith("".join(each.read_text() for each in log_files)), (
        "the files must contain the last lines exactly once"
    )


def test_log_file_rotates_by_age(tmp_path: Path) -> None:
    file = tmp_path / "node.log"
    file.write_text("2020-01-02T03:04:05.000+00:00 INFO     agent - x: long ago\n")
    command = (sys.executable, "-P", "-m", "swarmbus.supervisor.log_file", str(file), "1000000", "3600", "5")
    subprocess.run(command, input="now\n  more of it\n", text=True, check=True)
    assert file.read_text() == "now\n  more of it\n"
    assert len(list(tmp_path.iterdir())) == 2
