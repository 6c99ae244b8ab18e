"""Tests that the docker command finishes correctly with autoscaled, sleeping, and canary services on a real engine."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from swarmbus.kit.model.workloads.canary import is_waiting_for_promotion
from tests.process.web.test_web_process import docker, docker_output, start
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started"),
]

SERVER = "echo $VERSION > /tmp/index.html; exec busybox httpd -f -p 80 -h /tmp"
CREATE = ("service", "create", "--no-resolve-image", "--update-monitor", "1s", "--stop-signal", "KILL")
UPDATE = ("service", "update", "--no-resolve-image")
STACK_FILE = """
services:
  web:
    image: {image}
    stop_signal: SIGKILL
    deploy:
      replicas: 1
      update_config: {{monitor: 1s}}
      labels:
        swarmbus.autoscale.min: {minimum}
        swarmbus.autoscale.max: 5
        swarmbus.autoscale.target.cpu: 70%
        swarmbus.metric.answer: echo 42
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, str]]:
    with docker_engine() as engine, Swarm(tmp_path_factory.mktemp("docker")) as swarm:
        yield start(swarm, "--engine-addr", f"unix://{engine.socket}")


def inspect(address: str, name: str) -> dict[str, Any]:
    return json.loads(docker_output(address, "service", "inspect", name))[0]


def get_replicas(address: str, name: str) -> int:
    return inspect(address, name)["Spec"]["Mode"]["Replicated"]["Replicas"]


def fetch_version(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=scaled(30)) as response:
        return response.read().decode().strip()


def test_docker_cli_scales_pins_and_rolls_back_autoscaled_service(cluster: tuple[SwarmNode, str]) -> None:
    _, address = cluster
    labels = [f"--label=swarmbus.autoscale.{each}" for each in ("min=2", "max=6", "target.cpu=70%")]
    created = docker(address, *CREATE, "--name", "auto", *labels, IMAGE)
    assert ("converged" in created.stdout, created.stderr, get_replicas(address, "auto")) == (True, "", 2)
    assert "converged" in docker_output(address, *UPDATE, "--env-add", "A=2", "auto")

    scaled_up = docker(address, "service", "scale", "auto=5")
    assert "the replica count 5 is ignored" in scaled_up.stderr
    assert (scaled_up.returncode, get_replicas(address, "auto")) == (0, 2)
    docker_output(address, *UPDATE, "--replicas", "3", "--label-add", "swarmbus.autoscale.pinned=true", "auto")
    assert "3/3" in docker_output(address, "service", "ls", "--filter", "label=swarmbus.autoscale.pinned")
    docker_output(address, *UPDATE, "--label-rm", "swarmbus.autoscale.pinned", "auto")

    assert "converged" in docker_output(address, "service", "rollback", "auto")
    spec = inspect(address, "auto")["Spec"]
    assert ("Env" in spec["TaskTemplate"]["ContainerSpec"], get_replicas(address, "auto")) == (False, 3)
    assert "no longer autoscales" in docker(address, *UPDATE, "--label-rm", "swarmbus.autoscale.max", "auto").stderr
    assert (inspect(address, "auto")["Spec"]["Labels"], get_replicas(address, "auto")) == ({}, 3)
    docker_output(address, "service", "rm", "auto")


def test_docker_cli_updates_sleeping_service(cluster: tuple[SwarmNode, str]) -> None:
    (_, address), port = cluster, free_port()
    labels = [f"--label=swarmbus.autoscale.{each}" for each in ("min=0", "max=1", "scale-down-delay=3s")]
    options = ("--name", "wiki", "-p", f"{port}:80", "-e", "VERSION=1", *labels)
    assert "converged" in docker_output(address, *CREATE, *options, IMAGE, "sh", "-c", SERVER)
    for command, version in (((*UPDATE, "--env-add", "VERSION=2"), "2"), (("service", "rollback"), "1")):
        wait_until(lambda: get_replicas(address, "wiki") == 0, "the service is asleep")
        docker_output(address, *command, "wiki")
        assert fetch_version(port) == version
    wait_until(lambda: get_replicas(address, "wiki") == 0, "the service is asleep")
    assert "is ignored" in docker(address, "service", "scale", "wiki=1").stderr
    docker_output(address, "service", "rm", "wiki")


def test_docker_cli_waits_until_canary_is_promoted_or_rolled_back(cluster: tuple[SwarmNode, str]) -> None:
    (node, address), port = cluster, free_port()
    options = ("--name", "shop", "-p", f"{port}:80", "-e", "VERSION=1", "--label=swarmbus.update.canary=100%:manual")
    docker_output(address, *CREATE, *options, IMAGE, "sh", "-c", SERVER)
    with ThreadPoolExecutor() as pool, node.client() as client:
        update = pool.submit(docker, address, *UPDATE, "--env-add", "VERSION=2", "shop")
        wait_until(lambda: is_waiting_for_promotion(client.services.get("shop")), "the canary reaches its step")
        docker_output(address, *UPDATE, "--detach", "--label-add", "team=shop", "shop")
        with pytest.raises(TimeoutError):  # Every slot has a canary task, for longer than the monitor period.
            update.result(timeout=4)
        assert is_waiting_for_promotion(client.services.get("shop"))
        node.swarmctl("service", "promote", "shop")
        assert update.result().returncode == 0
        assert "waits at 100% until you run `swarmctl service promote shop`" in update.result().stderr
    assert fetch_version(port) == "2"
    failed = docker(address, *UPDATE, "--args", "false", "shop")
    assert "the canary failed" in failed.stdout, failed.stdout
    assert fetch_version(port) == "2"
    docker_output(address, "service", "rm", "shop")


def test_docker_stack_deploy_preserves_autoscaled_count(cluster: tuple[SwarmNode, str]) -> None:
    _, address = cluster
    for minimum in (3, 1):
        text = STACK_FILE.format(image=IMAGE, minimum=minimum)
        deployed = docker(address, "stack", "deploy", "--resolve-image=never", "--detach=false", "-c-", "s", text=text)
        assert deployed.returncode == 0, deployed.stderr
        assert "3/3" in docker_output(address, "stack", "services", "s")
    assert "the replica count 1 is ignored" in deployed.stderr
    assert inspect(address, "s_web")["Spec"]["Labels"]["swarmbus.metric.answer"] == "echo 42"
    docker_output(address, "stack", "rm", "--detach=false", "s")
