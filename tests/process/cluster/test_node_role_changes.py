"""Tests promoting, demoting, and removing running nodes through the CLI, without affecting their tasks.

All tests in this file share one cluster of nodes ``n1`` to ``n4``, and each test assigns the roles that it needs.
"""

from __future__ import annotations

import os
import re
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import NodeState, Role, TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode, run_supervisor, run_swarmctl
from tests.support.waiting import wait_until

SLEEP = ("sleep", "100000")


class RoleCluster:
    """A cluster, with helpers that query its managers."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm

    def node(self, name: str) -> SwarmNode:
        return self.swarm.nodes[name]

    def ids(self) -> dict[str, str]:
        return {name: node.id for name, node in self.seen().items()}

    @property
    def leader_node(self) -> SwarmNode:
        """The current leader."""
        return self.swarm.leader()

    def seen(self) -> dict[str, Node]:
        """Return the nodes by name as the leader sees them, waiting until there is a leader."""
        found: dict[str, Node] = {}

        def query() -> dict[str, Node]:
            for candidate in self.swarm.nodes.values():
                if candidate.running and not found:
                    with suppress(SwarmError), candidate.client() as client:
                        found.update({node.description.hostname: node for node in client.nodes.list()})
            return found

        wait_until(query, "a leader returns the node list")
        return found

    def voters(self) -> set[str]:
        return {name for name, node in self.seen().items() if node.manager_status is not None}

    def is_worker(self, name: str) -> bool:
        """Return whether a node is fully a worker: it has no vote, no manager processes, and no store on disk."""
        node, seen = self.node(name), self.seen()
        if name not in seen or seen[name].role is not Role.WORKER or seen[name].manager_status is not None:
            return False
        status = node.status()
        processes = {each.process for each in status.processes if each.state != "stopped"}
        is_clean = not any((node.state_dir / "raft").iterdir())
        return status.role == "worker" and processes == {"gateway", "agent"} and is_clean

    def is_manager(self, name: str) -> bool:
        """Return whether a node is a manager: it votes, and its own control socket responds."""
        return name in self.voters() and self._responds(self.node(name))

    def ready(self) -> set[str]:
        return {name for name, node in self.seen().items() if node.status.state is NodeState.READY}

    def task_pids(self) -> dict[str, int]:
        """Return the running tasks' process IDs, except on the nodes that single tests add and remove."""
        nodes = {node_id for name, node_id in self.ids().items() if name in {"n1", "n2", "n3", "n4"}}
        with self.leader_node.client() as client:
            service = client.services.get("sleepers")
            return {
                task.id: task.status.pid
                for task in client.tasks.list(Filters(service_ids=(service.id,)))
                if task.status.state is TaskState.RUNNING and task.node_id in nodes
            }

    def set_managers(self, *managers: str) -> None:
        """Make these nodes the managers and all others workers."""
        seen = self.seen()
        for subcommand, names in (
            ("promote", [name for name in managers if seen[name].spec.desired_role is not Role.MANAGER]),
            ("demote", [name for name in seen if name not in managers and seen[name].role is not Role.WORKER]),
        ):
            for name in names:
                self.leader_node.swarmctl("node", subcommand, name)
                wait_until(lambda name=name: self._has_role(name, managers), f"{name} has its desired role")  # type: ignore[misc]

    def _has_role(self, name: str, managers: tuple[str, ...]) -> bool:
        return self.is_manager(name) if name in managers else self.is_worker(name)

    def _responds(self, node: SwarmNode) -> bool:
        try:
            with node.client() as client:
                client.clusters.get()
        except SwarmError:
            return False
        return True


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RoleCluster]:
    with Swarm(tmp_path_factory.mktemp("village")) as swarm:
        cluster = RoleCluster(swarm)
        first = swarm.start("n1")
        # Tests kill nodes and restart them later. If such a node were marked down meanwhile, its task would be replaced.
        first.swarmctl("cluster", "update", "--dispatcher-heartbeat", "60s")
        joining = [swarm.joining(name) for name in ("n2", "n3", "n4")]
        for node in joining:
            node.start(wait=False)
        for node in joining:
            node.wait_ready()
        first.swarmctl(
            "service", "create", "--name", "sleepers", "--mode", "global", "--driver", "process", "--", *SLEEP
        )
        wait_until(lambda: len(cluster.task_pids()) == 4, "each node has a task")
        yield cluster


@pytest.fixture(autouse=True)
def check_tasks_unaffected(cluster: RoleCluster, request: pytest.FixtureRequest) -> Iterator[None]:
    """Check that role changes don't affect tasks, and print the logs of a failed test."""
    tasks, failed = cluster.task_pids(), request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        sys.stderr.write("\n".join(node.log_tail() for node in cluster.swarm.nodes.values()) + "\n")
    else:
        assert cluster.task_pids() == tasks
        for pid in tasks.values():
            os.kill(pid, 0)


def test_promoted_worker_votes_and_demoted_manager_becomes_worker(cluster: RoleCluster) -> None:
    raft_address = derive_node_ports(cluster.node("n2").remote_api).raft
    with socket.create_server((raft_address.host, raft_address.port)):
        cluster.leader_node.swarmctl("node", "promote", "n2")
        cluster.node("n2").wait_log("cannot listen")  # the node continues as a worker until it can listen
    wait_until(lambda: cluster.is_manager("n2"), "n2 is a voter and serves its control socket")
    wait_until(lambda: "Reachable" in cluster.node("n2").swarmctl("node", "ls"), "n2 is listed as reachable")
    cluster.leader_node.swarmctl("node", "demote", "n2")
    wait_until(lambda: cluster.is_worker("n2"), "n2 is a worker, both locally and in the cluster store")
    command = ("-s", cluster.node("n2").control_socket, "node", "ls")
    wait_until(lambda: "this node is a worker" in run_swarmctl(*command).stderr, "the gateway of n2 has its new role")
    cluster.node("n2").swarmctl("node", "ls", code=1)


def test_roles_can_change_repeatedly(cluster: RoleCluster) -> None:
    ids = cluster.ids()
    for _ in range(3):
        cluster.set_managers("n1", "n2")
        cluster.set_managers("n1")
    assert cluster.ids() == ids
    assert cluster.voters() == {"n1"}


def test_demoted_leader_transfers_leadership(cluster: RoleCluster) -> None:
    cluster.set_managers("n1", "n2", "n3")
    leader = cluster.swarm.leader()
    leader.swarmctl("node", "demote", leader.name)
    wait_until(lambda: cluster.is_worker(leader.name), "the former leader is a worker")
    assert cluster.swarm.leader() is not leader
    assert len(cluster.voters()) == 2
    cluster.set_managers("n1")


def test_only_manager_cannot_be_demoted(cluster: RoleCluster) -> None:
    cluster.set_managers("n1")
    output = cluster.node("n1").swarmctl("node", "demote", "n1", code=1)
    assert "last manager" in output
    assert cluster.is_manager("n1")


def test_manager_demoted_while_down_becomes_worker_on_return(cluster: RoleCluster) -> None:
    cluster.set_managers("n1", "n2", "n3")
    survivor = cluster.swarm.leader()
    victim = next(cluster.node(name) for name in ("n2", "n3") if name != survivor.name)
    victim.kill_process("supervisor")
    wait_until(
        lambda: not any("swarmbus.raft" in line for line in victim.left_behind()),
        "the demoted node's raft process has exited",
    )
    survivor.swarmctl("node", "demote", victim.name)
    wait_until(lambda: victim.name not in cluster.voters(), "the node is no longer a Raft voter")
    victim.start()
    wait_until(lambda: cluster.is_worker(victim.name), "the demoted node is a worker")
    wait_until(lambda: victim.name in cluster.ready(), "the demoted node is ready")
    assert not any(victim.state_dir.glob("raft.old*"))
    cluster.set_managers("n1")


def test_absent_worker_rejoins_by_address_after_all_managers_changed(cluster: RoleCluster) -> None:
    cluster.set_managers("n1")
    lost = cluster.node("n4")
    lost.kill_process("supervisor")
    wait_until(
        lambda: not any("swarmbus.agent" in line for line in lost.left_behind()), "the lost node's agent has exited"
    )
    cluster.set_managers("n2")
    lost.start("--join-addr", cluster.node("n2").remote_api)
    cluster.set_managers("n1")


def test_demotion_that_would_lose_quorum_is_rejected(cluster: RoleCluster) -> None:
    cluster.set_managers("n1", "n2", "n3")
    leader = cluster.swarm.leader()
    down = next(cluster.node(name) for name in ("n1", "n2", "n3") if name != leader.name)
    other = next(name for name in ("n1", "n2", "n3") if name not in {leader.name, down.name})
    down.kill_process("supervisor")
    wait_until(lambda: "Unreachable" in leader.swarmctl("node", "ls"), "the leader reports a manager as unreachable")
    output = leader.swarmctl("node", "demote", other, code=1)
    assert "quorum" in output
    assert other in cluster.voters()
    down.start()
    wait_until(lambda: "Unreachable" not in leader.swarmctl("node", "ls"), "all managers are reachable again")
    cluster.set_managers("n1")


def test_removed_node_is_rejected_immediately_and_exits_with_reason(cluster: RoleCluster) -> None:
    cluster.set_managers("n1", "n2")
    leader_node = cluster.node("n1")
    gone = cluster.swarm.join("n5", via=leader_node)
    wait_until(lambda: "n5" in cluster.ready(), "n5 is ready")
    assert "use --force" in leader_node.swarmctl("node", "rm", "n5", code=1)
    assert "n5" in cluster.seen()
    leader_node.swarmctl("node", "rm", "--force", "n5")
    assert "n5" not in cluster.seen()
    assert gone.wait_exit() == ExitCode.IDENTITY_LOST
    assert re.search(r"has removed this node.*`supervisor leave|is not a member of the cluster", "\n".join(gone.lines))
    assert "tasks are still running" in gone.lines[-1], "the exit message must mention the remaining tasks"
    gone.start(wait=False)
    assert gone.wait_exit() == ExitCode.IDENTITY_LOST, "the removed node must be rejected again"
    left = run_supervisor("leave", "--force", "--state-dir", str(gone.state_dir)).stdout
    assert "has left the cluster" in left
    assert "failed to notify" not in left
    cluster.set_managers("n1")


def test_down_worker_is_removable_without_force_but_manager_must_be_demoted_first(cluster: RoleCluster) -> None:
    cluster.set_managers("n1", "n2")
    leader_node = cluster.node("n1")
    assert "demote it first" in leader_node.swarmctl("node", "rm", "--force", "n2", code=1)
    leader_node.swarmctl("cluster", "update", "--dispatcher-heartbeat", "5s")  # This test waits until a node is down.
    token = cluster.swarm.token("worker", leader_node)
    joins = ("--join-addr", leader_node.remote_api, "--join-token", token)
    node = cluster.swarm.node("n6", *joins, "--restart-grace", "1s")
    node.start()
    node.stop()
    wait_until(lambda: cluster.seen()["n6"].status.state is NodeState.DOWN, "n6 is down")
    leader_node.swarmctl("node", "rm", "n6")
    assert "n6" not in cluster.seen()
    cluster.set_managers("n1")
