"""Tests a cluster volume's lifecycle from swarmctl to a real driver executable."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.swarm import Swarm
from tests.support.waiting import wait_until

pytestmark = pytest.mark.ci
DRIVER = """#!/bin/sh
request=$(cat)
echo "$1 $request" >> {log}
case $1 in
  info) echo '{{"topology": {{"segments": {{"rack": "7"}}}}}}' ;;
  create) echo '{{"volume_id": "their-data", "capacity_bytes": 1073741824}}' ;;
esac
"""


def test_cluster_volume_can_be_created_inspected_and_removed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        drivers = node.state_dir / "volume-drivers"
        drivers.mkdir(parents=True, mode=0o700)
        program = drivers / "shared"
        program.write_text(DRIVER.format(log=log))
        program.chmod(0o755)
        node.start()
        made = node.swarmctl(
            "volume", "create", "data", "--driver", "shared", "--required-bytes", "1GiB", "-o", "root=/srv"
        ).strip()
        wait_until(lambda: "ready" in node.swarmctl("volume", "ls"), "the volume is created")
        page = node.swarmctl("volume", "inspect", "data")
        assert made in page
        assert "1GiB" in page
        (request,) = [line for line in log.read_text().splitlines() if line.startswith("create ")]
        assert '"root":"/srv"' in request
        with node.client() as client:
            (description,) = [each.description for each in client.nodes.list()]
        assert [(each.name, each.topology.segments) for each in description.volume_drivers] == [
            ("shared", {"rack": "7"})
        ]
        assert "taken" in node.swarmctl("volume", "create", "DATA", "--driver", "shared", code=4)
        node.swarmctl("volume", "rm", "data")
        wait_until(lambda: "data" not in node.swarmctl("volume", "ls"), "the volume is gone")
        assert any(line.startswith("delete ") for line in log.read_text().splitlines())
