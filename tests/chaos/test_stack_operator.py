"""Costly templates, labels, and patterns from a stack's operator never cost the cluster its leader.

TEST_SEED selects other requests. For a long run with three managers, see ``odd_operator.py``.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from pathlib import Path

import pytest

from swarmbus.client.build import service_spec
from tests.chaos.odd_worker import restarts_of
from tests.chaos.stack_operator import ACCEPTED, StackOperator, create_stack_operator, leader_losses
from tests.support.nodes.swarm import Swarm
from tests.support.seeds import SEED

REQUESTS = 60
pytestmark = pytest.mark.chaos


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="overlay networks need root")
def test_leader_does_not_crash_or_stall_on_expensive_requests_from_stack_scoped_user(tmp_path: Path) -> None:
    outcomes, replay = Counter[str](), f"TEST_SEED={SEED}"
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        credential = create_stack_operator(node, tmp_path / "credential")
        asyncio.run(StackOperator(random.Random(SEED), outcomes).run(credential, lambda: outcomes.total() < REQUESTS))
        with node.client() as client:
            client.services.create(service_spec("after", driver="fake"))
            client.services.wait("after")
        assert leader_losses([node]) == set(), replay
        assert restarts_of(node) == 0, replay
        assert sum("dispatcher started acting as leader" in line for line in node.lines) == 1, replay
    results = {each.partition(" ")[2] for each in outcomes}
    assert results.isdisjoint({"Internal", "Unavailable", "DeadlineExceeded"}), (replay, outcomes)
    assert outcomes[f"deploy_service {ACCEPTED}"] > 5 < outcomes["deploy_service InvalidArgument"], (replay, outcomes)
