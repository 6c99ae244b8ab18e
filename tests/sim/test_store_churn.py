"""Managers join, leave, crash, move, lose their disks, and return after removal. No acknowledged write is lost, and
they converge.

``python -m tests.sim.churn`` simulates a whole day. ``TEST_SEED`` selects another run here.
"""

from __future__ import annotations

import pytest

from tests.sim.churn import ACTS, churn
from tests.support.seeds import SEED, limit_examples


@pytest.mark.timeout(900)
def test_manager_churn_loses_no_writes() -> None:
    minutes = limit_examples(60, ci=25)
    result = churn(SEED, hours=minutes / 60)
    assert result.failure is None, f"seed {SEED}: {result.why}"
    assert len(result.seen) >= len(set(ACTS)) - 1, f"seed {SEED}: only {result.seen}"
    assert result.commits > 200
