"""Tests the database steps of a stack's plan, which scripts read."""

from __future__ import annotations

from swarmbus.features.databases.workflows.stack_plan import _Step
from tests.unit.applications.test_log_hints import DATABASE


def test_create_step_has_only_major_version() -> None:
    assert _Step(None, DATABASE).describe().why == f"postgres:{DATABASE.instance.major_version}, empty"
