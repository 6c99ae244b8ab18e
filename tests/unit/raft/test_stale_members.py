"""Tests that the group loses no acknowledged write when a member's disk is restored to an earlier state."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.messages import Ack, Hello, VoteRequest, encode
from swarmbus.raft.core.peers import DUPLICATE_TIMEOUT_S, PeerTracker
from swarmbus.raft.core.stale_state_detection import (
    HANDSHAKE_INTERVAL_S,
    PEERS_MAX,
    HandshakeCounter,
    HandshakeCounters,
    ReportedState,
)
from swarmbus.raft.member.handshake_counters import CounterFile
from tests.support.components.raft_group import Group, names, record, use_clock
from tests.support.fakes.clock_and_ids import ManualClock

ELECTION_WAIT_S = 5.0
"""Far longer than healthy members need to elect a leader."""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    return clock


def group_of(members: str, directory: Path, clock: ManualClock) -> Group:
    group = Group(directory, list(members), clock=clock)
    group.start_all()
    group.write(group.leader(), "before")
    group.run(1)
    return group


def restart(group: Group, *members: str) -> None:
    for name in members:
        group.kill(name)
    for name in members:
        group.start(name)
    group.leader()
    group.run(1)


def stays_leaderless(group: Group) -> bool:
    group.run(ELECTION_WAIT_S)
    return not any(member.is_leader for member in group.members.values())


def test_stale_member_cannot_form_quorum_that_would_lose_acknowledged_writes(
    tmp_path: Path, clock: ManualClock
) -> None:
    group = group_of("abc", tmp_path, clock)
    group.kill("b")
    group.copy("b")
    group.start("b")
    group.run(1)
    group.kill("c")
    group.write(group.leader(), "acknowledged")  # acknowledged by a and b
    group.kill("b")
    group.restore_disk("b")
    group.kill("a")
    group.start("b")
    group.start("c")
    assert stays_leaderless(group), "c never had the write, and b has lost it"
    assert group.members["b"].state_name == "older"
    group.start("a")
    group.leader()
    group.run(1)
    assert all("acknowledged" in names(member) for member in group.members.values())
    assert group.members["b"].state_name != "older", "all members voted, so none has newer state than the leader"


def test_two_members_elect_leader_when_neither_is_stale(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    restart(group, "b")
    group.kill("c")
    group.write(group.leader(), "acknowledged")
    group.kill("b")
    group.kill("a")
    group.start("b")
    group.start("c")
    assert "acknowledged" in names(group.leader())


def test_member_restored_from_live_disk_image_is_detected_as_stale_after_one_minute(
    tmp_path: Path, clock: ManualClock
) -> None:
    group = group_of("abc", tmp_path, clock)
    group.copy("b")
    group.run(HANDSHAKE_INTERVAL_S + 1)
    for name, member in group.members.items():
        member.keep_in_touch([NodeId(other) for other in group.members if other != name])
    group.run(1)
    group.kill("c")
    group.write(group.leader(), "acknowledged")
    group.kill("b")
    group.restore_disk("b")
    group.kill("a")
    group.start("b")
    group.start("c")
    assert stays_leaderless(group)


def test_candidate_detects_stale_voter_using_report_from_another_voter(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abcde", tmp_path, clock)
    group.kill("d")
    group.kill("b")
    group.copy("b")
    group.start("b")
    group.run(1)
    group.kill("e")
    group.write(group.leader(), "acknowledged")  # acknowledged by a, b, and c
    for name in "abc":
        group.kill(name)
    group.restore_disk("b")
    group.cut |= {("b", "e"), ("e", "b")}
    for name in "bde":
        group.start(name)
    assert stays_leaderless(group), "e has newer contact with b, and d requests votes from both"
    assert group.members["b"].state_name != "older", "no member could have detected that b is stale"


def test_cluster_recovers_when_all_members_are_restored_from_disk_images(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    for name in "abc":  # back up the hosts one at a time
        group.copy(name)
        group.write(group.leader(), f"after-{name}")
        restart(group, name)
    for name in "abc":
        group.kill(name)
    for name in "abc":
        group.restore_disk(name)
        group.start(name)
    leader = group.leader()
    group.write(leader, "later")
    group.run(1)
    for member in group.members.values():
        assert {"before", "later", "after-a", "after-b"} <= names(member)
        assert member.state_name in {"leader", "follower"}
    restart(group, leader.me)
    assert all(member.state_name != "older" for member in group.members.values()), (
        "no member may remain marked as stale"
    )


def test_member_reports_data_loss_when_majority_was_restored_from_older_disks(
    tmp_path: Path, clock: ManualClock
) -> None:
    group = group_of("abc", tmp_path, clock)
    for name in "ab":
        group.copy(name)
    for number in range(3):
        group.write(group.leader(), f"forgotten-{number}")
    group.run(1)
    for name in "abc":
        group.kill(name)
    for name in "ab":
        group.restore_disk(name)
        group.start(name)
    group.write(group.leader(), "later")
    group.start("c")
    with pytest.raises(DataLoss, match=r"most of them were restored .* move its raft directory elsewhere"):
        group.run(5)


def test_restored_single_member_becomes_leader(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("a", tmp_path, clock)
    group.copy("a")
    group.write(group.leader(), "forgotten")
    group.kill("a")
    group.restore_disk("a")
    group.start("a")
    assert names(group.leader()) == {"before"}


def test_two_member_cluster_recovers_when_one_is_restored_from_disk_image(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("ab", tmp_path, clock)
    group.copy("b")
    restart(group, "b")
    group.write(group.leader(), "acknowledged")
    group.kill("b")
    group.restore_disk("b")
    group.start("b")
    group.run(2)  # until the leader stops counting the stale member as reachable
    group.write(group.leader(), "later")
    group.run(1)
    assert all({"acknowledged", "later"} <= names(member) for member in group.members.values())


def test_disk_that_lost_synced_writes_is_detected(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    size = group.members["b"].log.size
    group.write(group.leader(), "lost")
    group.run(1)
    for name, member in group.members.items():
        member.keep_in_touch([NodeId(other) for other in group.members if other != name])
    group.run(0.1)
    group.kill("b")
    with max((tmp_path / "b").glob("*.segment")).open("r+b") as file:
        file.truncate(size)
    group.start("b")
    group.run(0.1)
    assert group.members["b"].state_name == "older"


def test_followers_send_each_other_a_hello_even_after_another_message(
    tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the Hello of a new link suppresses the next one, and idle followers keep reopening their link."""
    group = group_of("abc", tmp_path, clock)
    leader = group.leader()
    follower, other = (each for each in group.members.values() if each is not leader)
    follower.keep_in_touch([leader.me, other.me])
    follower.send_hello(leader.me)
    follower.send_hello(other.me)
    greeted: list[NodeId] = []
    monkeypatch.setattr(follower, "send_hello", greeted.append)
    follower.keep_in_touch([leader.me, other.me])
    assert greeted == [other.me]


def hello_with_higher_counter(member: str, by: str) -> bytes:
    """Return a Hello from a peer whose handshake counter is ahead of the member's."""
    me, them = record(member).incarnation, record(by).incarnation
    return encode(Hello(them, "1", memory=ReportedState({me: HandshakeCounter(written=99, seen=99)})))


def test_leader_steps_down_when_it_learns_that_its_state_is_stale(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    leader = group.leader()
    other = next(name for name in group.members if name != leader.me)
    leader.receive(
        NodeId(other), hello_with_higher_counter(leader.me, other)
    )  # as if the VM resumed from a memory snapshot
    assert not leader.is_leader


def test_leader_resumed_from_vm_snapshot_has_its_uncommitted_entry_discarded(
    tmp_path: Path, clock: ManualClock
) -> None:
    """Its entry has the same index and term as the one that the others committed."""
    group = group_of("abc", tmp_path, clock)
    leader = group.leader()
    pictured, others = leader.log.entries.last_index, "".join(name for name in group.members if name != leader.me)
    group.cut |= {(other, leader.me) for other in others}
    group.propose(leader, "acknowledged")
    leader.turn()
    for other in others:
        group.deliver(leader.me, other)
        group.turn(other)
    group.split(leader.me, others)
    leader.log.truncate_from(pictured + 1)
    leader.counter_file.counters = HandshakeCounters(leader.record.incarnation)
    group.propose(leader, "of another life")
    leader.turn()
    successor = group.leader(only=others)
    group.run(1, only=others)
    group.heal()
    group.run(1)
    assert leader.state_name == "older"
    restart(group, successor.me)  # every member votes
    assert not leader.is_stale
    assert names(leader) == names(group.leader()) == {"before", "acknowledged"}


def test_acknowledgments_from_stale_member_are_not_counted(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    restart(group, "b")
    leader = group.leader()
    other = next(name for name in group.members if name != leader.me)
    incarnation = record(other).incarnation
    leader.elections.start_election()  # this leader wasn't elected unanimously
    leader.receive(NodeId(other), encode(Hello(incarnation, "9", memory=ReportedState())))
    before = leader.consensus.match_index(NodeId(other))
    leader.receive(NodeId(other), encode(Ack(leader.term, 10_000, False, True)))
    leader.turn()
    assert leader.consensus.match_index(NodeId(other)) == before


def test_outdated_handshake_is_rechecked_before_marking_member_stale(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    restart(group, "b")
    group.members["a"].receive(NodeId("b"), encode(Hello(record("b").incarnation, "1", memory=ReportedState())))
    assert group.members["a"].peers.is_suspected_stale(NodeId("b"))
    group.run(0.1)
    assert not group.members["a"].peers.is_suspected_stale(NodeId("b"))
    assert group.members["b"].state_name != "older"


def test_stale_member_does_not_vote_for_candidate_running_older_release(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    voter = next(member for member in group.members.values() if not member.is_leader)
    voter.receive(
        NodeId("a" if voter.me != "a" else "b"), hello_with_higher_counter(voter.me, "a" if voter.me != "a" else "b")
    )
    group.run(0.01)
    assert voter.is_stale
    group.run(1, only=voter.me)
    term = voter.term
    for weighs in (False, True):
        candidate = NodeId("c" if voter.me != "c" else "b")
        voter.receive(candidate, encode(VoteRequest(term + 5, 1000, 1000, True, weighs)))
        voter.turn()
        assert (voter.log.vote == candidate) == weighs


def test_two_processes_with_same_member_id_are_distinguished_from_restart(tmp_path: Path, clock: ManualClock) -> None:
    group = group_of("abc", tmp_path, clock)
    restart(group, "b")
    peers = group.members["a"].peers
    assert not peers.has_duplicate_member(NodeId("b"), clock.monotonic())
    group.members["a"].receive(NodeId("b"), encode(Hello(record("b").incarnation, "of its copy")))
    group.run(0.1)  # the original responds to the probe
    assert peers.has_duplicate_member(NodeId("b"), clock.monotonic())
    assert not peers.has_duplicate_member(NodeId("b"), clock.monotonic() + DUPLICATE_TIMEOUT_S)


def test_delayed_handshake_from_dead_process_is_not_mistaken_for_duplicate_member() -> None:
    peers, b = PeerTracker(silent_after_s=3), NodeId("b")

    def receive_hello(run: str, now: float, *, late_s: float = 0.0, paused_s: float = 0.0) -> bool:
        peers.record_hello(b, Hello("x", run, sent_at=now + 1000 - late_s - paused_s), now)
        return peers.has_duplicate_member(b, now)

    assert not receive_hello("first", 1)
    assert not receive_hello("second", 10)
    assert not receive_hello("first", 12, late_s=5), "a Hello delayed by a partition is not a duplicate"
    assert not receive_hello("second", 12.1)
    assert receive_hello("first", 12.2)
    assert not receive_hello("second", 12.2 + DUPLICATE_TIMEOUT_S)
    assert receive_hello("first", 100, paused_s=3600), (
        "a paused host that resumes alongside its replacement is a duplicate"
    )


def test_handshake_counters_survive_restart_but_reset_for_new_incarnation(tmp_path: Path) -> None:
    counter_file = CounterFile(tmp_path, "me")
    counter_file.counters.count_handshake("them", ReportedState(), (1, 1), 0.0, members=())
    counter_file.sync()
    assert CounterFile(tmp_path, "me").counters.memory((1, 1), (1, 1)).meetings["them"].written == 1
    assert not CounterFile(tmp_path, "another").counters.memory((1, 1), (1, 1)).meetings
    (tmp_path / "meetings").write_bytes(b"\0\0\0")
    assert not CounterFile(tmp_path, "me").counters.memory((1, 1), (1, 1)).meetings, (
        "a new incarnation must start without handshake counters"
    )


def test_handshake_counter_is_sent_only_after_sync() -> None:
    counters = HandshakeCounters("me")
    counters.count_handshake("them", ReportedState(), (1, 1), 0.0, members=())
    assert counters.memory((1, 1), (1, 1)).meetings["them"].written == 0
    counters.mark_persisted()
    assert counters.memory((1, 1), (1, 1)).meetings["them"].written == 1


def test_handshake_counter_of_least_recently_seen_peer_is_evicted_first() -> None:
    counters = HandshakeCounters("me")
    for number in range(PEERS_MAX + 1):
        counters.count_handshake(f"m{number}", ReportedState(), (1, 1), 0.0, members=())
    known = counters.memory((1, 1), (1, 1)).meetings
    assert len(known) == PEERS_MAX
    assert "m0" not in known


def test_member_is_not_marked_stale_when_membership_changed_while_it_was_down(
    tmp_path: Path, clock: ManualClock
) -> None:
    group = group_of("abc", tmp_path, clock)
    restart(group, "c")
    group.kill("c")
    for number in range(PEERS_MAX + 1):
        for member in group.members.values():
            member.receive(NodeId("d"), encode(Hello(f"d/{number}", str(number), memory=ReportedState())))
    term = group.leader().term
    group.start("c")
    group.run(1)
    assert group.leader().term == term, "no election may have occurred"
