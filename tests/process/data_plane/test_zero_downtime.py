"""Tests that no request fails under load on every node during updates, scaling, drains, and node shutdowns."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import pytest

from swarmbus.client.build import service_spec
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import HealthCheck, Replicated, RestartPolicy, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import Availability, TaskState, UpdateOrder
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

TASK = ROOT / "tests/support/programs/web_task.py"
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
REPLICAS = 4
_replace = msgspec.structs.replace


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        first = swarm.node("n1")
        first.start()
        for name, address in (("n2", ADDRESSES[1]), ("n3", ADDRESSES[2])):
            node = swarm.joining(name)
            node.remote_api = free_remote_api(address)
            node.start()
        yield swarm


@pytest.fixture
def swarm(nodes: Swarm) -> Iterator[Swarm]:
    """Three idle nodes, which are returned to that state after each test."""
    yield nodes
    for node in nodes.nodes.values():
        if not node.running:
            node.start()
    with nodes.nodes["n1"].client() as client:
        client.services.remove("web")
        for node in client.nodes.list():
            client.nodes.set_availability(node.id, Availability.ACTIVE)
        wait_until(lambda: not client.tasks.list(), "no task is left")


def web(
    port: int, version: str, order: UpdateOrder = UpdateOrder.START_FIRST, labels: Mapping[str, str] | None = None
) -> ServiceSpec:
    """Return a service that responds with its version."""
    update = UpdateConfig(parallelism=2, monitor_s=0.1, order=order)
    command = (sys.executable, str(TASK), "{{.Task.Port}}", version)
    spec = service_spec("web", command=command, ports=[f"{port}:80"], replicas=REPLICAS, update=update, labels=labels)
    check = HealthCheck(test=("TCP", "80"), interval_s=0.2, start_interval_s=0.05, start_period_s=scaled(30.0))
    container = _replace(spec.task.container, health_check=check)
    return _replace(spec, task=_replace(spec.task, container=container))


def create_and_wait(node: SwarmNode, spec: ServiceSpec) -> None:
    """Create the service, and return once it is running and every node responds."""
    with node.client() as client:
        client.services.create(spec)
        client.services.wait("web", timeout_s=scaled(30.0))


def update_and_wait(node: SwarmNode, spec: ServiceSpec) -> None:
    """Update the service and wait until it has converged."""
    with node.client() as client:
        client.services.update("web", lambda _: spec)
        client.services.wait("web", timeout_s=scaled(40.0))


def wait_for_responses(load: HttpLoad, count: int = 50) -> None:
    """Wait for ``count`` more responses."""
    goal = load.response_count + count
    wait_until(lambda: load.response_count >= goal or load.failures, f"{count} more requests are served")


@pytest.mark.parametrize("order", list(UpdateOrder))
def test_rolling_updates_lose_no_request(swarm: Swarm, order: UpdateOrder) -> None:
    run_rolling_updates(swarm, order, 3)


@pytest.mark.timeout(1200)
def test_hundred_rolling_updates_lose_no_request(swarm: Swarm) -> None:
    """Run this test with ``pytest -s`` to print the number of requests."""
    run_rolling_updates(swarm, UpdateOrder.START_FIRST, 100)


def run_rolling_updates(swarm: Swarm, order: UpdateOrder, times: int) -> None:
    first, port = swarm.nodes["n1"], free_port()
    create_and_wait(first, web(port, "v0", order))
    with HttpLoad(ADDRESSES, port) as load:
        wait_for_responses(load)
        for number in range(1, times + 1):
            update_and_wait(first, web(port, f"v{number}", order))
        wait_for_responses(load)
    assert load.failures == []
    assert set(load.responses) == {f"v{number}" for number in range(times + 1)}
    assert load.slowest_s < scaled(3.0)
    sys.stdout.write(
        f"{times} updates, {load.response_count} requests, none failed, the slowest took {load.slowest_s:.2f} s\n"
    )


def test_scaling_down_and_up_loses_no_request(swarm: Swarm) -> None:
    first, port = swarm.nodes["n1"], free_port()
    create_and_wait(first, web(port, "v0"))
    with HttpLoad(ADDRESSES, port) as load, first.client() as client:
        wait_for_responses(load)
        for replicas in (1, 6, 2, REPLICAS):
            client.services.scale("web", replicas)
            client.services.wait("web", timeout_s=scaled(30.0))
            wait_for_responses(load)
    assert load.failures == []


def test_node_drain_loses_no_request(swarm: Swarm) -> None:
    first, port = swarm.nodes["n1"], free_port()
    create_and_wait(first, web(port, "v0"))
    with HttpLoad(ADDRESSES, port) as load, first.client() as client:
        wait_for_responses(load)
        node = next(each.id for each in client.nodes.list() if each.description.hostname == "n2")
        client.nodes.set_availability(node, Availability.DRAIN)
        wait_until(lambda: _runs_elsewhere(first, node), "all tasks have moved to the other nodes")
        wait_for_responses(load)
    assert load.failures == []


def test_node_drain_command_keeps_only_replica_serving_until_its_replacement_is_healthy(
    swarm: Swarm, tmp_path: Path
) -> None:
    first, port, gate = swarm.nodes["n1"], free_port(), tmp_path / "gate"
    spec = web(port, "v0")
    container = spec.task.container
    command = ("sh", "-c", f'test -e {gate} && exec "$@"', "sh", *container.command)
    task = _replace(spec.task, container=_replace(container, command=command), restart=RestartPolicy(delay_s=0.2))
    gate.touch()
    create_and_wait(first, _replace(spec, task=task, mode=Replicated(replicas=1)))
    with HttpLoad(ADDRESSES, port, clients=2) as load, first.client() as client:
        (old,) = client.services.tasks("web")
        wait_for_responses(load)
        gate.unlink()
        assert "because its replacements fail" in first.swarmctl("node", "drain", old.node_id, code=1)
        wait_for_responses(load)
        gate.touch()
        first.swarmctl("node", "drain", old.node_id)
        (new,) = (task for task in client.services.tasks("web") if task.status.state is TaskState.RUNNING)
        assert new.node_id != old.node_id
        wait_for_responses(load)
    assert load.failures == []


def test_http_requests_to_other_nodes_all_succeed_while_one_node_shuts_down(swarm: Swarm) -> None:
    first, port = swarm.nodes["n1"], free_port()
    create_and_wait(first, web(port, "v0", labels={"swarmbus.ingress.80.http": "true"}))
    with HttpLoad((ADDRESSES[0], ADDRESSES[2]), port, clients=2) as load:
        wait_for_responses(load)
        swarm.nodes["n2"].stop()
        wait_for_responses(load)
    assert load.failures == []


def _runs_elsewhere(first: SwarmNode, node: NodeId) -> bool:
    with first.client() as client:
        running = [task for task in client.services.tasks("web") if task.status.state is TaskState.RUNNING]
    return len(running) >= REPLICAS and all(task.node_id != node for task in running)
