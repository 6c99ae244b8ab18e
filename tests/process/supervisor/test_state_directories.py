"""Tests how a node handles its state directory: a partly written identity, a lost store, a forced new cluster, and a
new address.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.states import TaskState
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, list_ready_hostnames
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(150)]
TASK = ("service", "create", "--name", "sleeper", "--driver", "process", "--", "sleep", "100000")


def files(node: SwarmNode) -> dict[str, bytes]:
    """Return the files in a stopped node's directory, except sockets and locks."""
    ephemeral = {".lock", ".children"}
    paths = (path for path in node.state_dir.rglob("*") if path.is_file() and path.name not in ephemeral)
    return {str(path.relative_to(node.state_dir)): path.read_bytes() for path in paths}


def start_failure(node: SwarmNode, *options: str) -> tuple[int, str]:
    """Start a node that must fail, and return its exit code and single error message.

    Checks that its files are unchanged.
    """
    before = files(node)
    node.start(*options, wait=False)
    code = node.wait_exit()
    lines = [line for line in node.lines if line.startswith("supervisor:")]
    assert len(lines) == 1, node.log_tail()
    assert files(node) == before
    return code, lines[0]


def test_node_with_damaged_state_fails_without_changing_it_and_completes_interrupted_identity_swap(
    swarm: Swarm,
) -> None:
    """Otherwise, the node could get a new identity, or create an empty cluster."""
    node = swarm.start("n1")
    node_id = node.status().node_id
    node.stop()
    for name, content, expected_code, expected in (
        ("certificates/swarm-node.key", None, ExitCode.LOCKED, "swarm-node.key"),
        ("certificates/swarm-root-ca.crt", None, ExitCode.LOCKED, "swarm-root-ca.crt"),
        ("certificates/swarm-node.crt", "half a certifica", ExitCode.STORE_DAMAGED, "certificate"),
        ("state.json", "{", ExitCode.STORE_DAMAGED, "state.json is corrupt"),
    ):
        file = node.state_dir / name
        saved = file.rename(node.state_dir / "saved")
        if content:
            file.write_text(content)
        code, message = start_failure(node)
        assert code == expected_code, message
        assert expected in message
        saved.replace(file)

    store = node.state_dir / "raft"
    saved = store.rename(node.state_dir / "saved")
    store.mkdir(mode=0o700)
    code, message = start_failure(node)
    assert code == ExitCode.STORE_DAMAGED
    assert "raft/ is empty" in message
    shutil.rmtree(store, ignore_errors=True)
    saved.rename(store)

    certificate = node.state_dir / "certificates" / "swarm-node.crt"
    certificate.rename(certificate.with_name(".swarm-node.crt"))
    node.start()
    assert node.status().node_id == node_id
    assert certificate.exists()


def test_force_new_cluster_keeps_services_and_tasks(swarm: Swarm) -> None:
    first = swarm.start("n1")
    first.set_heartbeat()
    first.swarmctl(*TASK)
    second = swarm.join("n2", role="manager")
    wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "both managers vote")
    for node in (first, second):
        node.kill()
    second.start("--force-new-cluster")
    assert swarm.leader() is second
    assert "sleeper" in second.swarmctl("service", "ls")

    def is_running_locally() -> bool:
        with second.client() as client:
            service = client.services.get("sleeper")
            tasks = client.tasks.list(Filters(service_ids=(service.id,)))
            return any(task.status.state is TaskState.RUNNING for task in tasks)

    wait_until(lambda: list_ready_hostnames(second) == {"n2"}, "the surviving manager is the only ready node", 30)
    wait_until(is_running_locally, "the task runs on the node that is left", 40)
    second.stop()
    second.start()
    assert swarm.leader() is second
    swarm.join("n3", role="manager", via=second)
    wait_until(lambda: second.swarmctl("node", "ls").count("Reachable") == 1, "another manager joined the new cluster")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[SwarmNode]]:
    """Three managers and a worker, which each test leaves ready."""
    with Swarm(tmp_path_factory.mktemp("nodes")) as swarm:
        yield [swarm.start("n1"), swarm.join("n2", role="manager"), swarm.join("n3", role="manager"), swarm.join("n4")]


def test_nodes_reconnect_after_address_change(nodes: list[SwarmNode]) -> None:
    names = {node.name for node in nodes}
    ids = [node.status().node_id for node in nodes]
    for node in nodes:
        node.stop()
        node.remote_api = free_remote_api()
        node.start()
        wait_until(lambda: list_ready_hostnames(nodes[0]) == names, f"{node.name} is found at its new address", 40)
    assert [node.status().node_id for node in nodes] == ids
    with nodes[0].client() as client:
        seen = {node.description.hostname: node.manager_status for node in client.nodes.list()}
    for node in nodes[:3]:
        status = seen[node.name]
        assert status is not None
        assert status.raft_addr.rpartition(":")[2] == str(int(node.remote_api.rpartition(":")[2]) + 2)


@pytest.mark.parametrize("index", [1, 3], ids=["manager", "worker"])
def test_node_exits_with_error_when_state_directory_is_removed(nodes: list[SwarmNode], index: int) -> None:
    """Otherwise, it would accept tasks that can't start, and acknowledge writes that aren't stored."""
    first, node = nodes[0], nodes[index]
    node.state_dir.rename(node.state_dir.with_name("elsewhere"))
    assert node.wait_exit() == ExitCode.STORE_DAMAGED
    assert "is gone: it was removed or unmounted while the node was running" in "".join(node.lines)
    wait_until(
        lambda: (ready_nodes := list_ready_hostnames(first)) and node.name not in ready_nodes,
        "the other nodes no longer list it as ready",
    )
    node.state_dir.with_name("elsewhere").rename(node.state_dir)
    node.start()
    wait_until(lambda: node.name in list_ready_hostnames(first), "the node is ready again with its restored files")
