"""Tests the remedy for an application that writes to SQLite after its database was detached."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.task_reports import find_unsaved_database_issues
from swarmbus.features.databases.core import detached
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from tests.unit.applications.test_log_hints import ATTACHED, BARE, DATABASE


@pytest.mark.parametrize(
    ("spec", "previous", "owner", "is_suggested"),
    [
        (BARE, ATTACHED, "", True),
        (BARE, BARE, "shop", True),
        (BARE, BARE, "blog", False),
        (ATTACHED, BARE, "shop", False),
    ],
)
def test_unsaved_database_issue_suggests_detached_database(
    monkeypatch: pytest.MonkeyPatch, spec: ServiceSpec, previous: ServiceSpec, owner: str, is_suggested: bool
) -> None:
    monkeypatch.setattr(detached, "read_database", lambda _: replace(DATABASE, stack=owner))
    service, context = Service(id=ServiceId("s"), spec=spec, previous_spec=previous), Mock()
    context.view.services = {service.id: service}
    context.task_reports.databases.list_results.return_value = [(Mock(meta=Mock(created_at=1.0)), ["db.sqlite3"])]
    context.task_reports.databases.list_files.return_value = []
    (issue,) = find_unsaved_database_issues(context, service)
    assert issue.remedy.startswith("database pg is not attached; run `swarmctl db attach pg shop`") is is_suggested
    assert "PERSISTENT_PATHS" in issue.remedy
