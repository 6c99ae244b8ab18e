"""An interrupted test run removes its processes and files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes.swarm import command_of, processes_of
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_interrupted_run_removes_daemons_and_temporary_files(tmp_path: Path, number: signal.Signals) -> None:
    report = tmp_path / "report"
    command = [sys.executable, "-m", "tests.run", "integration", "tests/support/programs/daemon_leak.py"]
    environment = {**os.environ, "REPORT": str(report), "TEST_WORKERS": "0", "TEST_COSTS": ""}
    with subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True) as run:
        try:
            wait_until(report.is_symlink, "the test has started its daemon")
            directory = report.readlink()
            wait_until(
                lambda: any("sleep 1000" in command_of(pid) for pid in processes_of(directory)), "the task is running"
            )
        finally:
            os.killpg(run.pid, number)  # as a terminal does
        assert run.wait(scaled(30)) != 0
    assert processes_of(directory) == []
    assert not directory.exists()
