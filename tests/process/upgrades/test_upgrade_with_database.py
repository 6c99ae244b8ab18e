"""A database that the previous version deployed keeps serving its clients during an upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release, mark_as_older
from tests.support.nodes.loaded_upgrade import CAN_RUN, REQUIREMENTS, upgrade_under_load

pytestmark = [pytest.mark.process, pytest.mark.timeout(900), pytest.mark.skipif(not CAN_RUN, reason=REQUIREMENTS)]


def test_upgrade_from_previous_version_loses_no_row_and_no_new_connection(tmp_path: Path) -> None:
    if error := export_previous_release(tmp_path, PREVIOUS_COMMIT):
        pytest.skip(f"UPGRADES ARE UNTESTED: needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}")
    mark_as_older(tmp_path / "swarmbus")  # Right after a release, the checkout has the same code.
    result = upgrade_under_load(tmp_path, managers=1, workers=1, pause_s=0.1)
    assert result.rows.acknowledged
    assert result.lost_rows == set()
    assert result.rows.failures == []
    assert result.requests.failures == []
    assert result.requests.responses.keys() == {"v1"}
    assert result.replaced_tasks == set()
