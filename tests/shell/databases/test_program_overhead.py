"""Every database has two resident programs, so they import little, and they don't wait needlessly."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus.features.databases.programs.archive.requests import RequestListener, wake_listener
from swarmbus.features.databases.task_contract import DATA_VARIABLE
from tests.support.inputs.task_input import write_input
from tests.support.nodes.swarm import SWARMCTL


@pytest.mark.parametrize(("program", "unused"), [("serve", "logging"), ("archive", "hashlib")])
def test_resident_program_starts_without_large_modules(program: str, unused: str, tmp_path: Path) -> None:
    variables = {**write_input(tmp_path / "input"), DATA_VARIABLE: str(tmp_path), "PYTHONPROFILEIMPORTTIME": "1"}
    command = (*SWARMCTL, "db", "task", program)
    log = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False).stderr
    assert "the task's input is invalid" in log
    _, launcher, resident = (set(each.split()) for each in log.split("| imported package"))
    assert not launcher & {"asyncio", "swarmbus.client.client"}
    assert not resident & {"asyncio", "cryptography", "dataclasses", "difflib", "ssl", unused}


def test_text_sink_writes_default_line_without_loguru() -> None:
    script = """
import sys
from swarmbus.kit.runtime import log
for sink in (log.write_text_line, None):
    assert "loguru" not in sys.modules
    log.set_log_sink(sink)
    log.Log("archiver").warning("cannot stream WAL", error="no space")
"""
    log = subprocess.run((sys.executable, "-c", script), capture_output=True, text=True, check=True).stderr
    plain, default = re.sub(r"\d", "0", log).splitlines()
    assert plain == default


def test_listener_returns_early_when_woken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(RequestListener()) as listener:
        wake_listener()
        assert listener.accept(86400) is None
    wake_listener()  # A job can finish while the archiver stops.
