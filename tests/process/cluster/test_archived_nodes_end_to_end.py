"""Tests that an absent worker is archived, keeps its identity when it returns, and can be removed permanently."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(240)


def runs_on(client: BlockingClient, node_id: str) -> bool:
    return any(
        t.node_id == node_id and t.status.state is TaskState.RUNNING for t in client.services.tasks("everywhere")
    )


def test_archived_worker_returns_with_same_identity_and_can_be_removed(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("m1")
        manager.swarmctl(
            "cluster", "update", "--dispatcher-heartbeat", f"{scaled(0.5):g}s", "--archive-nodes-after", "1s"
        )
        worker = swarm.join("w1", "--restart-grace", "1s")
        node_id = worker.status().node_id
        manager.swarmctl("node", "update", "w1", "--label-add", "rack=7")
        command = ("--driver", "process", "--detach", "--", "sleep", "1000")
        manager.swarmctl("service", "create", "--name", "everywhere", "--mode", "global", *command)
        with manager.client() as client:
            wait_until(lambda: runs_on(client, node_id), "the worker has its task")
            worker.stop()
            wait_until(lambda: client.nodes.get("w1").status.archived, "the worker is archived")
            assert "w1" not in manager.swarmctl("node", "ls").split()
            assert "Archived" in manager.swarmctl("node", "ls", "--all")
            assert manager.swarmctl("node", "ls", "-q", "--filter", "archived=true").split() == [node_id]
            wait_until(
                lambda: "is in its desired state" in manager.swarmctl("why", "everywhere"), "the service has converged"
            )
            worker.start()
            wait_until(lambda: "w1" in manager.swarmctl("node", "ls").split(), "the worker is listed again")
            known = client.nodes.get("w1")
            assert (known.id, known.spec.annotations.labels) == (node_id, {"rack": "7"})
            wait_until(lambda: runs_on(client, node_id), "the worker has a task again")

            worker.stop()
            wait_until(lambda: client.nodes.get("w1").status.state is NodeState.DOWN, "the worker is marked down")
            manager.swarmctl("cluster", "update", "--remove-nodes-after", "2s")

            def is_removed() -> bool:
                try:
                    client.nodes.get(node_id)
                except NotFound:
                    return True
                return False

            wait_until(is_removed, "the worker is removed")
            worker.start(wait=False)
            assert worker.wait_exit() != 0, "the removed node's key must be rejected"
