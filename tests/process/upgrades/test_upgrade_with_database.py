"""An application and a highly available database from the previous version keep serving during and after an upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.loaded_upgrade import DATABASE, MANAGERS, WEB, prepare_previous_version, upgrade_under_load

pytestmark = [pytest.mark.system, pytest.mark.netns, pytest.mark.timeout(1800)]


def test_upgrade_from_previous_version_loses_no_row_and_no_request(tmp_path: Path) -> None:
    if reason := prepare_previous_version(tmp_path):
        pytest.skip(f"UPGRADES ARE UNTESTED: {reason}")
    result = upgrade_under_load(tmp_path, workers=0, pause_s=0.5)
    assert result.acknowledged
    assert result.lost == result.lost_in_restore == set()
    failures = {step.command: step.failures for step in result.steps if step.failures}
    # That release has a TCP port, so each gateway closes its idle HTTP connection. This client doesn't reconnect.
    closed = failures.pop("deploy --rollback", [])
    assert len(closed) <= MANAGERS
    assert all("kept connection" in each for each in closed)
    assert failures == {}
    upgrade, *releases, database_update = result.steps
    assert (upgrade.retried, upgrade.replaced_tasks) == (0, {})
    assert (database_update.replaced_tasks[DATABASE], database_update.replaced_tasks[WEB]) == (3, 0)
    assert [(each.retried, each.replaced_tasks) for each in releases] == [(0, {WEB: 3})] * 3
