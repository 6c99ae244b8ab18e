"""Tests that a stack-scoped operator deploys a directory to real nodes, and that its processes are confined there."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.netns, pytest.mark.timeout(300)]

STACK = """
name: site
services:
  web:
    x-driver: process
    build: .
    command: [python3, server.py]
    ports: ["8099:80"]
    volumes: ["data:/data"]
    secrets: [key]
    environment: {LD_PRELOAD: /data/absent.so, COLOR: "a b'c", KEY: '{{secret "key"}}'}
    healthcheck: {test: [CMD, test, -f, server.py], interval: 1s}
    deploy: {placement: {constraints: [node.hostname==n2]}, update_config: {monitor: 1s}}
volumes: {data: {}}
secrets: {key: {environment: KEY}}
"""
SERVER = """
import http.server, json, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"version": %d, "uid": os.getuid(), **os.environ}).encode())
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
GET = "import sys, urllib.request as r; print(r.build_opener(r.ProxyHandler({})).open(sys.argv[1], timeout=9).read().decode())"
REPORT = """
import ctypes, json, os, socket, sys
status = dict(line.split(":\\t") for line in open("/proc/self/status").read().splitlines() if ":\\t" in line)
open("/data/written", "w").close()
print(json.dumps({
    "uid": os.getuid(),
    "status": [status[name] for name in ("CapEff", "NoNewPrivs", "Seccomp")],
    "user_namespace": ctypes.CDLL(None).unshare(0x10000000),
    "visible": [path for path in sys.argv[1:] if os.path.exists(path)],
    "loopback": [port for port in (4252, 4253) if socket.socket().connect_ex(("127.0.0.1", port)) == 0],
    "own_name": bool(socket.gethostbyname("web")),
    "color": os.environ["COLOR"],
}))
"""


class Cluster(NamedTuple):
    hosts: BridgedHosts
    manager: SwarmNode
    worker: SwarmNode
    directory: Path

    def run(self, *command: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        """Run a command on the manager's host."""
        done = subprocess.run(
            (*self.hosts.wrapper(0), *command),
            cwd=self.directory / "site",
            env={**clean_environment(), "KEY": "open sesame", "HOME": str(self.directory)},
            capture_output=True,
            text=True,
            timeout=scaled(90),
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def swarmctl(self, user: str, *args: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        credential = str(self.directory / f"{user}.credential")
        return self.run(sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", credential, *args, code=code)

    def get_page(self) -> dict[str, object]:
        return dict(json.loads(self.run(sys.executable, "-c", GET, f"http://{self.hosts.address(0)}:8099/").stdout))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes, on which the operator of the stack ``site`` has made the cluster's first deployment."""
    if reason := unavailable_reason() or missing() or run_async(sandbox.unavailable_reason()):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("operator")
    (directory / "site").mkdir()
    (directory / "site/compose.yaml").write_text(STACK)
    (directory / "site/server.py").write_text(SERVER % 1)
    with BridgedHosts(2) as hosts, Swarm(directory, timers=SHORT_CRASH_WATCH) as swarm:
        first = swarm.node("n1")
        first.remote_api, first.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        first.start()
        second = swarm.node("n2", "--join-addr", first.remote_api, "--join-token", swarm.token("worker", first))
        second.remote_api, second.wrapper = f"{hosts.address(1)}:4242", hosts.wrapper(1)
        second.start()
        for stack in ("site", "shop"):
            output = str(directory / f"{stack}.credential")
            first.swarmctl("user", "create", stack, "--role", "operator", "--stack", stack, "--output", output)
        found = Cluster(hosts, first, second, directory)
        try:
            found.swarmctl("site", "deploy", "--stable=0s")
            yield found
        finally:
            with first.client() as admin:
                spaces = [Path(f"/run/netns/swarmbus-task-{task.id}") for task in admin.tasks.list()]
                for service in admin.services.list():
                    admin.services.remove(service.id)
            wait_until(lambda: not any(map(Path.exists, spaces)), "the tasks' network namespaces are removed")


def test_operator_deploys_directory_as_confined_process(cluster: Cluster) -> None:
    page = cluster.get_page()
    assert (page["COLOR"], page["KEY"], page["LD_PRELOAD"]) == ("a b'c", "open sesame", "/data/absent.so")
    assert not [name for name in page if name.startswith("SWARMBUS_CONFINED_")]
    host_files = (str(cluster.directory / "site"), cluster.worker.control_socket, "/etc/shadow", "/var/lib", "/home")
    done = cluster.swarmctl("site", "exec", "site_web", "python3", "-c", REPORT, *host_files)
    assert json.loads(done.stdout) == {
        "uid": page["uid"],
        "status": ["0000000000000000", "1", "2"],
        "user_namespace": -1,
        "visible": [],
        "loopback": [],
        "own_name": True,
        "color": "a b'c",
    }
    assert page["uid"] != 0
    # The loader complains once for each program that gets the variable, which must be only the task's own command.
    done = cluster.swarmctl("site", "exec", "--env", "LD_PRELOAD=/data/other.so", "site_web", "/usr/bin/true")
    assert (done.stderr.count("other.so"), done.stderr.count("absent.so")) == (1, 0)
    logs = cluster.swarmctl("site", "service", "logs", "site_web")
    assert (logs.stdout + logs.stderr).count("absent.so") <= len(
        cluster.swarmctl("site", "service", "ps", "-q", "site_web").stdout.split()
    )
    with cluster.manager.client() as admin:
        digest = admin.services.get("site_web").spec.task.container.image.partition("@")[2]
    for node in (cluster.manager, cluster.worker):
        store = node.state_dir / "worker/stack-images/site"
        manifest = json.loads((store / digest).read_bytes())
        parts = (manifest["config"], *manifest["layers"])
        assert all((store / each["digest"]).exists() for each in parts), "two nodes must have the upload"


def test_operator_cannot_run_application_of_another_stack(cluster: Cluster) -> None:
    with cluster.manager.client() as admin:
        image = admin.services.get("site_web").spec.task.container.image
    label = ("--label", "com.docker.stack.namespace=shop")
    denied = cluster.swarmctl("shop", "service", "create", "--name", "shop_web", *label, image, code=2)
    assert "is not an image of your stacks" in denied.stderr


def test_operator_updates_and_rolls_back_application(cluster: Cluster) -> None:
    (cluster.directory / "site/server.py").write_text(SERVER % 2)
    cluster.swarmctl("site", "deploy", "--stable=0s")
    assert cluster.get_page()["version"] == 2
    assert "nothing to do" in cluster.swarmctl("site", "deploy", "--dry-run").stdout
    admin = (sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", cluster.manager.control_socket)
    assert "nothing to do" in cluster.run(*admin, "deploy", "--dry-run").stdout, "an admin must keep the confinement"
    cluster.swarmctl("site", "deploy", "--rollback")
    assert cluster.get_page()["version"] == 1


def test_operator_sets_variables_and_runs_commands_only_in_own_stack(cluster: Cluster) -> None:
    cluster.swarmctl("site", "env", "set", "site", "COLOR=red")
    assert cluster.get_page()["COLOR"] == "red"
    done = cluster.swarmctl("site", "run", "site", 'echo "$COLOR $KEY" > /data/run && cat /data/run')
    assert done.stdout == "red open sesame\n"
    assert cluster.swarmctl("site", "exec", "site_web", "cat", "/data/run").stdout == done.stdout
    cluster.swarmctl("shop", "run", "site", "true", code=3)
    cluster.swarmctl("shop", "env", "ls", "site", code=3)
    cluster.swarmctl("shop", "env", "set", "site", "COLOR=blue", code=2)
    cluster.swarmctl("site", "env", "unset", "site", "COLOR")
    assert cluster.get_page()["COLOR"] == "a b'c"


def test_restarted_agent_runs_commands_and_health_checks_in_confined_task(cluster: Cluster) -> None:
    def list_tasks() -> str:
        return cluster.swarmctl("site", "service", "ps", "-q", "site_web").stdout

    def can_connect() -> bool:
        command = ("exec", "site_web", "python3", "-c", "import socket; socket.create_connection(('web', 80))")
        return not run_swarmctl("-s", cluster.manager.control_socket, *command).returncode

    tasks = list_tasks()
    cluster.worker.kill_process("agent")
    wait_until(can_connect, "a command runs in the task's network")
    assert list_tasks() == tasks
