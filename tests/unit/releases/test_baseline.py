"""Tests what a release records about the version that it replaces."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from swarmbus.kit.model.releases.records import ReleaseStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.releases.core.rollout import baseline
from swarmbus.releases.core.rollout.precedent import Precedent


@pytest.mark.parametrize(("started_at", "never_worked"), [(1.0, ()), (1e6, ("web",))])
def test_service_with_steady_replica_has_worked(
    monkeypatch: pytest.MonkeyPatch, started_at: float, never_worked: tuple[str, ...]
) -> None:
    monkeypatch.setattr(baseline, "_is_down", lambda *_: True)
    monkeypatch.setattr(baseline, "is_unscheduled_job", lambda _: True)
    monkeypatch.setattr(baseline, "get_canary_status", lambda _: None)
    running = Mock(attempt=3, status=Mock(state=TaskState.RUNNING, applied_at=started_at))
    snapshot = Mock(
        at=1e6, services={"web": Mock()}, tasks={"web": [running, Mock(status=Mock(state=TaskState.FAILED))]}
    )
    step, precedent = Mock(), Precedent(always_failed=frozenset({"web"}))
    step.name = "web"
    status = baseline.with_baseline(ReleaseStatus(), Mock(steps=[step]), precedent, snapshot, ())
    assert status.never_worked == never_worked
