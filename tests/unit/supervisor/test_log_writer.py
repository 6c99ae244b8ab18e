"""Tests the log file writer: restarts, rotation, and unwritable files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell import log_writer
from swarmbus.supervisor.shell.log_writer import LogWriter
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled


def test_unwritable_log_file_is_rejected_and_stderr_is_unchanged(tmp_path: Path) -> None:
    before = os.fstat(2)
    with pytest.raises(FailedPrecondition, match=r"cannot write --log-file .*: Is a directory"):
        LogWriter(NodeSettings(log_file=str(tmp_path)))
    assert os.path.samestat(os.fstat(2), before)


def test_lines_logged_during_writer_restart_are_not_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    processes: list[subprocess.Popen[bytes]] = []
    popen = subprocess.Popen
    monkeypatch.setattr(
        log_writer.subprocess, "Popen", lambda *a, **k: processes.append(popen(*a, **k)) or processes[-1]
    )
    file = tmp_path / "new" / "node.log"

    async def scenario() -> None:
        writer = LogWriter(NodeSettings(log_file=str(file)))
        try:
            writer.start()
            processes[0].send_signal(signal.SIGKILL)
            os.write(2, b"while it was away\n")
            await eventually(lambda: "while it was away" in file.read_text(), 20.0)
            assert len(processes) == 2, "writers must restart one at a time, with a delay"
        finally:
            writer.close()

    run_async(scenario())
    assert processes[1].wait(scaled(10)) == 0, "the writer must exit when its input is closed"


@pytest.mark.parametrize("name", ["node", "node.log", "{a}[1].log"])
def test_rotation_deletes_only_its_own_rotated_files(tmp_path: Path, name: str) -> None:
    others = {"node.toml", "node.token", "node.errors.log", "node.log.bak", "node.2020-01-01.log"}
    for other in others:
        (tmp_path / other).touch()
        os.utime(tmp_path / other, (0, 0))
    lines = "".join(f"line {number:04}\n" for number in range(100))
    command = (sys.executable, "-m", "swarmbus.supervisor.log_file", tmp_path / name, "100", "1000", "3")
    subprocess.run(command, input=lines, text=True, check=True)
    assert others <= set(os.listdir(tmp_path))
    kept = sorted(path.read_text() for path in tmp_path.iterdir() if path.name not in others)
    assert "".join(kept) == lines[-300:]
