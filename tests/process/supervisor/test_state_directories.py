"""Tests how a node handles its state directory: a partly written identity, a lost store, a forced new cluster, and a
new address.
"""

from __future__ import annotations

import shutil

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.states import TaskState
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, list_ready_hostnames
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.timeout(150)]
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


def test_node_with_partly_written_identity_files_recovers_or_fails_without_new_identity(swarm: Swarm) -> None:
    node = swarm.start("n1")
    node_id = node.status().node_id
    node.stop()
    certificates = node.state_dir / "certificates"
    (certificates / "swarm-node.crt").rename(certificates / ".swarm-node.crt")
    node.start()
    assert node.status().node_id == node_id, "the interrupted identity swap must be completed"
    assert (certificates / "swarm-node.crt").exists()
    node.stop()

    for name, expected in (("swarm-node.key", "swarm-node.key"), ("swarm-root-ca.crt", "swarm-root-ca.crt")):
        original = (certificates / name).read_bytes()
        (certificates / name).unlink()
        code, message = start_failure(node)
        assert code == ExitCode.LOCKED
        assert expected in message
        (certificates / name).write_bytes(original)
    (certificates / "swarm-node.crt").write_text("half a certifica")
    code, message = start_failure(node)
    assert code == ExitCode.STORE_DAMAGED
    assert "certificate" in message


def test_single_manager_with_missing_raft_store_fails_instead_of_creating_empty_cluster(swarm: Swarm) -> None:
    node = swarm.start("n1")
    node.stop()
    moved_store = node.state_dir / "kept"
    shutil.move(node.state_dir / "raft", moved_store)
    (node.state_dir / "raft").mkdir(mode=0o700)
    code, message = start_failure(node)
    assert code == ExitCode.STORE_DAMAGED
    assert "raft/ is empty" in message
    shutil.rmtree(node.state_dir / "raft", ignore_errors=True)
    shutil.move(moved_store, node.state_dir / "raft")
    node.start()


def test_node_fails_to_start_when_state_json_is_corrupt(swarm: Swarm) -> None:
    node = swarm.start("n1")
    node.stop()
    (node.state_dir / "state.json").write_text("{")
    code, message = start_failure(node)
    assert code == ExitCode.STORE_DAMAGED
    assert "state.json is corrupt" in message


def test_force_new_cluster_keeps_services_and_tasks(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second, third = swarm.join("n2", role="manager"), swarm.join("n3", role="manager")
    first.swarmctl(*TASK)
    for node in (first, third, second):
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
    swarm.join("n4", role="manager", via=second)
    wait_until(lambda: second.swarmctl("node", "ls").count("Reachable") == 1, "another manager joined the new cluster")


def test_nodes_reconnect_after_address_change(swarm: Swarm) -> None:
    nodes = [swarm.start("n1"), swarm.join("n2", role="manager"), swarm.join("n3", role="manager"), swarm.join("n4")]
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


@pytest.mark.parametrize("role", ["manager", "worker"])
def test_node_exits_with_error_when_state_directory_is_removed(swarm: Swarm, role: str) -> None:
    """Otherwise, it would accept tasks that can't start, and acknowledge writes that aren't stored."""
    first = swarm.start("n1")
    node = swarm.join("n2", role=role)
    if role == "manager":
        swarm.join("n3", role=role)  # two managers remain to form a quorum
    node.state_dir.rename(node.state_dir.with_name("elsewhere"))
    assert node.wait_exit() == ExitCode.STORE_DAMAGED
    assert "is gone: it was removed or unmounted while the node was running" in "".join(node.lines)
    wait_until(
        lambda: (ready_nodes := list_ready_hostnames(first)) and "n2" not in ready_nodes,
        "the other nodes no longer list n2 as ready",
    )
    node.state_dir.with_name("elsewhere").rename(node.state_dir)
    node.start()
    wait_until(lambda: "n2" in list_ready_hostnames(first), "n2 is ready again with its restored files")
