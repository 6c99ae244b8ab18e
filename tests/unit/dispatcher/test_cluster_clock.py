"""Tests that the dispatcher's clock continues from the previous leader's time and never moves backward."""

from __future__ import annotations

from itertools import pairwise

from swarmbus.dispatcher.shell.swarm_clock import AHEAD_MAX_S, SLEW, ClusterClock

START_TIME = 1_700_000_000.0


class SettableClock:
    """A host clock that tests can set."""

    def __init__(self) -> None:
        self.elapsed = 0.0
        self.offset = 0.0

    def monotonic(self) -> float:
        return self.elapsed

    def wall(self) -> float:
        return START_TIME + self.elapsed + self.offset


def test_clock_follows_host_time_by_default() -> None:
    host_clock = SettableClock()
    clock = ClusterClock(host_clock)
    host_clock.elapsed = 100.0
    assert (clock.wall(), clock.monotonic()) == (START_TIME + 100.0, 100.0)


def test_new_leader_continues_clock_of_previous_leader_and_gradually_converges_to_host_time() -> None:
    host_clock = SettableClock()
    clock = ClusterClock(host_clock)
    clock.observe_leader_timestamp(START_TIME + 22.0)
    clock.start_term()
    assert clock.wall() == START_TIME + 22.0
    seen = []
    for _ in range(300):
        host_clock.elapsed += 1.0
        seen.append(clock.wall())
    assert all(later > earlier for earlier, later in pairwise(seen))
    assert seen[0] - (START_TIME + 22.0) >= 1 - SLEW
    assert seen[-1] == host_clock.wall()


def test_host_clock_jump_is_applied_gradually() -> None:
    host_clock = SettableClock()
    clock = ClusterClock(host_clock)
    clock.start_term()
    for step in (-60.0, 120.0):
        before = clock.wall()
        host_clock.offset += step
        host_clock.elapsed += 1.0
        assert 1 - SLEW <= clock.wall() - before <= 1 + SLEW + 1e-6


def test_timestamp_far_in_future_is_ignored() -> None:
    host_clock = SettableClock()
    clock = ClusterClock(host_clock)
    clock.observe_leader_timestamp(START_TIME + AHEAD_MAX_S + 1.0)
    assert clock.wall() == START_TIME


def test_new_leader_adopts_host_time_that_jumped_forward_before_it_was_elected() -> None:
    host_clock = SettableClock()
    clock = ClusterClock(host_clock)
    host_clock.offset = 3600.0
    clock.start_term()
    assert clock.wall() == START_TIME + 3600.0
