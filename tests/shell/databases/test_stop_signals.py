"""A database's programs stop on SIGTERM, whichever code the signal interrupts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.features.databases import task_contract as contract
from tests.support.inputs.task_input import write_input
from tests.support.waiting import scaled

# Each condition selects the profiler event at which the signal arrives.
IN_FINALIZER = "event == 'call' and frame.f_code.co_qualname == 'Popen.__del__'"
HOLDING_LOCK = "event == 'c_return' and function.__name__ == 'acquire' and frame.f_globals['__name__'] == 'subprocess'"
INTERRUPT = """
import signal, sys

def interrupt(frame, event, function):
    if {condition}:
        sys.setprofile(None)
        signal.raise_signal(signal.SIGTERM)

{program}
"""
ARCHIVER = """
from swarmbus.features.databases.programs.archive import archiver, entry_points

sys.setprofile(interrupt)
sys.exit(entry_points.run_archive([]))
"""
SERVER = """
import contextlib, subprocess
from swarmbus.features.databases.programs.server.entry_points import Stopped, raise_on_stop_signals
from swarmbus.features.databases.programs.server.process import ServerProcess

raise_on_stop_signals()
with contextlib.suppress(Stopped), ServerProcess(("sleep", "120"), ()) as server:
    sys.setprofile(interrupt)
    server.keep_running(0)
    subprocess.run("true")
    server.keep_running(120)
"""


@pytest.mark.parametrize("program", [ARCHIVER, SERVER], ids=["archiver", "server"])
@pytest.mark.parametrize("condition", [IN_FINALIZER, HOLDING_LOCK], ids=["finalizer", "lock"])
def test_program_stops_if_signal_interrupts_popen(program: str, condition: str, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/psql").symlink_to("/bin/false")
    (tmp_path / "archive").mkdir()
    (tmp_path / contract.ARCHIVER_PASSWORD_FILE).write_text("a" * 32)
    variables = {
        "PATH": "/usr/bin:/bin",
        "SWARMBUS_SECRETS_DIR": str(tmp_path),
        "SWARMBUS_RUNTIME_DATABASE": str(tmp_path),
        contract.ARCHIVE_VARIABLE: str(tmp_path / "archive"),
        **write_input(
            tmp_path / "input", settings={"name": "shop", "host": "127.0.0.1", "port": 1, "major_version": 18}
        ),
    }
    command = (sys.executable, "-c", INTERRUPT.format(condition=condition, program=program))
    result = subprocess.run(
        command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=scaled(15), check=False
    )
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr
