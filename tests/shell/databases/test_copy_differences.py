"""The settings that a copy of a database inherits, and the differences that it reports."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import inheritance
from swarmbus.features.databases.records import Access, Database, Engine, Instance, Role
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.databases.workflows.differences import inspect_copy
from tests.support.running import run_async

NEW = Database(name="copy", engine=Engine.POSTGRES, instance=Instance(major_version=18, data_volume="v"), port=1)
SOURCE = replace(
    NEW, name="shop", roles={"bi": Role(access=Access.READ)}, settings={"work_mem": "8MB"}, locale="sv", is_public=True
)


def test_copy_inherits_configuration_and_reports_missing_access() -> None:
    copy = inheritance.inherit_settings(SOURCE, NEW)
    assert copy == replace(SOURCE, name="copy", is_public=False)
    assert "copy has no public port" in next(inheritance.describe_differences(SOURCE, copy))
    assert not list(inheritance.describe_promotion(copy, SOURCE))


def test_promotion_and_dump_report_lost_configuration() -> None:
    configuration, locale = inheritance.describe_promotion(SOURCE, NEW)
    assert configuration.endswith("setting work_mem, role bi")
    assert locale.endswith("from C to sv")
    assert [each.rpartition(": ")[2] for each in inheritance.describe_dump(SOURCE)] == ["bi", "work_mem"]


@pytest.mark.parametrize(
    ("output", "locale", "warning"),
    [(b'["sv", ["a"]]', "sv", "empty in copy: a"), (b'["{{x}}", ["\\u001bb"]]', "", ": b"), (b"?", "", "cannot check")],
)
def test_restore_reports_unlogged_tables_and_finds_locale(
    monkeypatch: pytest.MonkeyPatch, output: bytes, locale: str, warning: str
) -> None:
    monkeypatch.setattr(lifecycle, "run_in_server", AsyncMock(return_value=output))
    warnings: list[str] = []
    assert run_async(inspect_copy(Mock(), NEW, warnings.append, is_restored=True)) == locale
    assert warning in warnings[0]
