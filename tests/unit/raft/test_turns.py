"""Tests which work a member does in one turn, and which it defers."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from swarmbus.kit.runtime.files import DurableFileSystem
from swarmbus.raft.core import messages
from swarmbus.raft.core.commands import encode_transactions
from swarmbus.raft.core.entries import Entry
from swarmbus.raft.member.member import APPLIED_ENTRIES_MAX, Member
from swarmbus.raft.shell.run_loop import Driver
from tests.support.components.raft_group import Group, bootstrapped_log, names, transaction, use_clock
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.waiting import scaled

ENTRIES = 3 * APPLIED_ENTRIES_MAX


class CallSpy:
    """Wraps a function, and records the result of ``probe`` before each call."""

    def __init__(self, done: Callable[..., Any]) -> None:
        self._done = done
        self.probe: Callable[[], object] = lambda: None
        self.seen: list[object] = []

    def __call__(self, *arguments: object) -> Any:
        self.seen.append(self.probe())
        return self._done(*arguments)


def test_long_log_is_replayed_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    log = bootstrapped_log(tmp_path / "a", ["a"], entropy=bytes)
    for number in range(ENTRIES):
        command = encode_transactions([transaction("c", number + 1, f"n{number}")])
        log.append(Entry(command, log.entries.last_index + 1, 0))
    log.set_commit_index(log.entries.last_index)
    log.close()
    group = Group(tmp_path, ["a"], clock=clock)
    member = group.start("a")
    applied = []
    for _ in range(5):
        member.turn()
        applied.append(len(names(member)))
    assert applied[0] < APPLIED_ENTRIES_MAX
    assert applied == sorted(applied)
    assert applied[-1] == ENTRIES
    group.close()


def test_response_does_not_wait_for_sync_of_later_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a", "b", "c"], clock=clock)
    group.start_all()
    leader = group.leader()
    first = group.propose(leader)
    leader.turn()
    assert not first, "no other member has the entry yet"
    follower = next(name for name in "abc" if name != leader.me)
    group.deliver(leader.me, follower)
    group.members[follower].turn()
    group.deliver(follower, leader.me)
    syncs = CallSpy(leader.log.sync)
    monkeypatch.setattr(leader.log, "sync", syncs)
    second = group.propose(leader)
    syncs.probe = lambda: (bool(leader.log._buffer), len(first), len(second))
    leader.turn()
    assert syncs.seen[-1] == (True, 1, 0), "the first write must be acknowledged before the second is synced"
    assert not second
    group.close()


def test_follower_acknowledges_entries_before_applying_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a", "b", "c"], clock=clock)
    group.start_all()
    leader = group.leader()
    group.write(leader)
    follower = group.members[next(name for name in "abc" if name != leader.me)]
    group.propose(leader)
    leader.turn()
    group.deliver(leader.me, follower.me)
    acknowledged: list[tuple[bool, int]] = []
    sync = CallSpy(follower.log._disk.sync)
    monkeypatch.setattr(follower.log._disk, "sync", sync)
    group.on_send = lambda source, target, data: acknowledged.append((bool(follower.log._buffer), len(sync.seen)))
    apply = CallSpy(follower.machine.apply)
    apply.probe = lambda: len(acknowledged)
    monkeypatch.setattr(follower.machine, "apply", apply)
    follower.turn()
    assert acknowledged == [(False, 1)], "the entry must be durable before it is acknowledged"
    assert all(apply.seen)
    group.close()


def test_exception_in_raft_tick_or_wait_condition_stops_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken() -> bool:
        raise AssertionError("broken on purpose")

    async def check(member: Member, harm: Callable[[Driver], None]) -> None:
        driver = Driver(member, heartbeat_s=0.01)
        running = asyncio.gather(driver.run())
        await driver.turned.wait()
        harm(driver)
        async with asyncio.timeout(scaled(5)):
            with pytest.raises(AssertionError, match="on purpose"):
                await running

    group = Group(tmp_path, ["a"])
    member = group.start("a")
    asyncio.run(check(member, lambda driver: driver._waiting.append((broken, driver._loop.create_future()))))
    asyncio.run(check(member, lambda driver: monkeypatch.setattr(member, "turn", broken)))
    group.close()


class FullDisk(DurableFileSystem):
    """A full disk."""

    def write(self, descriptor: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_vote_is_not_sent_or_requested_when_disk_write_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a", "b", "c"], clock=clock)
    group.start_all()
    leader = group.leader()
    group.write(leader)
    group.kill(leader.me)
    full = min(group.members)
    group.members[full].log._disk = FullDisk()
    sent: list[messages.AnyMessage] = []
    group.on_send = lambda source, _target, data: sent.append(messages.decode(data)) if source == full else None
    with pytest.raises(OSError, match="No space"):
        group.run(5)
    assert not [each for each in sent if isinstance(each, messages.Vote | messages.VoteRequest)]
    group.close()
