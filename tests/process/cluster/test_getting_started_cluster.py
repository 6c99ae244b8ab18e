"""Tests a four-node cluster on one host as the README describes it, and kills its processes one at a time.

All tests in this file share the nodes, and must restore the initial state: four ready nodes, and ``web`` with three
tasks.
"""

from __future__ import annotations

import http.client
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient
from swarmbus.client.credential import encode_credential
from swarmbus.kit.errors import AlreadyExists, PermissionDenied, SwarmError, Unauthenticated
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import scaled, wait_until

WEB = ("python3", "-m", "http.server", "{{.Task.Port}}")
MANAGER_PROCESSES = ("ca", "raft", "dispatcher", "gateway", "agent")
WORKER_PROCESSES = ("gateway", "agent")


class SharedCluster:
    """The four nodes and the published port of ``web``."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.port = int(free_remote_api().rpartition(":")[2])

    def node(self, name: str) -> SwarmNode:
        return self.swarm.nodes[name]

    @property
    def managers(self) -> list[SwarmNode]:
        return [self.node(name) for name in ("n1", "n2", "n3")]

    def survivor(self, gone: SwarmNode) -> SwarmNode:
        return next(node for node in self.managers if node is not gone and node.running)

    def web(self) -> list[Task]:
        """Return the running tasks of ``web``, or an empty list if the cluster is unavailable."""
        try:
            with next(node for node in self.managers if node.running).client() as client:
                service = client.services.get("web")
                tasks = client.tasks.list(Filters(service_ids=(service.id,)))
        except SwarmError:
            return []
        return [
            task for task in tasks if task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING
        ]

    def pids(self) -> dict[str, int]:
        return {task.id: task.status.pid for task in self.web()}

    def ready(self) -> set[str]:
        try:
            with next(node for node in self.managers if node.running).client() as client:
                return {
                    node.description.hostname for node in client.nodes.list() if node.status.state is NodeState.READY
                }
        except SwarmError:
            return set()

    def settled(self) -> bool:
        tasks = self.web()  # A killed node's tasks are listed as running until its agent reports them.
        return (
            len(tasks) == 3
            and all(alive(task.status.pid) for task in tasks)
            and self.ready() == {"n1", "n2", "n3", "n4"}
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster]:
    with Swarm(tmp_path_factory.mktemp("town")) as swarm:
        cluster = SharedCluster(swarm)
        first = swarm.start("n1")
        tokens = dict(re.findall(r"(worker|manager):\s+(SWMTKN-1-\S+)", first.swarmctl("cluster", "inspect")))
        for name, role in (("n2", "manager"), ("n3", "manager"), ("n4", "worker")):
            join = ("--join-addr", first.remote_api, "--join-token", tokens[role])
            swarm.node(name, *join).start(wait=False)
        for node in swarm.nodes.values():
            node.wait_ready()
        create = ("service", "create", "--name", "web", "--replicas", "3", "--publish", f"{cluster.port}:80")
        assert "3 out of 3 tasks, converged" in swarmctl_output(first, *create, "--driver", "process", "--", *WEB)
        wait_until(lambda: fetch_text(f"http://127.0.0.1:{cluster.port}/"), "the service responds")
        yield cluster


@pytest.fixture(autouse=True)
def healthy_cluster(cluster: SharedCluster, request: pytest.FixtureRequest) -> Iterator[None]:
    """Start each test with a healthy cluster, and show the logs if the test fails."""
    for node in cluster.swarm.nodes.values():
        if not node.running:
            node.start()
    wait_until(cluster.settled, "all nodes are ready and web runs")
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        sys.stderr.write("\n".join(node.log_tail() for node in cluster.swarm.nodes.values()) + "\n")


def swarmctl_output(node: SwarmNode, *args: str) -> str:
    """Run swarmctl, check that it succeeds, and return its stdout and stderr."""
    done = run_swarmctl("-s", node.control_socket, *args)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def get(port: int) -> int:
    """Send a GET request on a new connection, and return the status."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=scaled(10))
    try:
        connection.request("GET", "/", headers={"Connection": "close"})
        return connection.getresponse().status
    finally:
        connection.close()


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


# -- basic commands


def test_published_port_works_on_every_node_and_reaches_every_task(cluster: SharedCluster) -> None:
    def all_have_responded() -> bool:
        assert get(cluster.port) == 200
        lines = swarmctl_output(cluster.node("n1"), "service", "logs", "web").splitlines()
        served = {line.split("@")[0] for line in lines if '"GET / HTTP/1.1" 200' in line}
        return served == {"web.1", "web.2", "web.3"}

    wait_until(all_have_responded, "each task has served a request")


def test_service_ls_and_ps_show_tasks_and_nodes(cluster: SharedCluster) -> None:
    for node in cluster.managers:
        listed = node.swarmctl("service", "ls")
        assert re.search(rf"web\s+replicated\s+3/3\s+process: python3.*\*:{cluster.port}->80/tcp", listed), listed
        listing = node.swarmctl("service", "ps", "web")
        rows = re.findall(r"web\.(\d)\s+(n\d)\s+Running\s+Running", listing)
        assert sorted(slot for slot, _ in rows) == ["1", "2", "3"], listing
        assert {name for _, name in rows} <= {"n1", "n2", "n3", "n4"}


def test_node_ls_shows_roles_and_leader(cluster: SharedCluster) -> None:
    leader = cluster.swarm.leader()
    rows = cluster.node("n2").swarmctl("node", "ls").splitlines()[1:]
    parts = {name: part for row in rows for name, part in re.findall(r"(n\d)\s+Ready\s+Active\s+(\w+)", row)}
    assert parts[leader.name] == "Leader"
    assert sorted(parts[node.name] for node in cluster.managers) == ["Leader", "Reachable", "Reachable"]
    assert parts["n4"] not in {"Leader", "Reachable"}
    assert [row.split()[2] for row in rows if " * " in row] == ["n2"], (
        "the responding node must be marked with an asterisk"
    )


def test_scale_changes_task_count_and_keeps_existing_tasks(cluster: SharedCluster) -> None:
    before = cluster.pids()
    assert "6 out of 6 tasks, converged" in swarmctl_output(cluster.node("n3"), "service", "scale", "web=6")
    assert len(cluster.web()) == 6
    assert before.items() <= cluster.pids().items()
    assert "3 out of 3 tasks, converged" in swarmctl_output(cluster.node("n3"), "service", "scale", "web=3")
    gone = set(before.values()) - set(cluster.pids().values())
    wait_until(lambda: not any(alive(pid) for pid in gone), "the abandoned tasks have exited")


def test_service_rm_removes_service_and_closes_port(cluster: SharedCluster) -> None:
    port = int(free_remote_api().rpartition(":")[2])
    first = cluster.node("n1")
    made = ("--name", "brief", "--replicas", "2", "--publish", f"{port}:80", "--driver", "process", "--", *WEB)
    first.swarmctl("service", "create", *made)
    with first.client() as client:
        service = client.services.get("brief")
        pids = [task.status.pid for task in client.tasks.list(Filters(service_ids=(service.id,)))]
    assert len(pids) == 2

    def served() -> bool:
        try:
            return get(port) == 200
        except ConnectionError:  # a task is running before its server listens
            return False

    wait_until(served, "the service's port responds")
    cluster.node("n2").swarmctl("service", "rm", "brief")
    assert "brief" not in first.swarmctl("service", "ls")
    wait_until(lambda: not any(alive(pid) for pid in pids), "the service's tasks have exited")

    def closed() -> bool:
        try:
            get(port)
        except ConnectionRefusedError:
            return True
        except OSError, http.client.HTTPException:
            return False
        return False

    wait_until(closed, "the service's port is closed on every node")
    assert "no service" in first.swarmctl("service", "ps", "brief", code=3)


# -- remote users


def test_user_has_permissions_of_assigned_role_until_user_is_removed(cluster: SharedCluster, tmp_path: Path) -> None:
    files = {role: tmp_path / role for role in UserRole}
    with cluster.node("n2").client() as own:
        for role, file in files.items():
            file.write_text(encode_credential(own.users.create(f"a-{role}", role, ttl_s=600)))
        with pytest.raises(AlreadyExists, match="user a-viewer already exists"):
            own.users.create("a-viewer", UserRole.ADMIN, ttl_s=600)
        with BlockingClient(files[UserRole.ADMIN]) as admin:
            assert admin.clusters.get().root_ca.join_tokens.worker.startswith("SWMTKN")
        with BlockingClient(files[UserRole.OPERATOR]) as operator:
            assert not operator.clusters.get().root_ca.join_tokens.worker
            operator.services.scale("web", 3)
            with pytest.raises(PermissionDenied, match="the task has host access"):
                operator.exec.run(cluster.web()[0].id, ["id"])
            with pytest.raises(PermissionDenied, match="role admin"):
                operator.users.remove("a-viewer")
        with BlockingClient(files[UserRole.VIEWER]) as viewer:
            assert viewer.services.get("web").spec.task.container.command == ("python3", "(withheld)")
            with pytest.raises(PermissionDenied, match="role operator"):
                viewer.services.remove("web")
            changes = viewer.watch(version=1)
            next(changes)
            for role in UserRole:
                own.users.remove(f"a-{role}")
            with pytest.raises(Unauthenticated, match="ask an admin for a new credential"):
                list(changes)
        actors = {step.actor for step in own.history("web").steps}
    assert [actor for actor in actors if actor.startswith("user a-operator on ")]


# -- kill -9


def test_killed_task_is_replaced(cluster: SharedCluster) -> None:
    victim = cluster.web()[0]
    os.kill(victim.status.pid, signal.SIGKILL)

    def replaced() -> list[Task]:
        return [task for task in cluster.web() if task.slot == victim.slot and task.id != victim.id]

    wait_until(lambda: len(replaced()) == 1 and cluster.settled(), "the task is replaced")
    assert alive(replaced()[0].status.pid)
    wait_until(lambda: get(cluster.port) == 200, "the service responds")
    assert "Failed" in cluster.node("n1").swarmctl("service", "ps", "web")


@pytest.mark.parametrize(
    ("name", "process"),
    [*(("leader", process) for process in MANAGER_PROCESSES), *(("n4", process) for process in WORKER_PROCESSES)],
)
def test_killed_node_process_restarts_without_affecting_tasks(cluster: SharedCluster, name: str, process: str) -> None:
    node = cluster.swarm.leader() if name == "leader" else cluster.node(name)
    tasks, before = cluster.pids(), node.status()
    node.kill_process(process)

    def back() -> bool:
        after = node.status()
        states = {each.process: each.state for each in after.processes}
        return after.pid_of(process) not in {0, before.pid_of(process)} and set(states.values()) == {"ready"}

    wait_until(back, f"{process} serves again")
    wait_until(lambda: cluster.settled() and cluster.pids() == tasks, "the cluster has settled with the same tasks")
    others = {each.process: each.pid for each in before.processes if each.process != process}
    assert {each.process: each.pid for each in node.status().processes if each.process != process} == others
    assert get(cluster.port) == 200


@pytest.mark.parametrize("name", ["leader", "n4"])
def test_tasks_survive_killed_supervisor_and_are_adopted(cluster: SharedCluster, name: str) -> None:
    node = cluster.swarm.leader() if name == "leader" else cluster.node(name)
    tasks, before = cluster.pids(), node.status()
    node.kill_process("supervisor")
    assert all(alive(pid) for pid in tasks.values())
    node.start()
    wait_until(lambda: cluster.settled() and cluster.pids() == tasks, "the same tasks run")
    after = node.status()
    assert (after.node_id, after.role) == (before.node_id, before.role)
    assert after.pid not in {0, before.pid}


@pytest.mark.parametrize("which", ["the leader", "another manager"])
def test_write_succeeds_after_manager_loss_and_manager_rejoins(
    cluster: SharedCluster, which: str, tmp_path: Path
) -> None:
    leader = cluster.swarm.leader()
    lost = leader if which == "the leader" else cluster.survivor(leader)
    before = lost.status()
    with lost.client() as client:
        credential = client.users.create(f"ana-{lost.name}", UserRole.VIEWER, ttl_s=600)
    by_lost = sorted(credential.managers, key=lambda peer: peer.addr != lost.remote_api)
    (tmp_path / "ana").write_text(encode_credential(replace(credential, managers=tuple(by_lost))))
    with BlockingClient(tmp_path / "ana") as ana:
        seen = ana.watch(version=1)
        next(seen)
        lost.kill()
        assert ana.services.get("web").spec.annotations.name == "web"
        survivor = cluster.survivor(lost)
        survivor.swarmctl("user", "rm", f"ana-{lost.name}")
        with pytest.raises(Unauthenticated):
            list(seen)
    swarmctl_output(survivor, "service", "update", "web", "--detach", "--label-add", f"written.without={lost.name}")
    with survivor.client() as client:
        assert client.services.get("web").spec.annotations.labels["written.without"] == lost.name
    lost.start()
    wait_until(cluster.settled, "the lost manager is back")
    after = lost.status()
    assert (after.node_id, after.cluster_id, after.role) == (before.node_id, before.cluster_id, before.role)
    wait_until(lambda: lost.swarmctl("node", "ls").count("Reachable") == 2, "the manager is a voter again")


def test_node_keeps_identity_after_graceful_restart(cluster: SharedCluster) -> None:
    worker = cluster.node("n4")
    before = worker.status()
    assert worker.stop() == 0
    worker.start()
    assert worker.status().node_id == before.node_id


# -- invalid input


def test_invalid_spec_reports_all_errors_with_hints_and_changes_nothing(cluster: SharedCluster) -> None:
    first = cluster.node("n1")
    before = first.swarmctl("service", "ls")
    invalid = {
        "--name": ("no spaces please", "annotations.name"),
        "--constraint": ("what", "task.placement.constraints[0]"),
        "--limit-cpu": ("lots", "--limit-cpu"),
        "--update-max-failure-ratio": ("7", "--update-max-failure-ratio"),
        "--restart-delay": ("soon", "--restart-delay"),
    }
    args = [arg for flag, (value, _) in invalid.items() for arg in (flag, value)]
    output = first.swarmctl("service", "create", *args, "--driver", "process", "--", "true", code=2)
    assert "found 5 errors" in output
    for value, path in invalid.values():
        assert re.search(rf"^  {re.escape(path)}: .*\(got {value}\)\n    hint: ", output, re.MULTILINE), output
    assert "Traceback" not in output
    assert first.swarmctl("service", "ls") == before


def test_missing_control_socket_error_includes_hint(tmp_path: Path) -> None:
    done = run_swarmctl("-s", str(tmp_path / "nobody.sock"), "service", "ls")
    assert done.returncode == 5
    assert str(tmp_path / "nobody.sock") in done.stderr
    assert "supervisor up" in done.stderr
    assert "Traceback" not in done.stderr
    assert not list(tmp_path.iterdir())


def test_unknown_swarmctl_flag_is_rejected_and_changes_nothing(cluster: SharedCluster) -> None:
    first = cluster.node("n1")
    before = first.swarmctl("service", "inspect", "web", "--json")
    assert "did you mean --replicas" in first.swarmctl("service", "update", "web", "--replica", "9", code=2)
    assert first.swarmctl("service", "inspect", "web", "--json") == before
