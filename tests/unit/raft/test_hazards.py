"""Tests the mitigation of each pysyncobj hazard (H1 to H20 in the raft README). More are in ``tests/golden/raft``."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.errors import DataLoss, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import BYTES_MAX, OPS_MAX, Action, ConflictReason, Op, Transaction, TxResult, create
from swarmbus.kit.wire import codec
from swarmbus.raft.core import messages
from swarmbus.raft.core.commands import encode_transactions
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MembershipChange, MembershipChangeKind
from swarmbus.raft.core.queue import estimate_transaction_size
from swarmbus.raft.core.stale_state_detection import ReportedState
from swarmbus.raft.member.log import Log
from swarmbus.raft.member.member import Member
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.raft.shell.recovery import recover_raft_state
from swarmbus.raft.shell.snapshots import RaftSnapshotStore
from tests.support.components.raft_group import (
    KEY,
    TIMING,
    Group,
    bootstrapped_log,
    names,
    record,
    transaction,
    use_clock,
)
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.waiting import scaled

THREE = ["a", "b", "c"]
FIVE = ["a", "b", "c", "d", "e"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    clock = ManualClock()
    use_clock(monkeypatch, clock)
    return clock


@pytest.fixture
def group(tmp_path: Path, clock: ManualClock) -> Iterator[Group]:
    group = Group(tmp_path, THREE, clock=clock)
    yield group
    group.close()


@pytest.fixture
def five(tmp_path: Path, clock: ManualClock) -> Iterator[Group]:
    group = Group(tmp_path, FIVE, clock=clock)
    yield group
    group.close()


def follower_of(group: Group, leader: Member) -> Member:
    return next(member for _, member in sorted(group.members.items()) if member is not leader)


def start_and_write(group: Group, writes: int = 10) -> Member:
    """Start all members, write some entries, and return the leader."""
    group.start_all()
    leader = group.leader()
    for _ in range(writes):
        group.write(leader)
    group.run(0.3)
    return leader


# -- H1


def delayed_append(leader: Member, last: int) -> messages.Append:
    """Return a delayed append of entries 2 to ``last``, which arrives after later entries were acknowledged."""
    return messages.Append(leader.term, leader.commit_index, 1, 0, list(leader.log.entries.get_range(2, last)))


def test_h1_repeated_append_does_not_truncate_acknowledged_entries(group: Group) -> None:
    leader = start_and_write(group)
    follower = follower_of(group, leader)
    before = follower.log.entries.last_index
    acks: list[messages.AnyMessage] = []
    group.on_send = lambda source, _target, data: acks.append(messages.decode(data)) if source == follower.me else None
    follower.receive(leader.me, messages.encode(delayed_append(leader, 4)))
    follower.turn()
    assert follower.log.entries.last_index == before
    assert [ack.next_index for ack in acks if isinstance(ack, messages.Ack)] == [5]


def test_h1_unpatched_pysyncobj_truncates_acknowledged_entries(group: Group) -> None:
    leader = start_and_write(group)
    follower = follower_of(group, leader)
    append = delayed_append(leader, 4)
    message = {
        "type": "append_entries",
        "term": append.term,
        "commit_index": append.commit_index,
        "entries": [Entry._make(entry) for entry in append.entries],
        "prevLogIdx": 1,
        "prevLogTerm": 0,
    }
    with pytest.raises(AssertionError, match="is committed"):
        follower.consensus.receive(leader.me, message)


# -- H2


def test_h2_log_after_snapshot_survives_restart(tmp_path: Path) -> None:
    key = DataKeyFile(tmp_path / "key", bytes)
    recovered = recover_raft_state(tmp_path, key, bytes)
    log, machine = recovered.log, recovered.machine
    log.append(Entry(NO_OP, 1, 0))
    machine.applied_index = 1
    for index in range(2, 101):
        log.append(Entry(encode_transactions([transaction("c", index, f"n{index}")]), index, 1))
        if index <= 50:
            machine.apply(log.entries.items[-1])
    log.set_commit_index(100)
    log.sync()
    member_head = _head(machine, log, 50)
    recovered.snapshots.write(member_head, machine.state.take_snapshot())
    log.close()
    again = recover_raft_state(tmp_path, key, bytes)
    assert (again.machine.applied_index, again.machine.state.version) == (50, 49)
    assert (again.log.entries.first_index, again.log.entries.last_index, again.log.commit_index) == (1, 100, 100)
    for entry in again.log.entries.get_range(51, 100):
        again.machine.apply(entry)
    assert again.machine.state.version == 99
    again.log.close()


def _head(machine: object, log: Log, index: int):  # type: ignore[no-untyped-def]
    from swarmbus.raft.core.snapshot import Head

    return Head(index, log.entries.term_at(index) or 0, index - 1, log.membership.get_configuration_at(index))


# -- H4


def acknowledged_by_two(group: Group, leader: Member, term: int) -> bool:
    """Deliver acknowledgments in ``term`` from two followers. Return whether the last entry is then committed."""
    last = leader.log.entries.last_index
    for name in [name for name in FIVE if name != leader.me][:2]:
        leader.receive(NodeId(name), messages.encode(messages.Ack(term, last + 1, False, True)))
    leader.turn()
    return leader.commit_index == last


def test_h4_acknowledgments_from_other_term_are_ignored(five: Group) -> None:
    leader = start_and_write(five)
    five.split(*FIVE)
    five.propose(leader)
    leader.turn()
    assert not acknowledged_by_two(five, leader, leader.term - 1)
    assert acknowledged_by_two(five, leader, leader.term)


# -- H5


def test_h5_new_leader_serves_reads_only_after_own_term_commit(group: Group) -> None:
    leader = start_and_write(group)
    written = leader.commit_index
    group.kill(leader.me)
    group.until(lambda: any(member.is_leader for member in group.members.values()))
    second = next(member for member in group.members.values() if member.is_leader)
    other = follower_of(group, second)
    results: list[int | None] = []
    second.reading.request_read_index(results.append)
    in_flight = group.links[(second.me, other.me)]
    (ping,) = [data for data in in_flight if isinstance(messages.decode(data), messages.ReadPing)]
    other.receive(second.me, ping)
    assert [type(message) for message in group.deliver(other.me, second.me)] == [messages.ReadPong]
    assert results == []
    group.run(0.2)
    assert results[0] is not None
    assert results[0] > written


def test_h5_read_completes_quickly_after_lost_pings(group: Group) -> None:
    leader = start_and_write(group)
    results: list[int | None] = []
    leader.reading.request_read_index(results.append)
    leader.turn()
    for (source, _), queue in group.links.items():
        if source == leader.me:
            queue.clear()
    group.run(0.2)
    assert results == [leader.commit_index]


# -- H6


def test_h6_acks_and_votes_are_sent_only_after_sync(group: Group, tmp_path: Path) -> None:
    checked: list[str] = []

    def on_disk(name: str) -> Log:
        copy = tmp_path / "copy"
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(tmp_path / name, copy)
        return Log(copy, KEY, entropy=bytes)

    def check(source: str, target: str, data: bytes) -> None:
        message = messages.decode(data)
        match message:
            case messages.Ack(success=True):
                assert on_disk(source).entries.last_index >= message.next_index - 1
            case messages.Vote():
                log = on_disk(source)
                assert (log.term, log.vote) == (message.term, target)
            case messages.VoteRequest():
                log = on_disk(source)
                assert (log.term, log.vote) == (message.term, source)
            case _:
                return
        checked.append(type(message).__name__)

    group.on_send = check
    group.start_all()
    leader = group.leader()
    for _ in range(3):
        group.write(leader)
    assert set(checked) == {"Ack", "Vote", "VoteRequest"}


# -- H7


def test_h7_largest_transaction_fits_in_one_message(group: Group) -> None:
    leader = start_and_write(group, writes=1)

    def build(size: int) -> Transaction:
        op = Op(action=Action.CREATE, table=Table.NODE, id="n", object=bytes(size))
        return Transaction(client="c", sequence=1, at=1.0, ops=(op,))

    assert BYTES_MAX < codec.BYTES_MAX
    sizes: list[int] = []
    group.on_send = lambda source, target, data: sizes.append(len(data))
    results: list[TxResult | SwarmError] = []
    leader.proposing.propose(build(BYTES_MAX - estimate_transaction_size(build(0))), results.append)
    group.run(0.3)
    assert isinstance(results[0], TxResult)
    assert BYTES_MAX < max(sizes) <= codec.BYTES_MAX
    assert {member.log.entries.last_index for member in group.members.values()} == {leader.log.entries.last_index}


def test_h7_oversized_transaction_is_rejected_before_append(group: Group) -> None:
    leader = start_and_write(group, writes=1)
    last = leader.log.entries.last_index
    many = tuple(create(Node(id=NodeId(f"n{number}"))) for number in range(OPS_MAX + 1))
    large = (Op(action=Action.CREATE, table=Table.NODE, id="n", object=bytes(BYTES_MAX)),)
    for ops, why in ((many, f"ops: more than {OPS_MAX} operations"), (large, f"ops: more than {BYTES_MAX} bytes")):
        results: list[TxResult | SwarmError] = []
        leader.proposing.propose(Transaction(client="c", sequence=1, at=1.0, ops=ops), results.append)
        assert isinstance(results[0], InvalidArgument)
        assert why in results[0].message
    group.run(0.1)
    assert leader.log.entries.last_index == last


# -- H8


def test_h8_restarted_member_uses_membership_from_log(group: Group) -> None:
    leader = start_and_write(group)
    for joiner in ("d", "e"):
        group.start(joiner, initial_members=[])
        add(group, leader, joiner)
    group.run(0.5)
    pair = [name for name in THREE if name != leader.me]
    for name in pair:
        group.kill(name)
    group.split(leader.me + "de", "".join(pair))
    for name in pair:
        group.start(name)
        assert len(group.members[name].consensus.otherNodes) == 4
    group.run(5)
    assert not any(group.members[name].is_leader for name in pair)
    assert group.leader().me not in pair


def test_joining_node_is_not_admitted_when_desired_role_is_worker(group: Group) -> None:
    leader = start_and_write(group)
    results: list[TxResult | SwarmError] = []
    worker = Node(id=NodeId("d"), role=Role.MANAGER)
    ops = (create(worker), create(Cluster(id=ClusterId("c"))))
    leader.proposing.propose(Transaction(client="c", sequence=1, at=1.0, ops=ops), results.append)
    group.until(lambda: results)
    outcomes: list[SwarmError | None] = []
    for joiner in ("d", "removed"):
        change = MembershipChange(kind=MembershipChangeKind.ADD, member=record(joiner))
        leader.proposing.change_members(change, outcomes.append)
    assert [
        isinstance(outcome, Unavailable) and "desired role is not manager" in str(outcome) for outcome in outcomes
    ] == [
        True,
        True,
    ]
    assert leader.member_ids == set(THREE)


def test_joining_member_with_higher_term_receives_log(group: Group) -> None:
    """The joiner started an election that no peer saw, and was then removed."""
    start_and_write(group)
    log = bootstrapped_log(group.directory / "d", [], entropy=bytes)
    log.set_term(5, "d")
    log.close()
    joiner = group.start("d", initial_members=[])

    def has_log() -> bool:
        leader = group.leader()
        if not leader.observers:
            leader.add_observer(record("d"))
        return leader.term > 5 and joiner.log.entries.last_index == leader.log.entries.last_index

    group.until(has_log)


def test_member_with_higher_term_is_directed_to_fetch_snapshot(group: Group) -> None:
    leader = start_and_write(group)
    offline = follower_of(group, leader)
    group.kill(offline.me)
    log = bootstrapped_log(group.directory / offline.me, [], entropy=bytes)
    log.set_term(5, offline.me)
    log.close()
    for _ in range(3):
        group.write(leader)
    group.run(0.3)
    for member in group.members.values():
        member.log.compact(member.machine.applied_index, keep=0, keep_bytes=0)
    snapshot_requests: list[int] = []
    group.start(offline.me).receiving.on_behind = lambda _leader, index: snapshot_requests.append(index)
    group.until(lambda: snapshot_requests)


def test_member_with_lost_log_does_not_count_toward_quorum_needed_to_remove_another(group: Group) -> None:
    """Its process responds but acknowledges nothing, so the leader would permanently lack a quorum in a group of two."""
    leader = start_and_write(group)
    lost, other = [name for name in THREE if name != leader.me]
    group.kill(lost)
    shutil.rmtree(group.directory / lost)
    group.start(lost, initial_members=[], incarnation="2")
    group.run(0.5)
    outcomes: list[SwarmError | None] = []
    change = MembershipChange(kind=MembershipChangeKind.REMOVE, member=record(other))
    leader.proposing.change_members(change, outcomes.append)
    group.run(2)
    assert [str(outcome) for outcome in outcomes] == [
        "removing this member would leave the remaining members without a quorum"
    ]
    assert leader.ready
    assert leader.proposing.transfer_leadership(None) == other


def add(group: Group, leader: Member, joiner: str) -> None:
    outcomes: list[SwarmError | None] = []
    leader.add_observer(record(joiner))
    group.until(lambda: leader.get_replication_lag(NodeId(joiner)) == 0)
    change = MembershipChange(kind=MembershipChangeKind.ADD, member=record(joiner))
    leader.proposing.change_members(change, outcomes.append)
    group.until(lambda: outcomes)
    assert outcomes == [None]
    leader.drop_observer(NodeId(joiner))


# -- H9


def test_h9_many_conflicting_log_entries_are_repaired_within_few_heartbeats(group: Group, tmp_path: Path) -> None:
    log = bootstrapped_log(tmp_path / "c", THREE, entropy=bytes)
    log.set_term(1, None)
    for index in range(5, 205):
        log.append(Entry(NO_OP, index, 1))
    log.sync()
    log._close_segment()
    for name in ("a", "b"):
        other = bootstrapped_log(tmp_path / name, THREE, entropy=bytes)
        other.set_term(2, None)
        for index in range(5, 205):
            other.append(Entry(NO_OP, index, 2))
        other.sync()
        other._close_segment()
    group.start("a")
    group.start("b")
    leader = group.leader()
    group.start("c")
    group.until(
        lambda: group.members["c"].log.entries.last_index == leader.log.entries.last_index,
        seconds=10 * TIMING.heartbeat_s,
    )


# -- H10


def test_h10_duplicate_vote_counts_once(five: Group) -> None:
    five.start_all()
    one = five.members["a"]
    five.split(*FIVE)
    five.clock.advance(1)
    one.elections.transfer = True
    one.turn()
    assert one.state_name == "candidate"
    for _ in range(3):
        one.receive(NodeId("b"), messages.encode(messages.Vote(one.term, ReportedState())))
        one.turn()
    assert not one.is_leader
    one.receive(NodeId("c"), messages.encode(messages.Vote(one.term, ReportedState())))
    one.turn()
    assert one.is_leader


# -- H11


def test_h11_late_snapshot_is_ignored_when_log_already_covers_it(group: Group) -> None:
    from swarmbus.raft.core.snapshot import SnapshotAssembler, encode_parts

    leader = start_and_write(group)
    follower = follower_of(group, leader)
    assembly = SnapshotAssembler()
    for payload in encode_parts(leader.build_snapshot_header(), leader.machine.state.take_snapshot(), audit=()):
        assembly.add_payload(payload)
    for _ in range(5):
        group.write(leader)
    group.run(0.2)
    last = follower.log.entries.last_index
    assert not follower.install(assembly)
    assert follower.log.entries.last_index == last


# -- H12


def test_h12_corrupt_snapshot_exits_instead_of_starting_empty(tmp_path: Path) -> None:
    key = DataKeyFile(tmp_path / "key", bytes)
    recovered = recover_raft_state(tmp_path, key, bytes)
    recovered.machine.applied_index = 7
    recovered.log.append(Entry(NO_OP, 7, 1))
    recovered.snapshots.write(_head(recovered.machine, recovered.log, 7), recovered.machine.state.take_snapshot())
    recovered.log.close()
    (path,) = (tmp_path / "snapshots").glob("*.snapshot")
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    with pytest.raises(DataLoss) as damage:
        recover_raft_state(tmp_path, key, bytes)
    assert exit_code_from_error(damage.value) is ExitCode.STORE_DAMAGED


# -- H13


def test_h13_leader_does_not_spin_when_follower_needs_snapshot(group: Group) -> None:
    leader = start_and_write(group, writes=30)
    behind = follower_of(group, leader)
    group.kill(behind.me)
    shutil.rmtree(group.directory / behind.me)
    leader.log.compact(leader.machine.applied_index, keep=0, keep_bytes=0)
    group.start(behind.me, initial_members=[])
    sent: list[messages.AnyMessage] = []
    group.on_send = lambda source, target, data: (
        sent.append(messages.decode(data)) if (source, target) == (leader.me, behind.me) else None
    )
    snapshot_requests: list[int] = []
    group.members[behind.me].receiving.on_behind = lambda _leader, index: snapshot_requests.append(index)
    group.run(0.6)
    assert snapshot_requests[0] == leader.log.entries.first_index
    assert len(sent) <= 3 * 0.6 / TIMING.heartbeat_s


def test_h13_leader_keeps_leading_when_former_leader_with_longer_log_needs_snapshot(group: Group) -> None:
    former = start_and_write(group)
    others = "".join(name for name in THREE if name != former.me)
    group.split(former.me, others)
    for _ in range(6):
        group.propose(former)
        former.turn()
    leader = group.leader(only=others)
    group.run(1, only=others)
    for name in others:
        member = group.members[name]
        member.log.compact(member.machine.applied_index, keep=0, keep_bytes=0)
    assert (
        former.commit_index
        < leader.log.entries.first_index
        <= leader.log.entries.last_index
        < former.log.entries.last_index
    )
    snapshot_requests: list[int] = []
    former.receiving.on_behind = lambda _leader, index: snapshot_requests.append(index)
    group.heal()
    group.run(1)
    assert leader.is_leader
    assert snapshot_requests[0] == leader.log.entries.first_index


# -- H14


def test_h14_returning_member_does_not_depose_leader(group: Group) -> None:
    leader = start_and_write(group)
    offline = follower_of(group, leader)
    group.split(offline.me, "".join(name for name in THREE if name != offline.me))
    group.run(10)
    assert offline.term == leader.term
    group.heal()
    group.run(3)
    assert leader.is_leader
    assert {member.term for member in group.members.values()} == {1}


def test_h14_former_transfer_target_does_not_depose_leader_after_partition_heals(group: Group) -> None:
    first = start_and_write(group)
    offline = group.members[first.proposing.transfer_leadership(None)]
    group.until(lambda: offline.ready)
    group.split(offline.me, "".join(name for name in THREE if name != offline.me))
    group.run(10)
    leader, term = group.leader(), group.leader().term
    group.heal()
    group.run(3)
    assert (leader.is_leader, leader.term) == (True, term)


def test_h14_member_with_longest_log_is_elected_despite_lower_term(group: Group) -> None:
    longer = bootstrapped_log(group.directory / "a", THREE, entropy=bytes)
    longer.append(Entry(NO_OP, longer.entries.last_index + 1, 1))
    longer.set_term(1, "a")
    longer.close()
    later = bootstrapped_log(group.directory / "b", THREE, entropy=bytes)
    later.set_term(2, "c")
    later.close()
    group.start("a")
    group.start("b")
    assert group.leader().me == "a", "a must be elected, because c, which b voted for, may never return"


def test_h14_simultaneous_candidates_elect_leader_in_first_election(group: Group) -> None:
    leader = start_and_write(group)
    group.kill(leader.me)
    group.run(0.24)
    for member in group.members.values():
        member.consensus.expire_election_timer()
    group.until(lambda: any(member.ready for member in group.members.values()), seconds=0.15)
    assert {member.term for member in group.members.values()} == {2}


# -- H15


def test_h15_transaction_retried_on_new_leader_applies_once(group: Group) -> None:
    leader = start_and_write(group)
    once = transaction("client", 1, "once")
    first: list[TxResult | SwarmError] = []
    leader.proposing.propose(once, first.append)
    group.until(lambda: first)
    group.kill(leader.me)
    second = group.leader()
    again: list[TxResult | SwarmError] = []
    second.proposing.propose(once, again.append)
    group.until(lambda: again)
    assert again == first
    follower = next(member for member in group.members.values() if member is not second)
    group.until(lambda: "once" in names(follower))
    follower.proposing.propose(once, again.append)
    assert again == [*first, *first], "a retry on another member must return the original results"


# -- H16


def test_h16_unknown_peer_is_ignored_and_reported(group: Group) -> None:
    leader = start_and_write(group)
    unknown_peers: list[tuple[str, str]] = []
    leader.receiving.on_unknown_peer = lambda node_id, reason: unknown_peers.append((node_id, reason))
    leader.receive(NodeId("x"), messages.encode(messages.VoteRequest(99, 999, 99, True, True)))
    leader.turn()
    assert unknown_peers == [("x", "it is not a member")]
    assert leader.is_leader
    assert leader.term == 1


def test_h16_member_with_lost_log_is_treated_as_new_incarnation(group: Group) -> None:
    leader = start_and_write(group)
    lost = follower_of(group, leader).me
    group.kill(lost)
    shutil.rmtree(group.directory / lost)
    unknown_peers: list[tuple[str, str]] = []
    leader.receiving.on_unknown_peer = lambda node_id, reason: unknown_peers.append((node_id, reason))
    group.start(lost, initial_members=[], incarnation="2")
    before = leader.consensus.match_index(NodeId(lost))
    group.run(1)
    assert group.members[lost].state_name == "joining"
    assert (lost, "it has lost its log") in unknown_peers
    assert leader.consensus.match_index(NodeId(lost)) == before


def commit_membership_change(group: Group, kind: MembershipChangeKind, name: str, incarnation: str = "1") -> None:
    """Change the members and wait until that is committed."""
    outcomes: list[object] = []
    change = MembershipChange(kind=kind, member=record(name, incarnation))
    group.leader().proposing.change_members(change, outcomes.append)
    group.until(lambda: outcomes)
    assert outcomes == [None]


def admit_member(group: Group, name: str, incarnation: str = "1") -> None:
    """Start a joiner and make it a member."""
    group.start(name, initial_members=[], incarnation=incarnation)
    leader = group.leader()
    leader.add_observer(record(name, incarnation))
    group.until(lambda: leader.consensus.match_index(NodeId(name)) >= leader.commit_index)
    commit_membership_change(group, MembershipChangeKind.ADD, name, incarnation)
    leader.drop_observer(NodeId(name))


def test_h16_removed_member_with_wiped_disk_rejoins_in_joining_state(group: Group) -> None:
    start_and_write(group)
    gone = follower_of(group, group.leader()).me
    commit_membership_change(group, MembershipChangeKind.REMOVE, gone)
    group.kill(gone)
    shutil.rmtree(group.directory / gone)
    joiner = group.start(gone, initial_members=[], incarnation="2")
    leader = group.leader()
    leader.add_observer(record(gone, "2"))
    group.until(lambda: gone in joiner.log.membership.latest.removed)
    assert joiner.state_name == "joining"


def assert_follows_after_restart(group: Group, offline: str, leader: str) -> None:
    """Make ``leader`` the leader, restart ``offline``, and wait until it has caught up."""
    if group.leader().me != leader:
        group.leader().proposing.transfer_leadership(NodeId(leader))
        group.until(lambda: group.members[leader].ready)
    group.write(group.members[leader], "after")
    group.start(offline, initial_members=[])
    group.until(lambda: "after" in names(group.members[offline]))


def test_h16_restarted_member_follows_leader_that_joined_while_it_was_down(group: Group) -> None:
    offline = follower_of(group, start_and_write(group)).me
    group.kill(offline)
    admit_member(group, "d")
    assert_follows_after_restart(group, offline, "d")


def test_h16_restarted_member_follows_leader_that_was_wiped_and_rejoined_while_it_was_down(five: Group) -> None:
    leader = start_and_write(five)
    offline, wiped = [name for name in FIVE if name != leader.me][:2]
    five.kill(offline)
    five.kill(wiped)
    shutil.rmtree(five.directory / wiped)
    commit_membership_change(five, MembershipChangeKind.REMOVE, wiped)
    admit_member(five, wiped, "2")
    assert_follows_after_restart(five, offline, wiped)


def test_h16_removed_member_with_higher_term_cannot_become_leader(group: Group) -> None:
    leader = start_and_write(group)
    removed, left = [name for name in THREE if name != leader.me]
    commit_membership_change(group, MembershipChangeKind.REMOVE, removed)
    group.run(0.1)
    group.split(leader.me, left)
    group.run(TIMING.election_timeout_max_s)
    member = group.members[left]
    rejected: list[str] = []
    member.receiving.on_unknown_peer = lambda node_id, _reason: rejected.append(node_id)
    term, last = member.term, member.log.entries.last_index
    append = messages.Append(term + 9, last, last, term, [(NO_OP, last + 1, term + 9)])
    member.receive(NodeId(removed), messages.encode(append))
    member.turn()
    assert (member.term, member.log.entries.last_index) == (term, last)
    assert rejected == [removed]


# -- H17


def test_h17_snapshot_is_written_during_writes_without_forking(
    group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(*_arguments: object) -> int:
        raise AssertionError("a child would keep the sockets")

    for name in ("fork", "posix_spawn", "forkpty"):
        monkeypatch.setattr(os, name, forbidden)
    leader = start_and_write(group)
    directory = tmp_path / "snapshots"
    directory.mkdir()
    snapshots = RaftSnapshotStore(directory, KEY, entropy=bytes)
    head, frozen = leader.build_snapshot_header(), leader.machine.state.take_snapshot()
    writing = threading.Thread(target=snapshots.write, args=(head, frozen))
    writing.start()
    for _ in range(20):
        group.write(leader)
    writing.join(scaled(10))
    loaded = snapshots.load(head.index)
    assert (loaded.state.version, len(loaded.state)) == (10, 10)
    assert leader.machine.state.version == 30


# -- H18


def test_h18_malformed_operation_returns_error_without_crashing(group: Group) -> None:
    leader = start_and_write(group)
    nonsense = Transaction(
        client="c", sequence=1, at=1.0, ops=(Op(action=Action.CREATE, table=Table.NODE, id="n", object=b"\xc1"),)
    )
    results: list[TxResult | SwarmError] = []
    leader.proposing.propose(nonsense, results.append)
    group.until(lambda: results)
    assert isinstance(results[0], TxResult)
    assert results[0].conflict is not None
    assert results[0].conflict.reason is ConflictReason.MALFORMED
    assert group.write(leader, "after").conflict is None
    assert "after" in names(leader)


# -- H19


def test_h19_full_disk_stops_member_without_losing_synced_entries(tmp_path: Path) -> None:
    log = Log(tmp_path, KEY, entropy=bytes)
    log.append(Entry(NO_OP, 1, 0))
    log.close()
    log = Log(tmp_path, KEY, entropy=bytes)
    log.append(Entry(NO_OP, 2, 1))
    (tmp_path / "000000000002.new").symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space") as full:
        log.sync()
    assert full.value.errno == errno.ENOSPC
    assert exit_code_from_error(full.value) is ExitCode.DISK_FULL
    log._close_segment()
    assert Log(tmp_path, KEY, entropy=bytes).entries.last_index == 1


# -- H20


def test_h20_pysyncobj_journal_pipe_queue_and_callbacks_are_unused(group: Group) -> None:
    leader = start_and_write(group, writes=100)
    follower = follower_of(group, leader)
    follower.proposing.propose(transaction("c", 1, "n"), lambda _: None)
    group.split(leader.me, "".join(sorted(set(THREE) - {leader.me})))
    leader.proposing.propose(transaction("c", 2, "m"), lambda _: None)
    group.run(2)
    assert not leader.is_leader
    for member in group.members.values():
        held = vars(member.consensus)
        assert "_SyncObj__pipeNotifier" not in held
        assert not held["_SyncObj__commandsWaitingCommit"]
        assert not held["_SyncObj__commandsWaitingReply"]
        assert not len(held["_SyncObj__commandsQueue"]._FastQueue__queue)
