"""Tests that out-of-memory kills outlast the agent process."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.kit.messages.task_reports import OUT_OF_MEMORY_S
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.oracles.task_usage import build_entry
from tests.support.running import run_async


def test_memory_kills_are_reported_after_agent_restart(tmp_path: Path) -> None:
    stats = SimpleNamespace(cpu_s=0, memory_bytes=0, memory_kills=0)
    entry = build_entry(1, SimpleNamespace(stats=AsyncMock(return_value=stats)))
    clock, file = SystemClock(), tmp_path / "memory-kills.json"
    file.write_bytes(b"\xff")

    async def run_agent(*counters: int) -> list[int]:
        monitor = TaskUsageMonitor(clock, {entry.task.id: entry}, kills_file=file)
        for counter in counters:
            stats.memory_kills = counter
            await monitor.measure()
        assert not monitor.memory_kills.list_recent(clock.monotonic() + OUT_OF_MEMORY_S + 1)
        return [each.count for each in monitor.memory_kills.list_recent(clock.monotonic())]

    assert [run_async(run_agent(*each)) for each in ((0, 2, 2), (), (2, 2), (3,))] == [[2], [2], [2], [3]]
