"""Tests on real nodes that a service stays with its data: it waits for its drained or stopped node, and then resumes
there.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, run_supervisor
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(240)]
WRITE = "trap 'sleep 2; exit' TERM; echo {{.Service.Name}} >>{{.Task.Volume}}/lives; sleep 1000000 & wait"
"""Stops slowly, so that `volume rm` arrives while the task of a removed service has the volume mounted."""
VOLUME_REPORT_TIMEOUT_S = 15.0
"""How long the leader waits for a node that hasn't reported its volumes."""


def running(node: SwarmNode, service: str) -> Task | None:
    with node.client() as client:
        tasks = client.services.tasks(service)
    return next((each for each in tasks if {each.status.state, each.desired_state} == {TaskState.RUNNING}), None)


def create(node: SwarmNode, name: str, volume: str) -> None:
    """Create a service that appends a line to its volume each time it starts."""
    where = ("--constraint", "node.role==worker")
    mount = ("--mount", f"type=volume,source={volume},target=/data", "--driver", "process")
    node.swarmctl("service", "create", "--name", name, "--detach", *where, *mount, "--", "sh", "-c", WRITE)
    wait_until(lambda: running(node, name), f"{name} runs")


def test_service_waits_for_node_that_has_its_volume(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("n1")
        workers = [swarm.join("n2"), swarm.join("n3")]
        started_at = CLOCK.monotonic()
        create(manager, "db", "data")
        assert CLOCK.monotonic() - started_at < VOLUME_REPORT_TIMEOUT_S, "nodes must report their volumes immediately"

        data = {node.name: node.state_dir / "worker" / "volumes" / "data" for node in workers}
        pinned_node = next(node for node in workers if data[node.name].exists())
        other = next(node for node in workers if node is not pinned_node)

        def lives() -> list[str]:
            assert not data[other.name].exists(), "the task started without its data"
            file = data[pinned_node.name] / "lives"
            return file.read_text().split() if file.exists() else []

        def row(name: str) -> list[str]:
            """Return a volume's row in `volume ls`."""
            rows = map(str.split, manager.swarmctl("volume", "ls").splitlines())
            return next((row for row in rows if row and row[0] == name), [])

        wait_until(lambda: row("data")[:3] == ["data", pinned_node.name, "yes"], "the volume is pinned")
        wait_until(lambda: lives() == ["db"], "the task has written to its volume")

        manager.swarmctl("node", "drain", pinned_node.name)
        reason = f"node {pinned_node.name}, which has its volume data and is drained"
        wait_until(lambda: reason in manager.swarmctl("why", "db"), "`why` reports what the service is waiting for")
        manager.swarmctl("node", "activate", pinned_node.name)
        wait_until(lambda: running(manager, "db") and len(lives()) == 2, "the task runs again with its data")

        pinned_node.kill()
        wait_until(
            lambda: reason.replace("drained", "down") in manager.swarmctl("why", "db"),
            "`why` reports that the node is down",
        )
        pinned_node.start()
        started_at = CLOCK.monotonic()
        create(manager, "web", "pages")
        assert CLOCK.monotonic() - started_at < VOLUME_REPORT_TIMEOUT_S, (
            "a returning node must report its volumes immediately"
        )
        wait_until(lambda: running(manager, "db") and len(lives()) == 3, "the task runs again with its data")

        remove = ("volume", "rm", "--node", pinned_node.name, "--force", "data")
        assert "used by db.1" in manager.swarmctl(*remove, code=1)
        manager.swarmctl("service", "rm", "db")
        manager.swarmctl(*remove)
        wait_until(lambda: not data[pinned_node.name].exists(), "the volume is removed on its node")
        wait_until(lambda: not row("data"), "the volume is no longer listed")


def test_documented_procedure_recovers_data_of_removed_node(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager, pinned_node = swarm.start("n1"), swarm.join("n2")
        create(manager, "db", "data")
        lives = pinned_node.state_dir / "worker" / "volumes" / "data" / "lives"
        wait_until(lambda: lives.exists() and lives.read_text(), "the task has written to its volume")
        swarm.join("n3")
        pinned_node.kill()
        wait_until(lambda: "Down" in manager.swarmctl("node", "ls"), "the node is marked down")
        assert "Node down, was running" in manager.swarmctl("service", "ps", "db")
        manager.swarmctl("node", "rm", "--force", "n2")
        wait_until(lambda: running(manager, "db"), "the task starts on another node")

        done = run_supervisor("leave", "--force", "--state-dir", str(pinned_node.state_dir))
        assert done.returncode == 0, done.stderr
        pinned_node.environment["SWARMBUS_JOIN_TOKEN"] = swarm.token("worker", manager)
        pinned_node.start()
        rows = ("volume", "ls", "--local", "--format", "{{.On}}")
        wait_until(lambda: "n2" in manager.swarmctl(*rows).split(), "the node has reported its volume")
        manager.swarmctl("volume", "pin", "data", "n2")
        manager.swarmctl("service", "update", "--force", "--detach", "db")
        wait_until(lambda: lives.read_text().split() == ["db", "db"], "the task runs again with its data")
