"""Injects faults into whole nodes under user load: SIGKILL of processes and nodes, SIGSTOP, partitions, and a restored
disk.
"""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from functools import wraps
from pathlib import Path

import pytest

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.kit.errors import DeadlineExceeded, Unavailable
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.model.states import TaskState
from tests.chaos.story import (
    PROCESSES,
    ROUNDS,
    WITHIN_S,
    ChaosRun,
    Fault,
    halt_process,
    kill_node,
    kill_process,
    three_managers,
    wait,
)
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.manager_contacts import is_rollback_detectable
from tests.support.nodes.swarm import READY_S, UNSCALED_ELECTIONS, Swarm, SwarmNode, processes_of, run_supervisor, send
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.usefixtures("forked_nodes"),
    pytest.mark.chaos,
    pytest.mark.timeout(WITHIN_S + 60.0),
]


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path, UNSCALED_ELECTIONS) as swarm:
        yield swarm


@pytest.mark.slow
def test_history_is_linearizable_when_random_processes_and_nodes_are_killed(swarm: Swarm) -> None:
    ChaosRun(three_managers(swarm)).play((*[kill_process] * 5, halt_process, kill_node), ROUNDS)


@pytest.mark.netns
@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "namespaces work")
def test_history_is_linearizable_when_leader_is_killed_paused_and_partitioned(swarm: Swarm) -> None:
    with BridgedHosts(3) as cables:
        nodes: list[SwarmNode] = []
        for number in range(3):
            node = swarm.node(f"n{number + 1}") if not nodes else swarm.joining(f"n{number + 1}", role="manager")
            node.remote_api = f"{cables.address(number)}:4242"
            node.wrapper = cables.wrapper(number)
            nodes.append(node.start())

        def pull(story: ChaosRun, node: SwarmNode) -> None:
            cables.disconnect(nodes.index(node))
            wait(story.rng.uniform(0.5, 4.0))
            cables.reconnect(nodes.index(node))

        def on_leader(fault: Fault, *arguments: str) -> Fault:
            return wraps(fault)(lambda story, _: fault(story, swarm.leader(), *arguments))

        faults = [on_leader(kill_process, name) for name in PROCESSES]
        faults += [on_leader(pull), on_leader(halt_process), on_leader(kill_node), pull]
        try:
            story = ChaosRun(nodes)
            story.play_steps((fault, story.rng.choice(nodes)) for fault in faults)
        finally:
            for node in reversed(nodes):
                node.end()


def test_manager_with_stale_disk_serves_nothing_until_manager_with_latest_writes_returns(
    swarm: Swarm, tmp_path: Path
) -> None:
    up_to_date, restored, lagging = three_managers(swarm)
    store, snapshot = restored.state_dir / "raft", tmp_path / "snapshot"
    restored.kill()
    shutil.copytree(store, snapshot)
    restored.start()
    wait_until(
        lambda: is_rollback_detectable(snapshot, (up_to_date.state_dir / "raft", lagging.state_dir / "raft")),
        "the other managers can detect a rollback to the snapshot",
    )
    lagging.kill()
    write(up_to_date, "acknowledged")
    up_to_date.kill()
    restored.kill()
    shutil.rmtree(store)
    shutil.copytree(snapshot, store)

    restored.start(wait=False)
    lagging.start(wait=False)
    restored.wait_log("this manager has stale Raft state")
    lagging.wait_log("peer manager has stale Raft state")
    with pytest.raises((Unavailable, DeadlineExceeded)):  # On a busy host, the rejection can miss the deadline.
        write(lagging, "instead", timeout_s=5.0)
    assert "this manager has stale state" in run_supervisor("doctor", "--state-dir", str(restored.state_dir)).stdout
    assert "Stale state" in lagging.swarmctl("node", "ls")

    up_to_date.start()
    for node in (up_to_date, restored, lagging):
        node.wait_ready()
        with BlockingClient(node.control_socket, timeout_s=READY_S) as client:
            assert [config.spec.annotations.name for config in client.configs.list()] == ["acknowledged"]


def test_paused_single_manager_marks_no_node_down_and_replaces_no_task(swarm: Swarm) -> None:
    manager = swarm.start("n1")
    manager.swarmctl("cluster", "update", "--dispatcher-heartbeat", "3s")
    worker = swarm.join("n2")
    with manager.client() as client:
        client.services.create(service_spec("web", command=("sleep", "100000"), replicas=2))
        client.services.wait("web", timeout_s=READY_S)
        before = {task.id for task in client.services.tasks("web")}
    pids = processes_of(manager.state_dir)
    for pid in pids:
        send(pid, signal.SIGSTOP)
    try:
        worker.wait_log("agent lost its session")
        wait(6.0)  # together with the missed heartbeat, this exceeds the heartbeat timeout
    finally:
        for pid in pids:
            send(pid, signal.SIGCONT)
    wait_until(
        lambda: sum("agent registered a session" in line for line in worker.lines) > 1, "the worker has reconnected"
    )
    with BlockingClient(manager.control_socket, timeout_s=READY_S) as client:
        assert {task.id for task in client.services.tasks("web") if task.desired_state is TaskState.RUNNING} == before
    assert not [line for line in manager.lines if "node heartbeat expired" in line]


def write(node: SwarmNode, name: str, timeout_s: float = READY_S) -> None:
    with BlockingClient(node.control_socket, timeout_s=timeout_s) as client:
        client.configs.create(ConfigSpec(annotations=Annotations(name=name), data=b"x"))
