"""Tests the timing of polling loops and retries."""

from __future__ import annotations

import asyncio
import time
from unittest.mock import AsyncMock

import pytest

from swarmbus.kit.runtime.clock import poll_blocking
from swarmbus.kit.runtime.polling import Poll, retry
from tests.support.running import run_async


class SleepClock:
    """Advances only when the code under test sleeps."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    wall = monotonic

    def advance(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SleepClock:
    clock = SleepClock()
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=clock.advance))
    return clock


with_timeouts = pytest.mark.parametrize(("timeout_s", "times"), [(0, [0]), (4, [0, 2, 4]), (5, [0, 2, 4, 6])])


@with_timeouts
def test_poll_ends_with_attempt_at_deadline(clock: SleepClock, timeout_s: float, times: list[float]) -> None:
    async def list_times() -> list[float]:
        return [clock.now async for _ in Poll(clock, timeout_s, 2)]

    assert run_async(list_times()) == times


@with_timeouts
def test_blocking_poll_ends_with_attempt_at_deadline(clock: SleepClock, timeout_s: float, times: list[float]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", clock.monotonic)
        patch.setattr(time, "sleep", clock.advance)
        assert [clock.now for _ in poll_blocking(timeout_s, 2)] == times


def test_retry_returns_first_result(clock: SleepClock) -> None:
    attempt = AsyncMock(side_effect=[KeyError(), "done"])
    assert (run_async(retry(attempt, Poll(clock, 9, 1), KeyError)), clock.now) == ("done", 1)


@pytest.mark.parametrize(("last", "timeout_s"), [(KeyError("last"), 1), (OSError("last"), 9)])
def test_retry_raises_at_deadline_or_for_other_error(clock: SleepClock, last: Exception, timeout_s: float) -> None:
    attempt = AsyncMock(side_effect=[KeyError("first"), last, "too late"])
    with pytest.raises(type(last), match="last"):
        run_async(retry(attempt, Poll(clock, timeout_s, 1), KeyError))
