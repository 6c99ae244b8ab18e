"""Applies the database commands and ordinary mistakes to the reference workload, while a customer places orders."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from tests.reference.database_edits import draw_database_year, list_major_versions, play_database_year
from tests.reference.edits import Year
from tests.reference.known_failures import check_year
from tests.reference.real import RealCluster, missing
from tests.support.nodes.wired_swarm import WiredSwarm
from tests.support.seeds import SEED
from tests.support.third_party.database_runtimes import download_runtime

pytestmark = [pytest.mark.netns, pytest.mark.system]


def play(directory: Path, node_count: int, year: Year) -> None:
    if reason := missing(containers=False):
        pytest.skip(reason)
    for version in list_major_versions(year):
        download_runtime(Engine.POSTGRES, version)  # The hosts can't reach a package channel.
    with WiredSwarm(directory, node_count) as hosts:
        check_year(*RealCluster(hosts, directory, stack_file="managed.yaml").play(year, play_database_year))


@pytest.mark.timeout(600)
def test_managed_database_keeps_rows_through_promotion_rollback_and_stack_removal(tmp_path: Path) -> None:
    play(tmp_path, 1, Year(steps=["promoted_database", "stack_rollback", "removed_stack"], seed=SEED))


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_managed_database_keeps_rows_through_every_step_in_random_order(tmp_path: Path) -> None:
    play(tmp_path, 3, draw_database_year(SEED))
