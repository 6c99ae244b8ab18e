"""Tests the output of a release that fails after a database was attached."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.features.databases.cli.attach import attach_new_database
from swarmbus.features.databases.workflows import attachments
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStatus, ReleaseStep
from swarmbus.releases.core.rollout.failures import StartupFailed, encode_error
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout.failure_reports import describe_failure
from tests.unit.applications.test_log_hints import ATTACHED, BARE, REFUSED


def test_hints_use_failed_spec_after_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.releases.workflows.rollout.failure_reports.is_app_process", lambda _: True)
    context = Mock()
    context.client.last_log_lines = AsyncMock(return_value=[REFUSED])
    context.client.tasks.get = AsyncMock(side_effect=NotFound("removed"))
    service = Service(id=ServiceId("s"), spec=BARE)
    plan = ReleasePlan(stack="shop", steps=(ReleaseStep(verb=PlanAction.UPDATE, name=service.name, spec=ATTACHED),))
    failure: Any = SimpleNamespace(task_id="t", crashes=1, progress=Mock(job=None))
    error = asyncio.run(describe_failure(context, service, failure, plan))
    assert "doesn't use the address of database pg" in "\n".join(error.__notes__)


@pytest.mark.parametrize("state", [ReleaseState.FAILED, ReleaseState.ROLLED_BACK])
def test_error_is_printed_at_once_and_only_undone_attachment_is_suggested_again(
    monkeypatch: pytest.MonkeyPatch, state: ReleaseState
) -> None:
    context, error = Mock(), StartupFailed("shop_web: failed")

    async def fail(*_: object, deployment: Deployment, **__: object) -> None:
        deployment.observer.on_service_failed("shop_web", error)
        context.output.print_error.assert_called_once_with("shop_web: failed")
        deployment.status = ReleaseStatus(state=state, errors=(encode_error(error, "shop_web"),))

    monkeypatch.setattr(attachments, "attach_database", fail)
    assert asyncio.run(attach_new_database(context, "pg", "shop", ())) == 1
    assert ("db attach pg shop" in str(context.output.mock_calls)) == (state is ReleaseState.ROLLED_BACK)
