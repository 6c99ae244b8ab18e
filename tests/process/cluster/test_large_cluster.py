"""Tests a real manager with more nodes than one connection has streams for."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.bus.call_types import Limits
from swarmbus.kit.model.states import NodeState
from tests.support.fakes.stub_nodes import count_running, count_workers, create_services, running_fleet
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

NODES = 400
STREAMS_PER_NODE = 4


def test_cluster_of_400_nodes_starts_and_drains_tasks(tmp_path: Path) -> None:
    assert Limits().calls_max < NODES * STREAMS_PER_NODE
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("m1", "--availability", "drain", "--log-level", "info")
        with (
            running_fleet(manager, swarm.token("worker"), NODES, tmp_path, has_overlay=True) as fleet,
            manager.client() as client,
        ):
            ids = create_services(client, (free_port(), free_port()), NODES // 2, has_overlay=True)
            wait_until(lambda: count_running(client, ids) == NODES, "all tasks run", 120)
            client.services.scale(ids[0], 0)
            wait_until(lambda: count_running(client, ids) == NODES // 2, "the tasks of one service stop", 120)
            wait_until(lambda: count_workers(client) == {NodeState.READY: NODES}, "all nodes are ready")
            assert not [each for each in fleet.count_errors() if "already" in each]
