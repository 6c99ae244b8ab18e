"""Tests restarting a node under load.

Its tasks keep running, its published ports keep responding, and the cluster waits for it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.client.build import service_spec
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(300)

TASK = ROOT / "tests/support/programs/web_task.py"
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        swarm.start("n1")
        for name, address, role in (("n2", ADDRESSES[1], "manager"), ("n3", ADDRESSES[2], "manager")):
            node = swarm.joining(name, role=role)
            node.remote_api = free_remote_api(address)
            node.start()
        yield swarm


def web(port: int) -> ServiceSpec:
    command = (sys.executable, str(TASK), "{{.Task.Port}}", "v1")
    return service_spec("web", command=command, ports=[f"{port}:80"], replicas=4)


def running_pids(node: SwarmNode) -> dict[TaskId, int]:
    """Return the PIDs of the service's running tasks, by task ID."""
    with node.client() as client:
        tasks = client.services.tasks("web")
    return {task.id: task.status.pid for task in tasks if task.status.state is TaskState.RUNNING}


def wait_for_responses(load: HttpLoad, count: int = 50) -> None:
    """Wait for ``count`` more responses."""
    goal = load.response_count + count
    wait_until(lambda: load.response_count >= goal or load.failures, f"{count} more requests are served")


def test_rolling_node_restart_loses_no_request_or_task(swarm: Swarm) -> None:
    first, port = swarm.nodes["n1"], free_port()
    with first.client() as client:
        client.services.create(web(port))
        client.services.wait("web", timeout_s=scaled(30.0))
    before = running_pids(first)
    with HttpLoad(ADDRESSES, port) as load:
        wait_for_responses(load)
        for node in (swarm.nodes["n3"], swarm.nodes["n2"], first):
            other_node = next(each for each in swarm.nodes.values() if each is not node)
            node.stop()
            assert f"{node.name} Restarting" in other_node.swarmctl(
                "node", "ls", "--format", "{{.Hostname}} {{.Status}}"
            )
            wait_for_responses(load, 200)
            node.start()
            wait_for_responses(load)
    assert load.failures == []
    assert running_pids(first) == before


def test_only_task_stays_reachable_while_its_node_restarts_and_the_leader_changes(swarm: Swarm) -> None:
    """The stopped node's gateway never connected to the new leader, which therefore doesn't know its port."""
    leader, port = swarm.leader(), free_port()
    survivor = next(node for node in swarm.nodes.values() if node is not leader)
    create = ("service", "create", "--name", "web", "--publish", f"{port}:80", "--driver", "process")
    constraint = ("--constraint", f"node.hostname=={leader.name}")
    leader.swarmctl(*create, *constraint, "--", sys.executable, str(TASK), "{{.Task.Port}}", "v1")
    with HttpLoad(ADDRESSES, port) as load:
        wait_for_responses(load)
        leader.stop()
        other_port = free_port()
        command = ("--", sys.executable, str(TASK), "{{.Task.Port}}", "v1")
        survivor.swarmctl(
            "service", "create", "--name", "other", "--publish", f"{other_port}:80", *create[-2:], *command
        )
        with HttpLoad(ADDRESSES[1:] if leader.name == "n1" else ADDRESSES[:1], other_port) as new_routes:
            wait_for_responses(new_routes)
        wait_for_responses(load, 500)
        leader.start()
        wait_for_responses(load)
    assert load.failures == []


def test_restarted_only_manager_reaches_task_whose_gateway_has_not_reconnected(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager, port = swarm.start("n1"), free_port()
        worker = swarm.joining("n2")
        worker.remote_api = free_remote_api(ADDRESSES[1])
        worker.start()

        def create(name: str, published: int, node: SwarmNode) -> None:
            options = ("--publish", f"{published}:80", "--constraint", f"node.hostname=={node.name}")
            command = ("--driver", "process", "--", sys.executable, str(TASK), "{{.Task.Port}}", "v1")
            manager.swarmctl("service", "create", "--name", name, *options, *command)

        create("web", port, worker)
        with HttpLoad(ADDRESSES[:1], port) as load:
            wait_for_responses(load)
            worker.stop()
            manager.stop()
            manager.start()
            create("other", other_port := free_port(), manager)
            with HttpLoad(ADDRESSES[:1], other_port) as new_routes:
                wait_for_responses(new_routes)
            wait_for_responses(load, 500)
            worker.start()
        assert load.failures == []
