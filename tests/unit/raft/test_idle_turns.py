"""Tests that a member that runs only when it is due or has input behaves like one that runs on every tick."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from math import inf
from pathlib import Path

import pytest

from swarmbus.raft.shell.run_loop import IDLE_TURN_INTERVAL_S, TICKS_PER_HEARTBEAT, Driver
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.components.raft_group import TIMING, Group, use_clock
from tests.support.fakes.clock_and_ids import ManualClock

STEP_S = 0.005
STEPS = 2400
LIVE_AGAIN_S = 1.5


class Scenario:
    """A group with a sequence of events that depends only on the seed, not on the number of turns."""

    def __init__(self, directory: Path, clock: ManualClock, seed: int, *, rests: bool) -> None:
        self.rng = random.Random(seed)
        self.names = "abcde"[: self.rng.choice((2, 3, 3, 5))]
        self.group = Group(directory, list(self.names), seed=seed, clock=clock, rests=rests)
        self.seen: list[object] = []
        """The messages sent, and each member's role after each step."""
        self.group.on_send = lambda source, target, data: self.seen.append((self.at, source, target, data))
        self.at = 0
        self.back_at: dict[str, int] = {}

    def play(self) -> None:
        self.group.start_all()
        for self.at in range(STEPS):
            if self.rng.random() < 0.03:
                self._inject_event()
            for name in [name for name, at in self.back_at.items() if at == self.at]:
                del self.back_at[name]
                self.group.start(name)
            self.group.step(STEP_S)
            assert all(member.is_leader == member.consensus._isLeader() for member in self.group.members.values())
            self.seen.append((self.at, [(name, *member.role) for name, member in sorted(self.group.members.items())]))
        self.group.close()

    def _inject_event(self) -> None:
        group, rng = self.group, self.rng
        kind, name, chance = rng.randrange(10), rng.choice(self.names), rng.random()
        member = group.members.get(name)
        if kind == 0:
            group.split(name, "".join(other for other in self.names if other != name))
        elif kind == 1:
            group.cut.add((name, rng.choice(self.names)))
        elif kind == 2:
            group.heal()
        elif member is None:
            return
        elif kind == 3 and len(group.members) > 1:
            group.kill(name)
            self.back_at[name] = self.at + 1 + round(chance * LIVE_AGAIN_S / STEP_S)
        elif kind == 4 and member.is_leader and any(member.is_reachable(other) for other in member.other_member_ids):
            member.proposing.transfer_leadership(None)
            group.woken.add(name)
        elif kind < 7:
            member.reading.request_read_index(lambda index: self.seen.append((self.at, name, index)))
        else:
            group.propose(member)


@pytest.mark.parametrize("seed", range(2, 5))
def test_skipping_idle_raft_ticks_does_not_change_behavior(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenarios = []
    for rests in (False, True):
        clock = ManualClock()
        use_clock(monkeypatch, clock)
        story = Scenario(tmp_path / str(rests), clock, seed, rests=rests)
        story.play()
        scenarios.append(story)
    always, resting = scenarios
    for one, other in zip(always.seen, resting.seen, strict=False):
        assert one == other
    assert len(always.seen) == len(resting.seen)
    assert resting.group.turns < always.group.turns


def test_single_member_cluster_schedules_no_timer_wakeups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a"], clock=clock)
    group.start("a")
    group.write(group.leader())
    assert group.members["a"].next_deadline == inf
    group.close()


class DrivenGroup:
    """A group whose members use the real run loop, in virtual time."""

    def __init__(self, directory: Path, names: str, loop: VirtualLoop, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = VirtualClock(loop)
        use_clock(monkeypatch, self.clock)
        self.group = Group(directory, list(names), clock=self.clock)
        self.group.on_send = lambda source, target, data: loop.call_soon(self._deliver, source, target)
        self.group.start_all()
        self.turns: Counter[str] = Counter()
        self.drivers = {
            name: Driver(member, heartbeat_s=TIMING.heartbeat_s) for name, member in self.group.members.items()
        }
        self.running = {name: loop.create_task(self._run(name)) for name in names}

    def _deliver(self, source: str, target: str) -> None:
        self.group.deliver(source, target)
        if target in self.group.woken:
            self.group.woken.discard(target)
            self.drivers[target].wake()
        else:
            self.drivers[target].reschedule()

    async def _run(self, name: str) -> None:
        counting = asyncio.create_task(self._count(name))
        try:
            await self.drivers[name].run()
        finally:
            counting.cancel()

    async def _count(self, name: str) -> None:
        while True:
            await self.drivers[name].turned.wait()
            self.turns[name] += 1

    async def wait_for_leader(self) -> str:
        """Return the leader's name. Fails if an election takes longer than the failover target."""
        async with asyncio.timeout(0.6):
            while True:
                for name, member in self.group.members.items():
                    if member.ready:
                        return name
                await asyncio.sleep(0.001)


def test_idle_member_wakes_once_per_heartbeat_and_sole_member_wakes_rarely(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def idle(names: str, loop: VirtualLoop) -> Counter[str]:
        driven = DrivenGroup(tmp_path / names, names, loop, monkeypatch)
        await driven.wait_for_leader()
        await asyncio.sleep(1)
        driven.turns.clear()
        await asyncio.sleep(12)
        return driven.turns

    heartbeats = 12 / TIMING.idle_heartbeat_interval_s
    assert run_virtual(lambda loop: idle("a", loop))["a"] <= 13
    assert max(run_virtual(lambda loop: idle("abc", loop)).values()) <= heartbeats * 1.05


def test_continuous_reads_do_not_delay_heartbeats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(loop: VirtualLoop) -> None:
        driven = DrivenGroup(tmp_path, "abc", loop, monkeypatch)
        first = await driven.wait_for_leader()
        for _ in range(2000):
            driven.drivers[first].reschedule()
            await asyncio.sleep(0.001)
        assert {member.term for member in driven.group.members.values()} == {1}
        driven.running[first].cancel()
        driven.group.kill(first)
        for driver in driven.drivers.values():
            driver.reschedule()
        assert await driven.wait_for_leader() != first

    run_virtual(read)


def test_election_timeout_grows_when_timers_fire_late(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def be_late(loop: VirtualLoop) -> None:
        driven = DrivenGroup(tmp_path, "abc", loop, monkeypatch)
        leader = driven.group.members[await driven.wait_for_leader()]
        assert leader.timing == TIMING
        loop._jumping.now += 0.3
        await asyncio.sleep(0.1)
        assert 2.0 < leader.timing.election_timeout_min_s / TIMING.election_timeout_min_s < 2.6

    run_virtual(be_late)


def test_steady_turns_need_no_extra_turns_to_check_conditions_within_one_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tick_s = TIMING.heartbeat_s / TICKS_PER_HEARTBEAT

    async def turn_steadily(loop: VirtualLoop) -> None:
        driven = DrivenGroup(tmp_path, "a", loop, monkeypatch)
        driver = driven.drivers[await driven.wait_for_leader()]
        await asyncio.sleep(0.5)
        driven.turns.clear()
        for _ in range(100):
            driver.wake()
            await asyncio.sleep(tick_s * 0.3)
        assert driven.turns["a"] == 100
        for _ in range(5):
            has_turned = iter((False, True))
            waiting = asyncio.create_task(driver.until(has_turned.__next__))
            await asyncio.sleep(0)
            driver.wake()
            await asyncio.wait_for(waiting, tick_s * 1.1)

    run_virtual(turn_steadily)


def test_idle_member_does_not_spin_when_tick_is_longer_than_idle_interval(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def idle(loop: VirtualLoop) -> None:
        driven = DrivenGroup(tmp_path, "a", loop, monkeypatch)
        driver = driven.drivers[await driven.wait_for_leader()]
        driver._tick_s = 1.5 * IDLE_TURN_INTERVAL_S
        driver._checked_at = driver._check_by = loop.time() - IDLE_TURN_INTERVAL_S
        driver._run_iteration()
        assert driver._check_by > loop.time()

    run_virtual(idle)
