"""Runs a cluster on two servers with a current systemd, a current Docker, ufw, and a private registry."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.fakes.registry import PASSWORD, USER, Registry, one_registry
from tests.support.hosts.rented_servers import WORKSTATION, RentedServer, missing, rented_servers
from tests.support.hosts.workstation import SETTLE_S, Workstation
from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.vm, pytest.mark.skipif(missing() != "", reason=missing()), pytest.mark.timeout(1500)]

SHOP_PORT = 8081
COMPOSE = f"""
services:
  web:
    image: {{image}}
    ports: ["{SHOP_PORT}:80"]
    deploy: {{{{mode: global, update_config: {{{{parallelism: 0, monitor: 1s}}}}}}}}
"""
TASKS = "pgrep -f '^(/busybox httpd|[^ ]*python3 -m http.server)'"
LEFTOVERS = """
find /opt /etc/default /etc/systemd/system /usr/local/bin /var/lib /run /sys/fs/cgroup -maxdepth 2 -name '*swarm[bc]*'
pgrep -af '[s]warmbus|[h]ttpd|[h]ttp[.]server'
docker ps --all --quiet
systemctl --failed --plain --no-legend
"""


def fetch(server: RentedServer, port: int, timeout_s: float = 10.0) -> str:
    """Request /version from outside the server. Returns an empty string if that fails."""
    url = f"http://{server.address}:{port}/version"
    command = ("curl", "--silent", "--fail", "--noproxy", "*", "--max-time", str(scaled(timeout_s)), url)
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def wait_until_served(servers: list[RentedServer], sites: dict[int, str]) -> None:
    def responses() -> list[dict[int, str]]:
        return [{port: fetch(server, port) for port in sites} for server in servers]

    wait_until(lambda: responses() == [sites] * len(servers), lambda: f"{sites}, not {responses()}", SETTLE_S)


@contextmanager
def expect_same_tasks(server: RentedServer) -> Iterator[None]:
    """Check that the supervisor is replaced, and that the tasks aren't."""

    def supervisor() -> str:
        return server.run("! systemctl -q is-active swarmbus || systemctl show -P MainPID swarmbus").strip()

    tasks, before = server.run(TASKS), supervisor()
    yield
    wait_until(lambda: supervisor() not in {"", before}, f"systemd starts the node on {server.name}", SETTLE_S)
    assert server.run(TASKS) == tasks


def restart_and_crash(user: Workstation, servers: list[RentedServer], sites: dict[int, str]) -> None:
    """Restart the first server's node, and kill the last one's supervisor."""
    tasks = [server.run(TASKS) for server in servers]
    with expect_same_tasks(servers[0]):
        servers[0].run("systemctl restart swarmbus")
    with expect_same_tasks(servers[-1]):
        servers[-1].run("systemctl kill --kill-whom=main --signal=KILL swarmbus")
    user.wait_until_healthy(len(servers))
    wait_until_served(servers, sites)
    assert [server.run(TASKS) for server in servers] == tasks


def create_cluster(user: Workstation, manager: RentedServer, worker: RentedServer) -> None:
    assert "is running a cluster" in user.swarmctl("init root@10.0.0.5 --engine")
    # On these slow servers, a node needs longer to recover from a crash than the leader waits for it by default.
    user.swarmctl("cluster update --dispatcher-heartbeat 30s")
    blocked = user.swarmctl("node add root@10.0.0.6 --engine", fails=True)
    assert "ufw allow 4240/tcp && ufw allow 4242/tcp && ufw allow 4243/tcp && ufw allow 4245/udp" in blocked
    for server, peer in ((manager, worker), (worker, manager)):
        for ports in ("4240:4244 proto tcp", "4245 proto udp"):
            server.run(f"ufw allow from {peer.address} to any port {ports}")
    assert "joined the cluster as a worker" in user.swarmctl("node add root@10.0.0.6 --engine")


def open_firewalls(servers: list[RentedServer], port: int, deployment: str) -> None:
    """Run the command that a deployment has printed."""
    command = f"ufw allow {port}/tcp"
    assert command in deployment
    assert fetch(servers[0], port, timeout_s=1) == ""
    for server in servers:
        server.run(command)


def deploy_source(user: Workstation, servers: list[RentedServer]) -> int:
    """Run a native process on each server, and return its published port."""
    (app := user.directory / "my-app").mkdir()
    (app / "Procfile").write_text("web: python3 -m http.server $PORT\n")
    (app / "version").write_text("native\n")
    output = user.swarmctl("deploy --stable 1s", cwd=app.name)
    port = int(re.findall(r" at http://10\.0\.0\.5:(\d+)", output)[0])
    open_firewalls(servers, port, output)
    user.swarmctl("service scale my-app_web=2")
    return port


def deploy_image(user: Workstation, registry: Registry, version: str, password: str) -> str:
    """Run a container on each server."""
    user.swarmctl(f"registry login -u {USER} --password-stdin {registry.address}", password)
    image = registry.push_server(f"shop/web:{version}", version)
    (user.directory / "compose.yaml").write_text(COMPOSE.format(image=image))
    return user.swarmctl("stack deploy -c compose.yaml shop --stable 1s")


def uninstall(user: Workstation, server: RentedServer, flags: str = "") -> None:
    user.swarmctl(f"uninstall --volumes {flags} root@{server.address}")
    assert (leftovers := server.run(LEFTOVERS)) == "", leftovers


def upgrade_from_previous_release(user: Workstation, server: RentedServer, previous: Path) -> None:
    user.release = previous
    user.swarmctl("init root@10.0.0.5")
    server.run("mkdir /srv/site && echo old > /srv/site/version")
    task = "python3 -m http.server --directory /srv/site {{.Task.Port}}"
    user.swarmctl(f"service create -q --name old -p {SHOP_PORT}:80 --limit-cpu 0.5 --driver process -- {task}")
    wait_until_served([server], {SHOP_PORT: "old"})

    user.release = ROOT
    with expect_same_tasks(server):
        user.swarmctl("node upgrade")
    restart_and_crash(user, [server], {SHOP_PORT: "old"})
    assert server.run(f"cat /sys/fs/cgroup$(cut -d: -f3 /proc/$({TASKS})/cgroup)/cpu.max") == "50000 100000\n"


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[RentedServer]]:
    with rented_servers(tmp_path / "network", 2) as started:
        yield started
        for server in started:  # pytest shows this only after a failure
            journal = server.attempt("journalctl --lines 150 --unit swarmbus").stdout.decode()
            sys.stdout.write(f"{server.console_tail()}\n{journal}\n")


def test_cluster_works_from_installation_to_removal(servers: list[RentedServer], tmp_path: Path) -> None:
    (previous := tmp_path / "previous").mkdir()
    if reason := export_previous_release(previous, PREVIOUS_COMMIT):
        pytest.skip(f"needs the Git history: {reason}")
    user, (manager, worker) = Workstation(tmp_path), servers
    assert int(manager.run("systemctl --version").split()[1]) >= 258
    assert "memory" in manager.run("cat /sys/fs/cgroup/cgroup.controllers")
    assert "io.containerd.snapshotter" in manager.run("docker info")

    create_cluster(user, manager, worker)
    sites = {deploy_source(user, servers): "native", SHOP_PORT: "two"}
    with one_registry(uses_tokens=True, host=WORKSTATION) as registry:
        open_firewalls(servers, SHOP_PORT, deploy_image(user, registry, "one", PASSWORD))
        wait_until_served(servers, sites | {SHOP_PORT: "one"})
        registry.expire()
        deploy_image(user, registry, "two", registry.issue_password(valid_s=3600))
        wait_until_served(servers, sites)

        restart_and_crash(user, servers, sites)

        registry.expire()  # A host must start its containers without a valid login.
        manager.reboot()
        wait_until_served(servers, sites)
        user.wait_until_healthy(2)

    uninstall(user, worker)
    uninstall(user, manager, "--destroy-cluster")

    upgrade_from_previous_release(user, manager, previous)
    uninstall(user, manager, "--destroy-cluster")
