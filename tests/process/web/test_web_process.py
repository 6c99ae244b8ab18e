"""Tests the web process of a real node with the docker command and a real engine, including crashes and startup
failures.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from docker.errors import APIError
from docker.types import SecretReference, ServiceMode

from swarmbus import VERSION
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.states import TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl, send
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.skipif(shutil.which("docker") is None, reason="the docker command is not installed (docker.io)"),
]


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        yield swarm


def start(swarm: Swarm, *options: str) -> tuple[SwarmNode, str]:
    """Start a node with a web process, and return the node and its socket address. The host's own engine isn't used."""
    node = swarm.node("n1", *options)
    address = f"unix://{node.state_dir}.docker"
    node._options = ("--listen-http", address, "--engine-addr", f"unix://{node.state_dir}.engine", *options)
    node.start()
    wait_until(lambda: docker(address, "version").returncode == 0, "the web process responds")
    return node, address


def docker(address: str, *args: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
    environment = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "DOCKER_BUILDKIT": "0"}
    return subprocess.run(
        ["docker", "-H", address, *args],
        input=text,
        env=environment,
        capture_output=True,
        text=True,
        timeout=scaled(55),
        check=False,
    )


def docker_output(address: str, *args: str) -> str:
    done = docker(address, *args)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_web_process_restarts_after_crash_and_removes_socket_on_stop(swarm: Swarm) -> None:
    node, address = start(swarm)
    args = ("node", "ls", "--format", "{{.Hostname}}: {{.EngineVersion}}")
    wait_until(
        lambda: docker_output(address, *args) == f"n1: swarmbus {VERSION}\n", "the node has reported its description"
    )
    sockets = {"web": Path(address.removeprefix("unix://")), "gateway": node.state_dir / "control.sock"}
    for name, path in sockets.items():
        os.link(path, f"{path}.mounted")  # a second name for the same file, like a container's bind mount
        send(next(each.pid for each in node.status().processes if each.process == name), signal.SIGKILL)
        if name == "web":
            docker_output(f"{address}.mounted", "node", "ls")
        else:
            assert run_swarmctl("-s", f"{path}.mounted", "node", "ls").returncode == 0
    assert node.status().state == "ready"
    assert node.stop() == 0
    assert not Path(address.removeprefix("unix://")).exists()


def test_docker_api_on_worker_serves_node_info_and_refers_swarm_commands_to_managers(swarm: Swarm) -> None:
    manager = swarm.start("n1")
    address = f"unix://{manager.state_dir}.worker"
    worker = swarm.join("n2", "--listen-http", address)
    wait_until(lambda: docker(address, "version").returncode == 0, "the web process responds")
    output = docker_output(address, "info", "--format", "{{json .Swarm}}")
    assert json.loads(output)["RemoteManagers"] == [{"NodeID": manager.status().node_id, "Addr": manager.remote_api}]
    assert json.loads(output)["ControlAvailable"] is False
    stderr = docker(address, "service", "ls").stderr
    assert "This node is not a swarm manager." in stderr
    assert manager.remote_api in stderr
    stderr = docker(address, "swarm", "join", "--token", "SWMTKN-1-x-y", manager.remote_api).stderr
    assert "already part of a swarm" in stderr
    assert f"`supervisor leave --state-dir {worker.state_dir}`" in stderr
    assert f"`supervisor up --join-addr {manager.remote_api} --join-token TOKEN`" in stderr
    assert f"`supervisor leave --state-dir {worker.state_dir}`" in docker(address, "swarm", "leave").stderr


def test_web_process_startup_failure_does_not_stop_node(swarm: Swarm) -> None:
    node = swarm.start("n1", "--listen-http", "0.0.0.0:4999")
    node.wait_log("process failed permanently")
    assert any("would be open to everyone" in line for line in node.lines)
    with node.client() as client:
        assert client.nodes.list()
    assert node.status().state == "ready"


def test_docker_sdk_manages_every_object_type(swarm: Swarm) -> None:
    _, address = start(swarm)
    client = DockerClient(base_url=address, timeout=scaled(30))
    try:
        client.swarm.reload()
        assert client.swarm.version > 0
        assert [node.attrs["Description"]["Hostname"] for node in client.nodes.list()] == ["n1"]
        secret = client.secrets.create(name="pw", data=b"hush", labels={"a": "b"})
        config = client.configs.create(name="site", data=b"listen 80")
        network = client.networks.create("back", driver="bridge")
        uses = SecretReference(secret.id, "pw", filename="pw")
        template = {"Runtime": "fake", "ContainerSpec": {"Image": "nap", "Secrets": [uses]}}
        made = client.api.create_service(template, name="nap", mode=ServiceMode("replicated", replicas=2))
        service = client.services.get(made["ID"])
        wait_until(lambda: states(service) == ["running", "running"], "the service's tasks are running")
        assert service.scale(3)
        wait_until(lambda: states(service) == ["running"] * 3, "three tasks are running")
        assert "scaled to 1" in docker_output(
            address, "service", "scale", "--detach", "nap=1"
        )  # the SDK can scale the service although it has no container
        wait_until(lambda: states(service) == ["running"], "one task is running")
        with pytest.raises(APIError, match="is in use by the following service: nap"):
            secret.remove()
        assert service.remove()
        for obj in (secret, config, network):
            obj.remove()
        assert not client.secrets.list()
        assert not client.configs.list()
        assert not client.volumes.list()
    finally:
        client.close()


def states(service: Any) -> list[str]:
    """Return the states of a service's tasks that should be running."""
    return [task["Status"]["State"] for task in service.tasks(filters={"desired-state": "running"})]


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started")
def test_docker_cli_runs_services_and_containers(swarm: Swarm) -> None:
    with docker_engine() as engine:
        node, address = start(swarm, "--engine-addr", f"unix://{engine.socket}")
        make = ("service", "create", "--no-resolve-image")  # no registry has the image
        args = ["--name", "web", "--replicas", "2", "--update-monitor", "1s", "--stop-grace-period", "1s", "-e", "A=1"]
        version = engine.cli("version", "--format", "{{.Server.Version}}")
        wait_until(lambda: version in docker_output(address, "node", "ls"), "the node reports its engine's version")
        check = ("-t", "--health-cmd", "true", "--health-interval", "1s")
        output = docker_output(address, *make, *args, *check, IMAGE, "sh", "-c", "echo hello from $A; sleep 1000")
        assert "converged" in output
        assert "2/2" in docker_output(address, "service", "ls")
        assert len(engine.cli("ps", "-q", "--filter", "label=com.docker.swarm.task").split()) == 2
        wait_until(
            lambda: engine.cli("ps", "-q", "--filter", "health=healthy"), "the engine reports the container as healthy"
        )
        assert _logged_bytes(address) == b"hello from 1\r\n" * 2, "TTY output must have CRLF line endings"
        assert "converged" in docker_output(address, "service", "scale", "web=3")
        assert "converged" in docker_output(
            address, "service", "update", "--env-add", "A=2", "--update-parallelism", "0", "web"
        )
        wait_until(
            lambda: "hello from 2" in docker_output(address, "service", "logs", "--raw", "web"), "the new tasks write"
        )
        assert docker_output(address, "service", "ps", "-f", "desired-state=running", "-q", "web").count("\n") == 3
        assert "job complete" in docker_output(
            address, *make, "--mode", "replicated-job", "--replicas", "2", "--name", "job", IMAGE, "true"
        )
        assert "job complete" in docker_output(address, *make, "--mode", "global-job", "--name", "each", IMAGE, "true")
        assert {
            name.split(".")[1]
            for name in docker_output(address, "service", "ps", "--format", "{{.Name}}", "job").split()
        } == {"1", "2"}
        _check_standalone_containers(address)
        docker_output(address, "service", "rm", "web", "job", "each")
        wait_until(lambda: not _running(node), "the tasks are gone")
        wait_until(lambda: not engine.cli("ps", "-q"), "the containers are gone")
        assert node.stop() == 0


def _logged_bytes(address: str) -> bytes:
    """Return the exact bytes that the service's tasks logged."""
    client = DockerClient(address, timeout=scaled(30))
    try:
        return b"".join(client.services.get("web").logs(stdout=True))
    finally:
        client.close()


def _check_standalone_containers(address: str) -> None:
    """Check that the engine's part of the Docker API, including input and output streams, works on the same socket."""
    assert "web.1." in docker_output(address, "ps")
    docker_output(address, "network", "create", "lan")
    docker_output(address, "run", "-d", "--name", "box", "--network", "lan", IMAGE, "sh", "-c", "echo up; sleep 1000")
    assert json.loads(docker_output(address, "inspect", "box"))[0]["Config"]["Image"] == IMAGE
    assert json.loads(docker_output(address, "inspect", "web"))[0]["Spec"]["Name"] == "web"
    wait_until(lambda: docker_output(address, "logs", "box") == "up\n", "the container has written its line")
    assert docker(address, "exec", "-i", "box", "cat", text="typed\n").stdout == "typed\n"
    assert docker(address, "run", "--rm", "-i", IMAGE, "sh", "-c", "cat; exit 3", text="end\n").returncode == 3
    assert "Successfully built" in docker(address, "build", "-t", "made", "-", text=f"FROM {IMAGE}\nENV A=1\n").stdout
    docker_output(address, "rm", "-f", "box")
    docker_output(address, "network", "rm", "lan")


def _running(node: SwarmNode) -> bool:
    try:
        with node.client() as client:
            return any(task.status.state <= TaskState.RUNNING for task in client.tasks.list())
    except SwarmError:
        return True
