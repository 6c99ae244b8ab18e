"""Tests running a coroutine without an event loop until it needs one."""

from __future__ import annotations

import asyncio
import threading

import pytest

from swarmbus.kit.runtime import lazy_event_loop


def loop_or_none() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def test_lazy_loop_is_not_started_when_unneeded() -> None:
    async def work() -> tuple[bool, object]:
        return lazy_event_loop.is_loop_not_started(), loop_or_none()

    assert lazy_event_loop.run(work()) == (True, None)
    assert not lazy_event_loop.is_loop_not_started()


def test_lazy_loop_starts_on_demand_and_resumes_coroutine() -> None:
    async def work() -> list[str]:
        seen = ["before"]
        await lazy_event_loop.ensure_started()
        assert not lazy_event_loop.is_loop_not_started()
        seen += await asyncio.gather(asyncio.sleep(0, "both"), asyncio.sleep(0, "at once"))
        await lazy_event_loop.ensure_started()
        return seen

    assert lazy_event_loop.run(work()) == ["before", "both", "at once"]


def test_errors_propagate_before_and_after_loop_starts() -> None:
    async def work(*, starts_loop: bool) -> None:
        try:
            if starts_loop:
                await lazy_event_loop.ensure_started()
                async with asyncio.timeout(0):
                    await asyncio.sleep(3600)
            raise KeyError("early")
        except TimeoutError:
            raise KeyError("late") from None

    for starts_loop, message in ((False, "early"), (True, "late")):
        with pytest.raises(KeyError, match=message):
            lazy_event_loop.run(work(starts_loop=starts_loop))


def test_lazy_loop_state_is_per_thread() -> None:
    seen: list[bool] = []

    async def work() -> None:
        other = threading.Thread(target=lambda: seen.append(lazy_event_loop.is_loop_not_started()))
        other.start()
        other.join()

    lazy_event_loop.run(work())
    assert seen == [False]
