"""Tests that each turn of the data plane's loop terminates, whatever its timers do."""

from __future__ import annotations

import weakref

import pytest

from swarmbus.gateway.plane.transport.loop import EpollEventLoop
from swarmbus.kit.runtime.clock import SystemClock


def test_self_rescheduling_timer_fires_once_per_loop_iteration() -> None:
    loop = EpollEventLoop(SystemClock())
    fired: list[float] = []

    def ring() -> None:
        fired.append(loop.now)
        assert len(fired) < 10, "the loop iteration never ends"
        loop.call_later(0.0, ring)

    loop.call_later(0.0, ring)
    for _ in range(3):
        loop.turn(0.0)
    assert len(fired) == 3


def test_timer_canceled_by_simultaneous_timer_does_not_fire() -> None:
    loop = EpollEventLoop(SystemClock())
    fired: list[str] = []

    def first() -> None:
        second.cancel()

    loop.call_later(0.0, first)
    second = loop.call_later(0.0, lambda: fired.append("second"))
    loop.turn(0.0)
    loop.turn(0.0)
    assert fired == []


def test_exception_in_callback_aborts_only_its_own_connection(capsys: pytest.CaptureFixture[str]) -> None:
    loop = EpollEventLoop(SystemClock())
    done: list[str] = []

    class Flow:
        def work(self) -> None:
            raise ValueError("a mistake of ours")

        def abort(self) -> None:
            done.append("hung up")

    loop.call_soon(Flow().work)
    loop.call_later(0.0, Flow().work)
    loop.call_later(0.0, lambda: done.append("the next"))
    loop.turn(0.0)
    assert done == ["hung up", "hung up", "the next"]
    assert loop.faults == 2
    assert "a mistake of ours" in capsys.readouterr().err


def test_canceled_timers_release_references_immediately() -> None:
    loop = EpollEventLoop(SystemClock())

    class Flow:
        def end(self) -> None:
            """A callback that must never run."""

    flow = Flow()
    left = weakref.ref(flow)
    loop.call_later(90.0, flow.end).cancel()
    del flow
    assert left() is None
    fired: list[str] = []
    loop.call_later(0.0, lambda: fired.append("the one that counts"))
    for _ in range(10_000):
        loop.call_later(90.0, fired.clear).cancel()
    assert len(loop._timers) < 2_000
    loop.turn(0.0)
    assert len(fired) == 1
