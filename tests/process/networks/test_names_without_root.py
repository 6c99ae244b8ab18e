"""Tests that native processes on rootless nodes reach a service on another node by name, with no port exposed
externally.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from tests.support.components.taskd_harness import interpreter_for
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]
UNPRIVILEGED_UID = 65534
AS_UNPRIVILEGED = ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")
SERVER_SCRIPT = """
import os, socket
line = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
while True:
    with line.accept()[0] as caller:
        caller.sendall(b"data")
"""
CLIENT_SCRIPT = """
import signal, socket, time
said = b""
while not said:
    try:
        said = socket.create_connection(("db", 6379), 5).recv(9)
    except OSError as error:
        print(error, flush=True)
        time.sleep(0.1)  # sleep: retry delay
print("the answer is", said.decode(), flush=True)
signal.pause()
"""
SERVICES = {
    "web": {
        "x-driver": "process",
        "command": ["python3", "-c", CLIENT_SCRIPT],
        "extra_hosts": ["db:127.0.0.1"],
        "deploy": {"placement": {"constraints": ["node.hostname==n1"]}},
    },
    "db": {
        "x-driver": "process",
        "command": ["python3", "-c", SERVER_SCRIPT],
        "ports": [{"target": 6379, "published": 6379, "x-ingress": {"address": "127.0.0.1"}}],
        "deploy": {"placement": {"constraints": ["node.hostname==n2"]}},
    },
}


def make_environment(directory: Path) -> str:
    """Create a world-readable virtual environment with our packages, whose own may be in an inaccessible home
    directory.
    """
    subprocess.run((interpreter_for(UNPRIVILEGED_UID), "-m", "venv", "--without-pip", directory), check=True)
    package_dirs = [each for each in sys.path if "-packages" in each]
    next(directory.glob("lib/python*/site-packages")).joinpath("ours.pth").write_text(
        "\n".join([str(ROOT), *package_dirs])
    )
    return str(directory / "bin/python")


def test_rootless_process_resolves_service_on_other_node(tmp_path: Path) -> None:
    if reason := unavailable_reason() or run_async(sandbox.unavailable_reason()):
        pytest.skip(reason)
    if not interpreter_for(UNPRIVILEGED_UID):
        pytest.skip("other users cannot run Python on this host")
    with BridgedHosts(2) as cables, Swarm(tmp_path) as swarm:
        directory = swarm.node("python").state_dir
        os.chown(directory.parent, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        python = make_environment(directory)
        if subprocess.run(
            (*AS_UNPRIVILEGED, python, "-P", "-c", "import swarmbus.cli.supervisor"), check=False
        ).returncode:
            pytest.skip("other users cannot read the swarmbus sources on this host")

        def started(number: int, *options: str) -> SwarmNode:
            node = swarm.node(f"n{number + 1}", *options)
            node.remote_api = f"{cables.address(number)}:4242"
            wrapper = ("nsenter", f"--net=/run/netns/{cables.namespace(number)}", *AS_UNPRIVILEGED)
            node.environment["XDG_RUNTIME_DIR"] = str(directory.parent)
            node.wrapper = (*wrapper, "sh", "-c", 'shift; exec "$0" "$@"', python)
            return node.start()

        first = started(0)
        token = first.swarmctl("cluster", "join-token", "-q", "worker").strip()
        started(1, "--join-addr", first.remote_api, "--join-token", token)

        file = tmp_path / "shop.yaml"
        file.write_text(json.dumps({"services": SERVICES}))
        first.swarmctl("stack", "deploy", "--detach", "-c", str(file), "shop")
        wait_until(
            lambda: "the answer is data" in first.swarmctl("service", "logs", "shop_web"),
            "the name resolves to the other service",
        )

        def check_port_is_closed() -> None:
            for number in range(2):
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection((cables.address(number), 6379), 5)

        in_network(cables.namespace(0), check_port_is_closed)
