"""Tests that a retried transaction applies at most once, and that its result is available while the client may retry."""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.sessions import CLIENTS_MAX, RESULTS_MAX, ClientSessionTable
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import ConflictReason, Transaction, TxResult, create


def write(sequence: int, unanswered_from: int = 0) -> Transaction:
    ops = (create(Node(id=NodeId(f"n{sequence}"))),)
    return Transaction(client="c", sequence=sequence, at=1.0, ops=ops, unanswered_from=unanswered_from)


def test_acknowledged_transaction_is_evicted_from_cache_but_never_applied_again() -> None:
    state = StoreState()
    first = write(1)
    state.apply(first)
    state.apply(write(2, unanswered_from=2))
    assert state.sessions.get_stored_result("c", 1) is None
    version = state.version
    again, changes = state.apply(first)
    assert (state.version, changes) == (version, ())
    assert again.conflict is not None
    assert again.conflict.reason is ConflictReason.REPEATED


def test_out_of_order_transaction_is_not_treated_as_duplicate() -> None:
    state = StoreState()
    state.apply(write(2, unanswered_from=1))
    result, _ = state.apply(write(1, unanswered_from=1))
    assert result == TxResult(version=2)


def test_newest_transaction_results_stay_cached_when_client_never_acknowledges() -> None:
    state = StoreState()
    for sequence in range(RESULTS_MAX + 5):
        state.apply(Transaction(client="c", sequence=sequence, at=1.0, ops=()))
    assert [state.sessions.is_result_evicted("c", sequence) for sequence in (4, 5)] == [True, False]
    assert state.sessions.get_stored_result("c", 5) is not None


def test_snapshot_preserves_client_sessions() -> None:
    state = StoreState()
    state.apply(write(7, unanswered_from=7))
    loaded = ClientSessionTable()
    loaded.load(state.sessions.dump())
    assert loaded.get_stored_result("c", 7) == TxResult(version=1)
    assert loaded.is_result_evicted("c", 6)
    assert loaded.dump() == state.sessions.dump()


def test_deduplication_table_records_highest_store_version_that_it_has_evicted() -> None:
    state = StoreState()
    wrote: dict[str, int] = {}
    for number in range(CLIENTS_MAX + 9):
        ops = (create(Node(id=NodeId(f"n{number // 2}"))),)  # every second transaction conflicts
        result, _ = state.apply(Transaction(client=f"c{number}", sequence=1, at=1.0, ops=ops))
        if result.conflict is None:
            wrote[f"c{number}"] = result.version
        evicted = [version for client, version in wrote.items() if state.sessions.get_stored_result(client, 1) is None]
        assert max(evicted, default=0) <= state.sessions.eviction_watermark
        if number < CLIENTS_MAX - 1:
            assert state.sessions.eviction_watermark == 0
    assert evicted
    assert state.sessions.eviction_watermark < 9
