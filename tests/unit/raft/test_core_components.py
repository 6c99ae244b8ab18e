"""Tests the small pure Raft components: entries, frames, append repair, send window, reads, queue, ring, and snapshots."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import StoredObjectChange, Transaction, create
from swarmbus.raft.core import frames, records
from swarmbus.raft.core.entries import NO_OP, Entry, InMemoryLog
from swarmbus.raft.core.members import MembershipConfiguration
from swarmbus.raft.core.messages import Append
from swarmbus.raft.core.outbox import InflightEntries
from swarmbus.raft.core.queue import ProposalQueue
from swarmbus.raft.core.reads import LeaderState, ReadIndex
from swarmbus.raft.core.repair import compute_resume_index, sanitize_append
from swarmbus.raft.core.snapshot import CorruptSnapshotError, Head, SnapshotAssembler, encode_parts
from swarmbus.raft.core.watch_buffer import WatchRingBuffer
from swarmbus.raft.shell.compaction import is_snapshot_worthwhile

ABC = frozenset(map(NodeId, "abc"))


def entries(*terms: int, first: int = 1) -> InMemoryLog:
    log = InMemoryLog()
    for index, term in enumerate(terms, start=first):
        log.append(Entry(NO_OP, index, term))
    return log


def append(log: InMemoryLog, prev: int, last: int, *, term: int = 1, commit: int = 0) -> Append:
    return Append(term, commit, prev, log.term_at(prev) or 0, list(log.get_range(prev + 1, last)))


# -- entries


def test_raft_log_tracks_index_range_terms_and_byte_size() -> None:
    log = entries(1, 1, 2, first=5)
    assert (log.first_index, log.last_index, log.last_term, log.bytes) == (5, 7, 2, 3)
    assert [log.term_at(index) for index in (4, 5, 7, 8)] == [None, 1, 2, None]
    log.drop_before(6)
    log.truncate_from(7)
    assert (log.first_index, log.last_index, log.bytes) == (6, 6, 1)


def test_log_compaction_never_drops_last_entry() -> None:
    log = entries(1, 1, 1)
    log.drop_before(99)
    assert (log.first_index, log.last_index) == (3, 3)


def test_log_entries_retained_after_compaction_are_limited_by_count_and_bytes() -> None:
    log = InMemoryLog()
    for index in range(1, 101):
        log.append(Entry(bytes(100), index, 1))
    assert log.find_tail_start_index(90, 10, 1 << 20) == 80
    assert log.find_tail_start_index(90, 50, 1000) == 80
    assert log.find_tail_start_index(90, 500, 1 << 20) == 1


# -- frames


def packed(*payloads: bytes) -> bytes:
    return b"".join(frames.pack_frame(sequence, payload) for sequence, payload in enumerate(payloads))


def test_partially_written_last_log_frame_is_not_treated_as_corruption() -> None:
    data = packed(b"one", b"two")
    scan = frames.scan_frames(data[:-1], 0, 0)
    assert [bytes(frame.payload) for frame in scan.frames] == [b"one"]
    assert not scan.damaged


def test_invalid_log_frame_followed_by_valid_frame_is_treated_as_corruption() -> None:
    data = bytearray(packed(b"one", b"two", b"three"))
    data[frames.HEADER_BYTES] ^= 1
    assert frames.scan_frames(bytes(data), 0, 0).damaged


def test_corrupt_frame_length_is_detected_when_valid_frames_follow() -> None:
    data = bytearray(packed(b"one", b"two"))
    data[5] ^= 0xFF
    assert frames.scan_frames(bytes(data), 0, 0).damaged


def test_log_records_are_batched_into_size_limited_frames() -> None:
    items = [bytes(3 << 20)] * 7
    sizes = [len(payload) for payload in records.batch_into_frame_payloads(items)]
    assert sum(sizes) == 21 << 20
    assert max(sizes) <= records.PAYLOAD_BYTES
    assert list(records.batch_into_frame_payloads([])) == []


def test_invalid_log_record_is_rejected_during_replay() -> None:
    with pytest.raises(records.CorruptRecordError):
        records.Recovered().replay_frame(b"\x09\x00\x00\x00\x00")


# -- repair


def test_append_entries_skips_existing_entries_and_keeps_new_ones() -> None:
    leader, mine = entries(1, 1, 1, 1), entries(1, 1)
    repaired = sanitize_append(mine, 0, append(leader, 1, 4))
    assert (repaired.prev_index, [entry.index for entry in repaired.entries]) == (2, [3, 4])


def test_follower_keeps_but_does_not_acknowledge_entries_beyond_those_that_leader_verified() -> None:
    log = entries(1, 1, 1, 1)
    repaired = sanitize_append(log, 0, append(log, 1, 2, commit=9))
    assert (repaired.prev_index, repaired.verified, repaired.commit_index) == (4, 2, 2)


def test_append_entries_truncates_log_from_first_conflicting_entry() -> None:
    leader, mine = entries(1, 1, 2), entries(1, 1, 1, 1)
    repaired = sanitize_append(mine, 2, append(leader, 1, 3, term=2))
    assert (repaired.prev_index, [entry.index for entry in repaired.entries]) == (2, [3])


def test_append_entries_conflicting_with_committed_entry_raises_data_loss() -> None:
    leader, mine = entries(1, 2, 2), entries(1, 1, 1)
    with pytest.raises(DataLoss, match="entry 2 is committed on this manager, but the other managers continued"):
        sanitize_append(mine, 3, append(leader, 1, 3, term=2))


def test_replication_resumes_after_commit_index_when_append_is_rejected() -> None:
    log = entries(1, 1, 1, 1, 1)
    assert compute_resume_index(log, 2, 5) == 3
    assert compute_resume_index(log, 2, 9) == 9


# -- window


def test_leader_does_not_resend_entries_already_in_flight() -> None:
    log = entries(1, 1, 1, 1, 1)
    window = InflightEntries(0.05)
    assert window.drop_already_sent_entries(append(log, 1, 3), log, 0.0) == append(log, 1, 3)
    assert window.drop_already_sent_entries(append(log, 1, 5), log, 0.0) == append(log, 3, 5)
    assert window.drop_already_sent_entries(append(log, 1, 5), log, 0.01) is None
    assert window.drop_already_sent_entries(append(log, 1, 5), log, 0.06) == append(log, 5, 5)


def test_leader_sends_new_commit_index_even_without_new_entries() -> None:
    log = entries(1, 1, 1)
    window = InflightEntries(0.05)
    window.drop_already_sent_entries(append(log, 1, 3), log, 0.0)
    assert window.drop_already_sent_entries(append(log, 3, 3, commit=3), log, 0.0) == append(log, 3, 3, commit=3)


def test_leader_resends_in_flight_entries_after_connection_loss() -> None:
    log = entries(1, 1, 1)
    window = InflightEntries(0.05)
    window.drop_already_sent_entries(append(log, 1, 3), log, 0.0)
    window.reset()
    assert window.drop_already_sent_entries(append(log, 1, 3), log, 0.0) == append(log, 1, 3)


# -- reads


def leading(term: int | None = 3, commit: int = 7, commit_term: int = 3) -> LeaderState:
    return LeaderState(term=term, commit_index=commit, commit_term=commit_term)


def test_read_index_requires_quorum_in_current_term() -> None:
    reads = ReadIndex(NodeId("a"), timeout_s=2, retry_s=0.06)
    results: list[int | None] = []
    reads.enqueue_read(results.append)
    number = reads.start_round(leading(), 0.0)
    assert number is not None
    reads.complete_finished_rounds(leading(), ABC, 0.0)
    reads.record_ping_response(NodeId("b"), 2, number)
    reads.record_ping_response(NodeId("x"), 3, number)
    reads.complete_finished_rounds(leading(), ABC, 0.0)
    assert results == []
    reads.record_ping_response(NodeId("b"), 3, number)
    reads.complete_finished_rounds(leading(), ABC, 0.0)
    assert results == [7]


def test_read_index_retries_pings_and_later_acknowledgment_confirms_earlier_reads() -> None:
    reads = ReadIndex(NodeId("a"), timeout_s=2, retry_s=0.06)
    results: list[int | None] = []
    reads.enqueue_read(results.append)
    assert reads.start_round(leading(), 0.0) == 1
    assert reads.start_round(leading(), 0.05) is None
    assert reads.start_round(leading(), 0.06) == 1
    reads.enqueue_read(results.append)
    assert reads.start_round(leading(), 0.07) == 2
    reads.record_ping_response(NodeId("b"), 3, 2)
    reads.complete_finished_rounds(leading(), ABC, 0.08)
    assert results == [7, 7]
    assert reads.start_round(leading(), 9.0) is None


def test_ack_of_earlier_ping_does_not_confirm_later_read() -> None:
    reads = ReadIndex(NodeId("a"), timeout_s=2, retry_s=0.06)
    results: list[int | None] = []
    reads.enqueue_read(lambda _: None)
    first = reads.start_round(leading(), 0.0)
    reads.enqueue_read(results.append)
    reads.start_round(leading(), 0.01)
    assert first is not None
    reads.record_ping_response(NodeId("b"), 3, first)
    reads.complete_finished_rounds(leading(), ABC, 0.02)
    assert results == []


def test_read_index_waits_for_commit_in_leader_term() -> None:
    reads = ReadIndex(NodeId("a"), timeout_s=2, retry_s=0.06)
    results: list[int | None] = []
    reads.enqueue_read(results.append)
    reads.start_round(leading(commit_term=2), 0.0)
    reads.complete_finished_rounds(leading(commit_term=2), frozenset({NodeId("a")}), 0.0)
    assert results == []
    reads.complete_finished_rounds(leading(), frozenset({NodeId("a")}), 0.0)
    assert results == [7]


def test_read_index_fails_on_lost_leadership_or_timeout() -> None:
    for later, now in ((leading(term=4), 0.0), (leading(term=None), 0.0), (leading(), 3.0)):
        reads = ReadIndex(NodeId("a"), timeout_s=2, retry_s=0.06)
        results: list[int | None] = []
        reads.enqueue_read(results.append)
        reads.start_round(leading(), 0.0)
        reads.complete_finished_rounds(later, ABC, now)
        assert results == [None]


# -- queue


def proposal(sequence: int, size: int = 0) -> Transaction:
    node = Node(id=NodeId(f"n{sequence}"), remote_addr="x" * size)
    return Transaction(client="c", sequence=sequence, at=0.0, ops=(create(node),))


def test_proposal_batch_is_limited_by_size() -> None:
    queue = ProposalQueue()
    for sequence in range(10):
        assert queue.put(proposal(sequence, 1000), 1000)
    assert [len(queue.next_batch(3000)), len(queue.next_batch(10)), len(queue.next_batch())] == [3, 1, 6]


def test_full_proposal_queue_rejects_proposals() -> None:
    queue = ProposalQueue(bytes_max=2000)
    assert queue.put(proposal(1, 1500), 1500)
    assert not queue.put(proposal(2, 1500), 1500)
    queue.next_batch()
    assert queue.put(proposal(2, 1500), 1500)


# -- ring


def test_watch_event_buffer_is_size_limited_and_tracks_resumable_versions() -> None:
    ring = WatchRingBuffer(bytes_max=3000)
    for version in range(1, 11):
        ring.append(version, (StoredObjectChange(action=create(Node(id=NodeId("n"))).action, table="node", id="n"),))  # type: ignore[arg-type]
    assert (ring.oldest_resumable_version, ring.newest_version) == (5, 10)
    assert [ring.can_resume_from(version) for version in (4, 5, 10, 11)] == [False, True, True, False]
    assert ring.get_transaction_after(5)[0] == 6


def test_watch_event_buffer_shrinks_gradually_to_target_size() -> None:
    ring = WatchRingBuffer(bytes_max=60_000)
    sizes = []
    for version in range(1, 131):
        if version == 101:
            ring.set_target_size(6000)
        ring.append(version, (StoredObjectChange(action=create(Node(id=NodeId("n"))).action, table="node", id="n"),))  # type: ignore[arg-type]
        sizes.append(ring.newest_version - ring.oldest_resumable_version)
    assert sizes[99:103] == [100, 97, 94, 91]
    assert sizes[-1] == 10


def test_snapshot_is_taken_when_log_outgrows_state_but_at_most_once_per_minute() -> None:
    assert is_snapshot_worthwhile(5 << 20, 1 << 20, 61)
    assert not is_snapshot_worthwhile(5 << 20, 1 << 20, 59)
    assert not is_snapshot_worthwhile(3 << 20, 1 << 20, 61)
    assert not is_snapshot_worthwhile(5 << 20, 3 << 20, 61)


# -- snapshots


def snapshot() -> tuple[list[bytes], StoreState]:
    state = StoreState()
    for sequence in range(500):
        state.apply(proposal(sequence, 1000))
    return list(
        encode_parts(Head(9, 2, state.version, MembershipConfiguration()), state.take_snapshot(), audit=())
    ), state


def test_snapshot_round_trips_state_and_sessions() -> None:
    payloads, state = snapshot()
    assembly = SnapshotAssembler()
    for payload in payloads:
        assembly.add_payload(payload)
    assert assembly.whole
    assert list(assembly.state.iter_objects_as_creates()) == list(state.iter_objects_as_creates())
    assert assembly.state.version == state.version
    assert assembly.state.apply(proposal(3, 1000)) == state.apply(proposal(3, 1000))


@pytest.mark.parametrize("missing", [0, 1, -1])
def test_snapshot_with_missing_chunk_is_incomplete(missing: int) -> None:
    payloads, _ = snapshot()
    del payloads[missing]
    assembly = SnapshotAssembler()
    try:
        for payload in payloads:
            assembly.add_payload(payload)
    except CorruptSnapshotError:
        return
    assert not assembly.whole


def test_busy_leader_pings_only_the_last_quorum_until_the_retry_interval_passes() -> None:
    a, b, c = sorted(ABC)
    reads, results = ReadIndex(a, timeout_s=2, retry_s=0.1), []
    leading = LeaderState(term=1, commit_index=7, commit_term=1)

    def ping(now: float, members: frozenset[NodeId] = ABC) -> tuple[int, list[NodeId]]:
        return reads.start_round(leading, now), reads.choose_ping_recipients(members, now)

    def respond(member: NodeId, number: int, now: float) -> None:
        reads.record_ping_response(member, 1, number)
        reads.complete_finished_rounds(leading, ABC, now)

    reads.enqueue_read(results.append)
    assert ping(10) == (1, [b, c])
    respond(c, 1, 10)
    reads.enqueue_read(results.append)
    assert ping(10.01) == (2, [c])
    assert ping(10.12) == (2, [b, c]), "c has failed, so the retry must include b"
    respond(b, 2, 10.12)
    assert results == [7, 7]
    assert reads.choose_ping_recipients(ABC, 10.13) == [b]
    assert reads.choose_ping_recipients(ABC - {b}, 10.13) == [c]
    assert reads.choose_ping_recipients(ABC | {NodeId("d")}, 10.13) == [b, c, "d"]
