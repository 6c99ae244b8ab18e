"""Tests how a node measures the time for which it was off."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.agent.shell.downtime import DowntimeRecorder
from swarmbus.agent.shell.host_records import HostRecords
from tests.support.fakes.clock_and_ids import ManualClock


def start_agent(directory: Path, at: float) -> int:
    host = HostRecords(directory)
    recorder = DowntimeRecorder(directory, ManualClock(wall=at), host)
    host.record_boot()
    recorder.record_time()
    return recorder.last.duration_s


def test_downtime_ignores_quick_restarts_and_earlier_clock(tmp_path: Path) -> None:
    assert [start_agent(tmp_path, at) for at in (1000, 1030, 500, 4100, 4110)] == [0, 0, 0, 3600, 3600]


def test_time_under_earlier_version_is_not_downtime(tmp_path: Path) -> None:
    start_agent(tmp_path, 1000)
    os.utime(tmp_path / "last-seen.json", (1000, 1000))
    HostRecords(tmp_path).record_boot()
    assert start_agent(tmp_path, 9000) == 0


@pytest.mark.parametrize("content", [b"", b"\xff" * 999], ids=["empty", "long"])
def test_damaged_downtime_record_is_replaced(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "last-seen.json").write_bytes(content)
    assert [start_agent(tmp_path, at) for at in (1000, 2000)] == [0, 1000]
