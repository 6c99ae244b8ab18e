"""Tests standalone containers on cluster networks, with `docker run --network` through the socket of a manager and a
worker.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.clients.task_client import fetch, names_in
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.third_party import docker_engine
from tests.support.third_party.docker_engine import IMAGE
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(300)]
SERVE = "echo {} >/tmp/index.html; exec httpd -f -p 80 -h /tmp"
MANAGER, WORKER = 0, 1


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineHosts]:
    if reason := docker_engine.missing() or unavailable_reason() or missing_overlay_requirement():
        pytest.skip(reason)
    with EngineHosts(tmp_path_factory.mktemp("hosts"), 2) as hosts:
        hosts.docker("network", "create", "-d", "overlay", "--attachable", "shop")
        hosts.docker("network", "create", "-d", "overlay", "closed")
        args = ("--name", "db", "--network", "shop", "--constraint", "node.hostname==n2")
        hosts.nodes[0].swarmctl("service", "create", *args, IMAGE, "sh", "-c", SERVE.format("data"))
        yield hosts


def namespace_of(hosts: EngineHosts, host: int, container: str) -> str:
    return f"/proc/{hosts.docker('inspect', '-f', '{{.State.Pid}}', container, host=host).strip()}/ns/net"


def dns_server_of(hosts: EngineHosts, host: int, container: str) -> str:
    """Return the DNS server that a container uses."""
    output = hosts.docker("exec", container, "cat", "/etc/resolv.conf", host=host)
    return next(line.split()[1] for line in output.splitlines() if line.startswith("nameserver"))


def resolves(namespace: str, name: str, server: str) -> bool:
    try:
        return bool(names_in(namespace, name, server=server))
    except LookupError:
        return False


def responds(namespace: str, name: str, server: str) -> bool:
    """Return whether a service responds. It may still be starting."""
    try:
        return fetch(namespace, names_in(namespace, name, server=server)[0]) == "data\n"
    except LookupError, OSError:
        return False


@pytest.mark.parametrize("host", [MANAGER, WORKER])
def test_standalone_container_resolves_services_and_is_reachable(hosts: EngineHosts, host: int) -> None:
    name = f"box{host}"
    hosts.docker("run", "-d", "--name", name, "--network", "shop", IMAGE, "sh", "-c", SERVE.format(name), host=host)
    namespace = namespace_of(hosts, host, name)
    server = dns_server_of(hosts, host, name)
    (address,) = names_in(namespace, "db", server=server)
    assert fetch(namespace, address) == "data\n"
    db = hosts.container_namespace(WORKER, "db")
    wait_until(lambda: resolves(db, name, server), "other tasks resolve the container's name")
    (own,) = names_in(db, name, server=server)
    assert fetch(db, own) == f"{name}\n"
    (inspected,) = json.loads(hosts.docker("network", "inspect", "shop"))
    assert [each["Name"] for each in inspected["Containers"].values()] == [name]
    assert name not in hosts.docker("service", "ls")
    (inspected,) = json.loads(hosts.docker("network", "inspect", "shop", host=WORKER))
    assert (inspected["Name"], inspected["Scope"]) == ("shop", "swarm")
    rejected = subprocess.run(
        ["docker", "-H", f"unix://{hosts.docker_socket()}", "network", "rm", "shop"], capture_output=True, check=False
    )
    assert name.encode() in rejected.stderr
    hosts.docker("rm", "-f", name, host=host)
    wait_until(
        lambda: name not in hosts.nodes[0].swarmctl("service", "ls"), "the container's network attachment is released"
    )


def test_short_lived_standalone_container_leaves_nothing_behind(hosts: EngineHosts) -> None:
    output = hosts.docker("run", "--rm", "--network", "shop", IMAGE, "cat", "/etc/resolv.conf", host=WORKER)
    assert "nameserver 10." in output
    hosts.docker("network", "create", "-d", "overlay", "--attachable", "brief")
    hosts.docker("run", "--rm", "--network", "brief", IMAGE, "true")
    hosts.docker("network", "rm", "brief")


def test_compose_runs_containers_on_cluster_network(hosts: EngineHosts, tmp_path: Path) -> None:
    if shutil.which("docker-compose") is None:
        pytest.skip("docker-compose is not installed")
    client = f"{{image: '{IMAGE}', command: cat /etc/resolv.conf, networks: [shop]}}"
    file = tmp_path / "docker-compose.yml"
    file.write_text(f"version: '3.5'\nservices: {{client: {client}}}\nnetworks: {{shop: {{external: true}}}}\n")
    command = ["docker-compose", "-f", str(file), "run", "--rm", "client"]
    environment = {**os.environ, "DOCKER_HOST": f"unix://{hosts.docker_socket()}"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert done.stdout.startswith("nameserver 10."), done.stderr


def test_standalone_container_keeps_attachment_after_host_reboot(hosts: EngineHosts) -> None:
    hosts.docker("run", "-d", "--name", "kept", "--restart", "always", "--network", "shop", IMAGE, host=WORKER)
    hosts.turn_off(WORKER)
    hosts.turn_on(WORKER)
    wait_until(lambda: "kept" in hosts.engines[WORKER].cli("ps"), "the engine starts the container")
    namespace, server = namespace_of(hosts, WORKER, "kept"), dns_server_of(hosts, WORKER, "kept")
    wait_until(lambda: responds(namespace, "db", server), "services respond again")
    hosts.nodes[WORKER].kill()
    hosts.engines[WORKER].cli("rm", "-f", "kept")
    hosts.nodes[WORKER].start(wait=False).wait_ready(120)
    wait_until(
        lambda: "kept" not in hosts.nodes[0].swarmctl("service", "ls"), "the container's network attachment is released"
    )


def test_drained_node_keeps_standalone_containers_and_rejects_new_ones(hosts: EngineHosts) -> None:
    hosts.docker("run", "-d", "--name", "staying", "--network", "shop", IMAGE, host=WORKER)
    hosts.nodes[0].swarmctl("node", "drain", "--force", "n2")  # db can run only on n2
    assert "shop" in hosts.docker("inspect", "staying", host=WORKER)
    with pytest.raises(subprocess.CalledProcessError) as rejected:
        hosts.docker("run", "--rm", "--network", "shop", IMAGE, "true", host=WORKER)
    assert "swarmctl node activate n2" in rejected.value.stderr
    hosts.nodes[0].swarmctl("node", "activate", "n2")
    hosts.docker("rm", "-f", "staying", host=WORKER)


def test_network_connect_of_existing_container_suggests_recreating_it(hosts: EngineHosts) -> None:
    hosts.docker("create", "--name", "old", IMAGE, host=WORKER)
    with pytest.raises(subprocess.CalledProcessError) as rejected:
        hosts.docker("network", "connect", "shop", "old", host=WORKER)
    assert "docker run --network shop" in rejected.value.stderr


def test_non_attachable_network_rejects_standalone_container(hosts: EngineHosts) -> None:
    for host in (MANAGER, WORKER):
        with pytest.raises(subprocess.CalledProcessError) as rejected:
            hosts.docker("run", "--rm", "--network", "closed", IMAGE, "true", host=host)
        assert "Could not attach to network closed" in rejected.value.stderr
        assert "not manually attachable" in rejected.value.stderr
