"""When a running host's IP address changes, as with DHCP, the cluster reaches it at the new address and tasks keep
running.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(150)]
PORT = 4242


@pytest.fixture
def cables() -> Iterator[BridgedHosts]:
    reason = unavailable_reason()
    if reason:
        pytest.skip(reason)
    with BridgedHosts(3) as cables:
        yield cables


def list_nodes(observer: SwarmNode) -> dict[str, Node]:
    try:
        with observer.client() as client:
            return {node.description.hostname: node for node in client.nodes.list()}
    except SwarmError:
        return {}


def is_at(observer: SwarmNode, name: str, address: str) -> bool:
    """Return whether a node is ready at this address and, if it is a manager, advertises it for Raft."""
    node = list_nodes(observer).get(name)
    if node is None or node.status.state is not NodeState.READY or node.status.addr != address:
        return False
    raft = node.manager_status.raft_addr if node.manager_status else f"{address}:"
    return node.remote_addr == f"{address}:{PORT}" and raft.startswith(f"{address}:")


def test_worker_and_manager_are_reachable_after_address_change(tmp_path: Path, cables: BridgedHosts) -> None:
    with Swarm(tmp_path) as swarm:
        first = swarm.node("n1")
        first.wrapper, first.remote_api = cables.wrapper(0), f"{cables.address(0)}:{PORT}"
        nodes = [first.start()]
        for number, role in ((1, "manager"), (2, "worker")):
            node = swarm.joining(f"n{number + 1}", role=role, via=first)
            node.wrapper, node.remote_api = cables.wrapper(number), f"0.0.0.0:{PORT}"
            nodes.append(node.start())
        first.swarmctl(
            "service", "create", "--name", "s", "--mode", "global", "--driver", "process", "--", "sleep", "9999"
        )

        def pids() -> set[int]:
            with first.client() as client:
                return {task.status.pid for task in client.tasks.list() if task.status.state is TaskState.RUNNING}

        wait_until(lambda: len(pids()) == 3, "each node has a task")
        before = pids()
        for number, name in ((2, "n3"), (1, "n2")):
            assert is_at(first, name, cables.address(number))
            fresh = cables.move(number)
            wait_until(lambda name=name, fresh=fresh: is_at(first, name, fresh), f"{name} is found at {fresh}", 40)  # type: ignore[misc]
        assert pids() == before
        assert {node.status().state for node in nodes} == {"ready"}
