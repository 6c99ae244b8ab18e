"""Applies ordinary edits to the reference workload on three real nodes, in containers and as native processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.reference.edits import DATA_STEPS, Year
from tests.reference.known_failures import JOB, check_year
from tests.reference.real import RealCluster, fillable_disk, missing
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.nodes.wired_swarm import WiredSwarm
from tests.support.seeds import SEED

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1200)]


@pytest.mark.docker
def test_reference_workload_survives_ordinary_edits_in_containers(tmp_path: Path) -> None:
    if reason := missing(containers=True):
        pytest.skip(reason)
    with EngineHosts(tmp_path, 3) as hosts:
        check_year(*RealCluster(hosts, tmp_path).play(Year(steps=DATA_STEPS, habits=JOB, seed=SEED)))


def test_reference_workload_survives_ordinary_edits_as_native_processes(tmp_path: Path) -> None:
    if reason := missing(containers=False):
        pytest.skip(reason)
    with WiredSwarm(tmp_path, 3) as hosts:
        check_year(
            *RealCluster(hosts, tmp_path).play(Year(steps=["rotated_secret", *DATA_STEPS], habits=JOB, seed=SEED))
        )


def test_uploaded_images_survive_disk_pressure_and_loss_of_first_node(tmp_path: Path) -> None:
    if reason := missing(containers=False):
        pytest.skip(reason)
    year = Year(steps=["lost_first_node", "disk_pressure"], habits=JOB, seed=SEED)
    with fillable_disk() as disk, WiredSwarm(tmp_path, 3) as hosts:
        check_year(*RealCluster(hosts, tmp_path, disk=disk).play(year))
