"""Tests failures during a volume move.

The task must resume without losing a line, and the client must get the result.
"""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from glob import glob
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, command_of, processes_of, run_swarmctl, send
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.usefixtures("forked_nodes"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
]
AT_EACH_STAGE = pytest.mark.parametrize(
    "last", [pytest.param(False, marks=pytest.mark.slow), True], ids=["while it is copied", "when its task has ended"]
)
HOLD = "touch /data/held; while [ -e /data/hold ]; do sleep 0.05; done"
COUNT = f"""
rm -f /data/held
trap '{HOLD}; exit 0' TERM
n=$(tail -n1 /data/log 2>/dev/null || echo 0)
while :; do n=$((n+1)); echo $n >> /data/log; sleep 0.05; done
"""
"""A script that counts, and exits on SIGTERM unless the hold file exists."""
FAILURE_TIMEOUT_S = 60.0
RECOVERY_TIMEOUT_S = 120.0
"""How long to wait for a disconnected node and its task to return."""


class MoveCluster:
    """Three managers and a database. The leader is neither the source nor the target of the move."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.assign_roles()

    def assign_roles(self) -> None:
        """Determine the current source node, target node, and leader."""
        self.start_all()
        self.leader = self.swarm.leader()
        self.source = self.swarm.nodes[self.pinned_node_name()]
        if self.source is self.leader:
            self.move_to(next(node for node in self.swarm.nodes.values() if node is not self.leader))
            self.source = self.swarm.nodes[self.pinned_node_name()]
        self.target = next(node for node in self.swarm.nodes.values() if node not in {self.leader, self.source})

    def start_all(self) -> None:
        for node in self.swarm.nodes.values():
            if not node.running:
                node.start()
        wait_until(
            lambda: self.running_manager().swarmctl("node", "ls").count(" Ready ") == len(self.swarm.nodes),
            "every node has registered with the current leader",
        )

    def running_manager(self) -> SwarmNode:
        """Return a running manager."""
        return next(node for node in self.swarm.nodes.values() if node.running)

    def pinned_node_name(self) -> str:
        args = ("volume", "ls", "--local", "--filter", "pinned=yes", "--format", "{{.On}}")
        return self.running_manager().swarmctl(*args).split()[0]

    def move_to(self, target: SwarmNode) -> None:
        done = run_swarmctl(
            "-s", self.running_manager().control_socket, "volume", "mv", "data", target.name, timeout_s=120.0
        )
        assert done.returncode == 0, done.stderr

    def volume(self, node: SwarmNode) -> Path:
        return node.state_dir / "worker/volumes/data"

    def numbers(self) -> list[int]:
        """Return the numbers that the database has written, from the node that has the data."""
        return [
            int(line) for line in (self.volume(self.swarm.nodes[self.pinned_node_name()]) / "log").read_text().split()
        ]

    def leftovers(self) -> list[str]:
        """Return the leftovers of failed moves and replaced copies."""
        directories = [self.volume(node).parent for node in self.swarm.nodes.values()]
        return [
            leftover
            for directory in directories
            for name in (".arriving-*", ".removed/*")
            for leftover in glob(f"{directory}/{name}")
        ]

    def check(self) -> None:
        """Check that the database is running and has lost no data."""
        self.start_all()
        before = len(self.numbers())
        wait_until(lambda: len(self.numbers()) > before, "the database continues writing", RECOVERY_TIMEOUT_S)
        numbers = self.numbers()
        assert numbers == list(range(1, len(numbers) + 1))
        wait_until(lambda: not self.leftovers(), "no partial or old copy of the volume remains")
        wait_until(
            lambda: self.running_manager().swarmctl("service", "ls", "--format", "{{.Name}}").split() == ["db"],
            "all other services are removed",
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MoveCluster]:
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        first = swarm.start("n1")
        swarm.join("n2", role="manager")
        swarm.join("n3", role="manager")
        create_database(first)
        yield MoveCluster(swarm)


def create_database(node: SwarmNode) -> None:
    args = ("--isolation", "sandbox", "--driver", "process", "--mount", "type=volume,source=data,target=/data")
    node.swarmctl("service", "create", "--name", "db", *args, "--", "sh", "-c", COUNT)
    wait_until(lambda: "yes" in node.swarmctl("volume", "ls", "--local").split(), "the volume is pinned")


@contextmanager
def moving(cluster: MoveCluster, manager: SwarmNode, *, last: bool) -> Iterator[Future[CompletedProcess[str]]]:
    """Start a move and pause it, either while the database is running or during the last pass if ``last``."""

    def running(node: SwarmNode, *args: str) -> list[int]:
        lines = {pid: command_of(pid) for pid in processes_of(node.state_dir)}
        return [pid for pid, line in lines.items() if all(arg in line for arg in args)]

    data = cluster.volume(cluster.source)
    (data / "held").unlink(missing_ok=True)
    (data / "hold").touch()
    with ThreadPoolExecutor(1) as pool:
        before = () if last else ("--before", HOLD)
        args = ("-s", manager.control_socket, "volume", "mv", *before, "data", cluster.target.name)
        move_result = pool.submit(run_swarmctl, *args, timeout_s=300.0)
        wait_until((data / "held").exists, "the database receives the request to stop or flush")
        held = running(cluster.target, "volume receive")
        for pid in held:
            send(pid, signal.SIGSTOP)
        (data / "hold").unlink()
        wait_until(lambda: running(cluster.source, "volume send", *(["--last"] if last else [])), "the volume is sent")
        try:
            yield move_result
        finally:
            for pid in held:
                send(pid, signal.SIGCONT)


def kill_agent(which: str) -> Callable[[MoveCluster], object]:
    return lambda cluster: getattr(cluster, which).kill_process("agent")


def kill_node(which: str) -> Callable[[MoveCluster], object]:
    return lambda cluster: getattr(cluster, which).kill()


@AT_EACH_STAGE
@pytest.mark.parametrize("which", ["source", "target", "leader"])
def test_volume_move_survives_agent_crash(cluster: MoveCluster, which: str, last: bool) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.leader, last=last) as move_result:
        kill_agent(which)(cluster)
    done = move_result.result()
    assert f"data is on {cluster.target.name}, and db moved with it after " in done.stdout, done.stderr
    cluster.check()


@AT_EACH_STAGE
def test_database_task_waits_for_source_node_to_return_when_node_dies_during_volume_move(
    cluster: MoveCluster, last: bool
) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.leader, last=last) as move_result:
        kill_node("source")(cluster)
    done = move_result.result()
    assert done.returncode == 1, done.stdout
    assert f"data is on {cluster.source.name}, and no data was lost" in done.stderr
    assert "db is waiting for it" in done.stderr
    assert cluster.pinned_node_name() == cluster.source.name
    cluster.check()
    assert cluster.pinned_node_name() == cluster.source.name


@AT_EACH_STAGE
def test_database_stays_on_source_node_when_target_dies_during_volume_move(cluster: MoveCluster, last: bool) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.leader, last=last) as move_result:
        kill_node("target")(cluster)
    done = move_result.result()
    assert done.returncode == 1, done.stdout
    assert re.search(rf"data is on {cluster.source.name}, and no data was lost\n.*db continues to run", done.stderr)
    cluster.check()
    assert cluster.pinned_node_name() == cluster.source.name


@AT_EACH_STAGE
def test_new_leader_continues_volume_move(cluster: MoveCluster, last: bool) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.source, last=last) as move_result:
        kill_node("leader")(cluster)
    done = move_result.result()
    # Nodes on one host share its loopback, so the connection is cut if the leader's gateway had accepted it.
    is_cut_off = done.returncode == 1 and "closed the connection" in done.stderr
    assert is_cut_off or f"data is on {cluster.target.name}, and db moved with it after " in done.stdout, done.stderr
    cluster.check()


def test_volume_move_fails_and_keeps_source_when_another_client_cancels_it(cluster: MoveCluster) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.leader, last=False) as move_result:
        # a second move starts by doing the same
        cluster.leader.swarmctl("service", "rm", "move-data-to", "move-data-copy")
    done = move_result.result()
    assert done.returncode == 1, done.stdout
    assert "another client canceled this volume move or started a new one" in done.stderr
    assert "db continues to run on that node" in done.stderr
    cluster.check()


def test_database_keeps_data_when_volume_move_command_is_killed(cluster: MoveCluster) -> None:
    cluster.assign_roles()
    with moving(cluster, cluster.leader, last=True) as move_result:
        [command] = [pid for pid in processes_of(cluster.leader.state_dir) if "volume mv" in command_of(pid)]
        send(command, signal.SIGKILL)
    assert move_result.result().returncode == -signal.SIGKILL
    wait_until(
        lambda: cluster.pinned_node_name() == cluster.target.name, "the leader finishes the move without the client"
    )
    cluster.check()


@pytest.mark.netns
@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "namespaces work")
def test_database_resumes_on_source_node_when_network_fails_during_final_sync(
    tmp_path: Path,
) -> None:
    with BridgedHosts(3) as cables, Swarm(tmp_path) as swarm:
        for number in range(3):
            name = f"n{number + 1}"
            node = swarm.joining(name, role="manager") if number else swarm.node(name)
            node.remote_api, node.wrapper = f"{cables.address(number)}:4242", cables.wrapper(number)
            node.start()
        create_database(node)
        cluster = MoveCluster(swarm)
        ends = [list(swarm.nodes.values()).index(node) for node in (cluster.source, cluster.target)]
        with moving(cluster, cluster.leader, last=True) as move_result:
            cables.isolate(*ends)
            parted = CLOCK.monotonic()
        done = move_result.result()
        assert CLOCK.monotonic() - parted < FAILURE_TIMEOUT_S
        assert done.returncode == 1, done.stdout
        assert re.search(rf"data is on {cluster.source.name}, and no data was lost\n.*db continues to run", done.stderr)
        assert cluster.pinned_node_name() == cluster.source.name
        cluster.check()
        cables.isolate(*ends, isolated=False)
        cluster.move_to(cluster.target)
        cluster.check()
