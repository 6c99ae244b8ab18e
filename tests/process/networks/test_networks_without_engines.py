"""Tests that native processes and OCI containers reach each other by name across two nodes on a private link, without
an engine.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.third_party import rootfs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]

SERVER_SCRIPT = """
import os, socket
line = socket.create_server(("", int(os.environ["PORT"])))
while True:
    with line.accept()[0] as caller:
        caller.sendall(f"data for {caller.getpeername()[0]}".encode())
"""
CLIENT_SCRIPT = (
    "import socket, sys; print(socket.create_connection((sys.argv[1], int(sys.argv[2])), 5).recv(99).decode())"
)

WGET = "wget -q -O - http://cache/; wget -q -O - http://cache.1/"


def run_on(cables: BridgedHosts, number: int, *args: str) -> str:
    command = ("nsenter", f"--net=/run/netns/{cables.namespace(number)}", *args)
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def published(cables: BridgedHosts, number: int) -> str:
    """Return the response from a host's published port."""
    return run_on(cables, number, "python3", "-c", CLIENT_SCRIPT, cables.address(number), "8099")


def wait_for_servers(node: SwarmNode) -> None:
    probes = (("web", "python3", "-c", CLIENT_SCRIPT, "db", "6379"), ("contained", "sh", "-ec", WGET))
    wait_until(
        lambda: all(run_swarmctl("-s", node.control_socket, "exec", *each).returncode == 0 for each in probes),
        "both servers listen, and the clients' node has their addresses",
    )


def test_process_and_container_resolve_services_on_other_node(tmp_path: Path) -> None:
    if reason := unavailable_reason() or missing() or rootfs.missing():
        pytest.skip(reason)
    image = rootfs.make_rootfs(tmp_path / "image")
    with BridgedHosts(2) as cables, Swarm(tmp_path) as swarm:

        def machine(number: int) -> tuple[str, ...]:
            return ("nsenter", f"--net=/run/netns/{cables.namespace(number)}")

        first = swarm.node("n1")
        first.remote_api, first.wrapper = f"{cables.address(0)}:4242", machine(0)
        first.start()
        second = swarm.joining("n2")
        second.remote_api, second.wrapper = f"{cables.address(1)}:4242", machine(1)
        second.start()

        def create(name: str, node: str, *args: str) -> None:
            placement_args = ("--network", "back", "--constraint", f"node.hostname=={node}")
            first.swarmctl("service", "create", "--detach", "--name", name, *placement_args, *args)

        first.swarmctl("network", "create", "--driver", "overlay", "back")
        process, oci = ("--driver", "process"), ("--driver", "oci", "--image", str(image))
        ports = ("--publish", "8099:6379", "--health-tcp", "6379", "--health-interval", "1s")
        create("db", "n2", *process, *ports, "--", "python3", "-c", SERVER_SCRIPT)
        create("cache", "n2", *oci, "--", "sh", "-c", "echo hot >/tmp/index.html; exec httpd -f -p 80 -h /tmp")
        create("web", "n1", *process, "--", "sleep", "1000000")
        create("boxed", "n1", *process, "--isolation", "sandbox", "--", "sleep", "1000000")
        create("contained", "n1", *oci, "--", "sleep", "1000000")
        with first.client() as client:
            wait_until(
                lambda: [task.status.state for task in client.tasks.list()] == [TaskState.RUNNING] * 5,
                lambda: f"all tasks run: {[task.status for task in client.tasks.list()]}",
            )
            spaces = [Path(f"/run/netns/swarmbus-task-{task.id}") for task in client.tasks.list()]
        try:
            wait_for_servers(first)
            responses = [
                first.swarmctl("exec", name, "python3", "-c", CLIENT_SCRIPT, db, "6379")
                for name in ("web", "boxed")
                for db in ("db", "db.1")
            ]
            assert first.swarmctl("exec", "contained", "sh", "-c", WGET) == "hot\nhot\n"
            responses += [published(cables, number) for number in range(2)]
            assert all(response.startswith("data for ") for response in responses), responses
            first.swarmctl("cluster", "update", "--overlay-encryption", "off", "--ingress-encrypted", "false")
            wait_until(
                lambda: published(cables, 0).endswith(".254\n"), "the gateway connects through the overlay namespaces"
            )
            assert ":6379 " not in run_on(cables, 1, "ss", "-Hltn"), (
                "the task must listen only in its own network namespace"
            )
        finally:
            for name in ("db", "cache", "web", "boxed", "contained"):
                first.swarmctl("service", "rm", name)
            wait_until(lambda: not any(space.exists() for space in spaces), "the tasks' network namespaces are removed")
            for node in (first, second):
                containers = node.state_dir / "worker" / "oci"
                wait_until(lambda directory=containers: not any(directory.iterdir()), "every container is removed")
