"""Tests how a node measures the time for which it was off."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from swarmbus.agent.shell.downtime import DowntimeRecorder
from swarmbus.agent.shell.host_records import HostRecords
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async


def start_agent(directory: Path, at: float, *, stops: bool = False) -> int:
    host = HostRecords(directory)
    recorder = DowntimeRecorder(directory, ManualClock(wall=at), host)
    host.record_boot()
    recorder.record_time(has_stopped=stops)
    return recorder.last.duration_s


def test_downtime_ignores_quick_restarts_and_earlier_clock(tmp_path: Path) -> None:
    assert [start_agent(tmp_path, at) for at in (1000, 1030, 500, 4100, 4110)] == [0, 0, 0, 3600, 3600]


@pytest.mark.parametrize("content", [b"", b"\xff" * 999], ids=["empty", "long"])
def test_damaged_downtime_record_is_replaced(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "last-seen.json").write_bytes(content)
    assert [start_agent(tmp_path, at) for at in (1000, 2000)] == [0, 1000]


@pytest.mark.parametrize(("stops", "downtime_s"), [(True, 70), (False, 0)])
def test_downtime_allows_for_record_interval_after_crash(tmp_path: Path, stops: bool, downtime_s: int) -> None:
    start_agent(tmp_path, 1000, stops=stops)
    assert start_agent(tmp_path, 1070) == downtime_s


def test_downtime_is_recorded_in_thread_despite_full_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        loop, threads = asyncio.get_running_loop(), asyncio.Queue()

        class Recorder(DowntimeRecorder):
            def record_time(self, *, has_stopped: bool = False) -> None:
                super().record_time(has_stopped=has_stopped)
                loop.call_soon_threadsafe(threads.put_nowait, threading.get_ident())

        recorder = Recorder(tmp_path, ManualClock(), HostRecords(tmp_path))
        (tmp_path / "last-seen.json").symlink_to("/dev/full")
        async with asyncio.TaskGroup() as group:
            task = group.create_task(recorder.run())
            assert await threads.get() != threading.get_ident()
            task.cancel()

    run_async(scenario())
