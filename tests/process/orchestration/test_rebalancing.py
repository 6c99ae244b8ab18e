"""Tests rebalancing tasks onto a node that has joined.

The moves are previewed and then applied, and no slot is ever empty.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(120)


def test_rebalance_moves_tasks_to_new_node(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("m1")
        args = ("--name", "web", "--driver", "process", "--replicas", "4", "--stop-signal", "SIGKILL")
        manager.swarmctl("service", "create", *args, "--", "sleep", "1000")
        assert "as balanced as possible" in manager.swarmctl("rebalance", "--dry-run")
        swarm.join("w1")
        with manager.client() as client:

            def tasks_per_node() -> Counter[str]:
                names = {node.id: node.description.hostname for node in client.nodes.list()}
                tasks = client.services.tasks("web")
                running = [
                    t for t in tasks if t.status.state is TaskState.RUNNING and t.desired_state is TaskState.RUNNING
                ]
                return Counter(names[task.node_id] for task in running if task.node_id)

            wait_until(lambda: "w1" in manager.swarmctl("rebalance", "--dry-run"), "the new node is ready")
            plan = manager.swarmctl("rebalance", "--dry-run", "web").splitlines()
            assert [line.split()[0] for line in plan] == ["SERVICE", "web", "web"]
            assert tasks_per_node() == {"m1": 4}
            output = manager.swarmctl("rebalance", "--parallelism", "1")
            assert output.count("moves from m1 to w1") == 2
            assert "2 moved" in output
            wait_until(lambda: tasks_per_node() == {"m1": 2, "w1": 2}, "both nodes have the same number of tasks")
