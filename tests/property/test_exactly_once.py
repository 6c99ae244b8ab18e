"""A transaction takes effect once, however late, often, or out of order it is attempted, and retries get the original
result.
"""

from __future__ import annotations

import random

import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.state.sessions import IN_FLIGHT_MAX, RESULTS_MAX
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import ANY_VERSION, Transaction, TxResult, build_update_op, create

STEPS = 12_000
NODE = Node(id=NodeId("n"))


def write(sequence: int, unanswered_from: int) -> Transaction:
    """Return a transaction that would take effect every time that it is applied."""
    ops = (build_update_op(NODE, base=ANY_VERSION),)
    return Transaction(client="c", sequence=sequence, at=1.0, ops=ops, unanswered_from=unanswered_from)


@pytest.mark.parametrize("acknowledges", [True, False], ids=["acknowledges-responses", "no-acknowledgments"])
@pytest.mark.parametrize("seed", range(2))
def test_in_flight_transactions_apply_once_when_retried_in_any_order(seed: int, acknowledges: bool) -> None:
    """Attempts are applied late, repeatedly, and out of order, even after their response.

    The client stays within its window.
    """
    rng = random.Random(seed)
    state = StoreState()
    state.apply(Transaction(client="another", sequence=1, at=1.0, ops=(create(NODE),)))
    in_flight: dict[int, Transaction] = {}
    results: dict[int, TxResult] = {}
    newest = 0
    old: list[Transaction] = []
    for _ in range(STEPS):
        oldest = min(in_flight, default=newest + 1)
        if newest + 1 - oldest < IN_FLIGHT_MAX and rng.random() < 0.5:
            newest += 1
            in_flight[newest] = write(newest, min(oldest, newest) if acknowledges else 0)
        late = bool(old) and rng.random() < 0.1
        sequence = rng.choice(list(in_flight)[-50:]) if in_flight else 0
        attempt = rng.choice(old) if late else in_flight.get(sequence)
        if attempt is None:
            continue
        known = results.get(attempt.sequence)
        version = state.version
        result, changes = state.apply(attempt)
        if known is None:
            assert (result, len(changes)) == (TxResult(version=version + 1), 1), f"seed {seed}"
            results[attempt.sequence] = result
        else:
            assert (state.version, changes) == (version, ()), f"seed {seed}"
            assert late or result == known, f"seed {seed}"
        if not late and rng.random() < 0.6:
            old.append(in_flight.pop(attempt.sequence))
    assert state.version == len(results) + 1 > RESULTS_MAX + 1
