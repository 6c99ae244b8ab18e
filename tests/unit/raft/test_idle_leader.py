"""Tests idle mode: a leader announces a longer heartbeat interval, and followers adjust their timeouts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.components.raft_group import TIMING, Group, use_clock
from tests.support.fakes.clock_and_ids import ManualClock

SECONDS = 12


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    group = Group(tmp_path, ["a", "b", "c"], clock=clock, rests=True)
    group.start_all()
    group.leader()
    group.run(1)
    yield group
    group.close()


def count_idle_messages(group: Group) -> Counter[str]:
    """Count the messages that each member sends during an idle period."""
    sent: Counter[str] = Counter()
    group.on_send = lambda source, target, data: sent.update([source])
    group.run(SECONDS)
    return sent


def test_idle_group_sends_few_messages_and_keeps_leader(group: Group) -> None:
    leader, term = group.leader(), group.leader().term
    sent = count_idle_messages(group)
    assert sent[leader.me] <= 2 * SECONDS / TIMING.idle_heartbeat_interval_s + 2
    assert (group.leader(), leader.term) == (leader, term)


def test_idle_leader_is_replaced_quickly_after_host_failure(group: Group) -> None:
    took_s = []
    for _ in range(10):
        vanished = group.leader()
        others = "".join(name for name in group.members if name != vanished.me)
        group.split(vanished.me, others)
        started_at = group.clock.monotonic()
        group.leader(only=others)
        took_s.append(group.clock.monotonic() - started_at)
        group.heal()
        group.run(2)
    assert sorted(took_s)[len(took_s) // 2] < 0.8
    assert max(took_s) < TIMING.idle_heartbeat_interval_s + 2 * TIMING.election_timeout_max_s


def test_idle_leader_contacts_restarted_member_immediately(group: Group) -> None:
    leader = group.leader()
    name = next(name for name in group.members if name != leader.me)
    group.kill(name)
    group.run(1)
    member = group.start(name)
    group.until(lambda: member.leader == leader.me, seconds=TIMING.heartbeat_s)


def test_idle_leader_survives_reconnection_of_all_links(group: Group) -> None:
    leader, term = group.leader(), group.leader().term
    followers = [member for member in group.members.values() if member is not leader]
    for _ in range(10):
        for member in followers:
            member.on_peer_disconnected(leader.me)
        group.run(0.1)
        for member in followers:
            group._open(member.me, leader.me)
        group.run(0.7)
    assert (group.leader(), leader.term) == (leader, term)
