"""Tests heartbeat scheduling: a few connections share one timer, and many are spread over groups."""

from __future__ import annotations

import asyncio
from collections import Counter

from swarmbus.kit.bus.heartbeat_timer import GROUP_SIZE, HeartbeatSchedule
from tests.sim.loop import run_virtual


def test_idle_connections_share_one_heartbeat_wakeup() -> None:
    async def beat() -> None:
        loop = asyncio.get_running_loop()
        schedules = []
        for _ in range(GROUP_SIZE):
            schedules.append(HeartbeatSchedule(loop, 5.0))
            await asyncio.sleep(0.07)
        started_at = loop.time()
        moments = {schedule.next_heartbeat_time() for schedule in schedules}
        assert len(moments) == 1
        assert 2.5 <= moments.pop() - started_at <= 7.5

    run_virtual(lambda loop: beat())


def test_heartbeat_interval_holds_when_timer_fires_early_or_late() -> None:
    async def beat() -> None:
        loop = asyncio.get_running_loop()
        schedule = HeartbeatSchedule(loop, 5.0)
        first = schedule.next_heartbeat_time()
        for off_s in (-1e-6, 0.0, 0.4):
            await asyncio.sleep(first + off_s - loop.time())
            assert abs(schedule.next_heartbeat_time() - first - 5.0) < 1e-6

    run_virtual(lambda loop: beat())


def test_heartbeats_of_many_connections_are_spread_out() -> None:
    async def beat() -> None:
        loop = asyncio.get_running_loop()
        moments = Counter(round(HeartbeatSchedule(loop, 5.0).next_heartbeat_time(), 6) for _ in range(10_000))
        assert max(moments.values()) == GROUP_SIZE

    run_virtual(lambda loop: beat())
