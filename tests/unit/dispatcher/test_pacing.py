"""Tests that only large clusters get longer heartbeat periods."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.base.pacing import get_heartbeat_period_s
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from tests.support.simulated.convergence import a_node


@pytest.mark.parametrize(("nodes", "period_s"), [(3, 5.0), (500, 5.0), (2000, 20.0)])
def test_heartbeat_period_grows_with_large_cluster(nodes: int, period_s: float) -> None:
    state = StoreState()
    for number in range(1, nodes + 1):
        state.apply(Transaction(client="test", sequence=number, at=0.0, ops=(create(a_node(f"n{number}")),)))
    assert get_heartbeat_period_s(state) == period_s
