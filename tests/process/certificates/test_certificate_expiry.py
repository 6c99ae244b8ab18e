"""Certificates that last only seconds are renewed without disruption, and reissued to a node that was off when its own
expired.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.bus.identity import look_at_identity
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.nodes.swarm import Swarm, SwarmNode, list_ready_hostnames
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(150)
LIFE_S = scaled(8.0)
CLOCK = SystemClock()


@pytest.fixture
def swarm(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Swarm]:
    failed = request.session.testsfailed
    with Swarm(tmp_path, {"SWARMBUS_CERTIFICATE_VALIDITY_MAX_S": str(LIFE_S)}) as swarm:
        yield swarm
        if request.session.testsfailed > failed:
            sys.stderr.write("\n".join(node.log_tail() for node in swarm.nodes.values()) + "\n")


def expires_at(node: SwarmNode) -> float:
    return look_at_identity(node.state_dir / "certificates").not_after


def log_lines(node: SwarmNode, *texts: str) -> list[str]:
    return [line for line in node.lines if all(text in line for text in texts)]


def test_certificate_renewal_keeps_sessions_and_raft_connections(swarm: Swarm) -> None:
    first = swarm.start("n1")
    nodes = [first, swarm.join("n2", role="manager"), swarm.join("n3")]
    wait_until(lambda: list_ready_hostnames(first) == {"n1", "n2", "n3"}, "all nodes are ready")
    before = [len(log_lines(node, "agent registered a session")) for node in nodes]
    initial_expiries = [expires_at(node) for node in nodes]
    wait_until(
        lambda: all(expires_at(node) > start + 2 * LIFE_S for node, start in zip(nodes, initial_expiries, strict=True)),
        "every initial certificate has expired and was replaced more than once",
        60,
    )
    assert all(expires_at(node) > CLOCK.wall() for node in nodes)
    assert list_ready_hostnames(first) == {"n1", "n2", "n3"}
    assert [len(log_lines(node, "agent registered a session")) for node in nodes] == before
    assert not [line for node in nodes for line in log_lines(node, "lost connection to raft peer")]
    assert first.swarmctl("node", "ls").count("Reachable") == 1


def test_nodes_rejoin_automatically_after_certificates_expire_offline(swarm: Swarm) -> None:
    first = swarm.start("n1")
    nodes = [first, swarm.join("n2", role="manager"), swarm.join("n3")]
    ids = [node.status().node_id for node in nodes]
    for node in reversed(nodes):
        node.stop()
    wait_until(lambda: all(expires_at(node) < CLOCK.wall() for node in nodes), "all certificates have expired", 20)
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_ready(40)
    assert [node.status().node_id for node in nodes] == ids
    # A manager is ready before its certificate is reissued, and the store still lists the nodes as ready.
    wait_until(lambda: all(expires_at(node) > CLOCK.wall() for node in nodes), "every certificate was reissued")
    for node in nodes:
        node.wait_log("agent registered a session")
    wait_until(lambda: list_ready_hostnames(first) == {"n1", "n2", "n3"}, "all nodes are ready again")


def test_force_new_cluster_keeps_services_when_all_certificates_expired(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second, third = swarm.join("n2", role="manager"), swarm.join("n3", role="manager")
    first.swarmctl("service", "create", "--name", "sleeper", "--driver", "process", "--", "sleep", "100000")
    wait_until(lambda: "sleeper" in second.swarmctl("service", "ls"), "all managers know the service")
    for node in (first, third, second):
        node.kill()
    wait_until(
        lambda: all(expires_at(node) < CLOCK.wall() for node in (first, second)), "all certificates have expired", 20
    )
    second.start("--force-new-cluster", wait=False)
    second.wait_ready(40)
    wait_until(lambda: expires_at(second) > CLOCK.wall(), "the manager has renewed its own certificate")
    wait_until(lambda: list_ready_hostnames(second) == {"n2"}, "the surviving manager is the only ready node", 30)

    def runs_on_survivor() -> bool:
        with second.client() as client:
            service = client.services.get("sleeper")
            tasks = client.tasks.list(Filters(service_ids=(service.id,)))
            return any(task.status.state is TaskState.RUNNING for task in tasks)

    wait_until(runs_on_survivor, "the task runs on the node that is left", 40)
