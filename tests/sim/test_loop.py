"""Tests the virtual loop: time jumps, ordering is deterministic, and a stalled run fails."""

from __future__ import annotations

import asyncio
import contextvars
import time

import pytest

from tests.sim.loop import PARTY, Party, Stalled, VirtualLoop, run_virtual


def test_virtual_sleep_takes_no_real_time() -> None:
    async def sleep(loop: VirtualLoop) -> float:
        await asyncio.sleep(3600.0)
        return loop.time()

    started = time.perf_counter()
    assert run_virtual(sleep) == pytest.approx(3600.0)
    assert time.perf_counter() - started < 5.0


def test_task_order_is_deterministic() -> None:
    async def race(loop: VirtualLoop) -> list[int]:
        order: list[int] = []

        async def runner(number: int) -> None:
            for step in range(5):
                await asyncio.sleep(((number * 7 + step * 3) % 11) / 10)
                order.append(number)

        await asyncio.gather(*(runner(number) for number in range(20)))
        return order

    assert run_virtual(race) == run_virtual(race)


def test_executor_work_runs_inline() -> None:
    async def run_in_executor(loop: VirtualLoop) -> int:
        return await loop.run_in_executor(None, lambda: 42)

    assert run_virtual(run_in_executor) == 42


def test_simulation_fails_when_event_loop_stalls() -> None:
    async def wait(loop: VirtualLoop) -> None:
        await loop.create_future()

    with pytest.raises(Stalled, match="all tasks are waiting"):
        run_virtual(wait)


def test_endless_simulation_fails_at_virtual_time_limit() -> None:
    async def spin(loop: VirtualLoop) -> None:
        while True:  # noqa: ASYNC110 - endless on purpose
            await asyncio.sleep(1.0)

    with pytest.raises(Stalled, match="exceeded its limit"):
        run_virtual(spin, horizon_s=50.0)


def test_timers_of_paused_simulated_process_fire_only_after_it_resumes() -> None:
    async def scenario(loop: VirtualLoop) -> list[float]:
        party, seen = Party(), []

        async def tick() -> None:
            for _ in range(4):
                await asyncio.sleep(1.0)
                seen.append(int(loop.time()))

        context = contextvars.copy_context()
        context.run(PARTY.set, party)
        ticking = loop.create_task(tick(), context=context)
        assert list(party.tasks) == [ticking]
        await asyncio.sleep(1.5)
        loop.halt(party)
        await asyncio.sleep(10.0)
        assert seen == [1]
        loop.resume(party)
        await ticking
        assert not party.tasks
        return [float(second) for second in seen]

    assert run_virtual(scenario) == [1.0, 11.0, 12.0, 13.0]


def test_virtual_time_advances_during_busy_loop() -> None:
    loop = VirtualLoop(creep_s=0.001)

    async def spin() -> None:
        while loop.time() < 0.5:  # noqa: ASYNC110 - the busy loop is under test
            await asyncio.sleep(0)

    loop.run_until_complete(spin())
    assert loop.rounds >= 400
    loop.close()


def test_pausing_simulated_process_does_not_skip_callbacks_of_other_processes() -> None:
    async def scenario(loop: VirtualLoop) -> None:
        party = Party()
        events: list[str] = []
        of_party = contextvars.copy_context()
        of_party.run(PARTY.set, party)
        loop.call_soon(loop.halt, party)
        for number in range(3):
            loop.call_soon(events.append, f"halted {number}", context=of_party)
            loop.call_soon(events.append, f"free {number}")
        await asyncio.sleep(1.0)
        assert events == ["free 0", "free 1", "free 2"]
        loop.resume(party)
        await asyncio.sleep(1.0)
        assert events[3:] == ["halted 0", "halted 1", "halted 2"]

    run_virtual(scenario)
