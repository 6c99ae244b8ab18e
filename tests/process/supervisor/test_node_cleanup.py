"""A node that stops with its tasks leaves only its state directory on the host."""

from __future__ import annotations

import hashlib
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from swarmbus.agent.drivers.task_files import TaskFileStore
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.swarm import SUPERVISOR, Swarm, SwarmNode, clean_environment, command_of, processes_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]

SERVER = (
    "import os, socketserver as s; s.TCPServer(('', int(os.environ['PORT'])), s.BaseRequestHandler).serve_forever()"
)


def host_resources(node: SwarmNode, node_id: str, tasks: set[str], netns: str) -> dict[str, list[str]]:
    """Return the resources that this node has on the host, by kind."""
    rules = subprocess.run(
        ["nsenter", f"--net=/run/netns/{netns}", "nft", "list", "tables"], capture_output=True, text=True, check=True
    )
    links = subprocess.run(["ip", "-n", netns, "-o", "link"], capture_output=True, text=True, check=True)
    sockets, tunnel = Path("/run/wireguard"), f"sbw{hashlib.sha256(node_id.encode()).hexdigest()[:11]}"
    base = TaskFileStore.of(node.state_dir).base_directory
    names = {f"swarmbus-{node_id}", *(f"swarmbus-task-{task}" for task in tasks)}
    return {
        "processes": [command_of(pid) for pid in processes_of(node.state_dir)],
        "namespaces": sorted(names & set(os.listdir("/run/netns"))),
        "files of namespaces": sorted(names & set(os.listdir("/etc/netns"))),
        "rules": [line for line in rules.stdout.splitlines() if "swarmbus" in line],
        "links": [line for line in links.stdout.splitlines() if ": lo:" not in line and ": eth" not in line],
        "tunnels": sorted(path.name for path in sockets.glob("*.sock") if path.stem == tunnel),
        "secrets": [str(base)] if base.exists() else [],
    }


@pytest.mark.parametrize("is_stopped", [False, True], ids=["while it runs", "when it was stopped already"])
def test_down_with_tasks_removes_all_host_resources(tmp_path: Path, is_stopped: bool) -> None:
    if reason := unavailable_reason() or missing():
        pytest.skip(reason)
    with BridgedHosts(1) as cables, Swarm(tmp_path) as swarm:
        netns = cables.namespace(0)
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{cables.address(0)}:4242", ("nsenter", f"--net=/run/netns/{netns}")
        node.start()
        (tmp_path / "word").write_text("open sesame")
        node.swarmctl("secret", "create", "word", str(tmp_path / "word"))
        node.swarmctl("network", "create", "--driver", "overlay", "back")
        node.swarmctl(
            "service", "create", "--name", "web", "--driver", "process", "--network", "back", "--secret", "word",
            "--publish", "8099:8080", "--", "python3", "-c", SERVER,
        )  # fmt: skip  # related arguments share a line
        node_id = node.status().node_id
        with node.client() as client:
            tasks = {str(task.id) for task in client.tasks.list()}
        before = host_resources(node, node_id, tasks, netns)
        assert all(before.values()), "every kind of resource must exist before the cleanup"
        if is_stopped:
            node.stop()
            assert host_resources(node, node_id, tasks, netns)["processes"], (
                "the node's tasks and ports must keep running"
            )
        with open(f"/run/netns/swarmbus-{node_id}"):  # Like the standby DNS server, keep the namespace alive.
            done = subprocess.run(
                [*node.wrapper, *SUPERVISOR, "down", "--tasks", "--state-dir", str(node.state_dir)],
                capture_output=True,
                text=True,
                check=False,
                env=clean_environment(),
            )
        assert done.returncode == 0, done.stderr
        if not is_stopped:
            assert node.wait_exit() == 0
        with suppress(AssertionError):
            wait_until(lambda: not any(host_resources(node, node_id, tasks, netns).values()), "the cleanup")
        assert {kind: left for kind, left in host_resources(node, node_id, tasks, netns).items() if left} == {}
