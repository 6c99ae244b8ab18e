"""Tests two clusters on one host.

A published port belongs to one cluster, and is shared by all of its nodes on that host.
"""

from __future__ import annotations

import sys
from urllib.request import urlopen

import pytest

from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(600)


def publish(node: SwarmNode, port: int) -> None:
    """Publish a service that responds with its node's name."""
    (node.state_dir / "whose").write_text(node.name)
    page = f"{sys.executable} -m http.server --bind 127.0.0.1 --directory {node.state_dir} $PORT"
    args = ("--driver", "process", "--isolation", "none", "--publish", f"{port}:8000", "--detach")
    node.swarmctl("service", "create", "--name", "web", *args, "--", "sh", "-c", page)


def fetch_owner(port: int) -> str:
    with urlopen(f"http://127.0.0.1:{port}/whose", timeout=scaled(10)) as response:
        return response.read().decode()


def why_output(node: SwarmNode) -> str:
    return node.swarmctl("why", "web")


def test_clusters_on_one_host_never_receive_traffic_meant_for_each_other(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    port = free_port()
    with Swarm(tmp_path_factory.mktemp("a")) as ours, Swarm(tmp_path_factory.mktemp("b")) as others:
        first, second = ours.start("a1"), ours.join("a2")
        other = others.start("b1")
        publish(first, port)
        wait_until(
            lambda: first.swarmctl("service", "ls", "--format", "{{.Replicas}}").startswith("1/1"),
            "the task is running",
        )
        wait_until(lambda: fetch_text(f"http://127.0.0.1:{port}/whose"), "the first cluster has opened the port")
        publish(other, port)
        wait_until(
            lambda: "another program listens there: swarmbus.gateway" in why_output(other),
            "the other cluster reports the port conflict",
        )
        assert "another program" not in why_output(first)
        assert {fetch_owner(port) for _ in range(30)} == {"a1"}
        port_errors = [
            line for node in (first, second) for line in node.lines if "failed to open published port" in line
        ]
        assert not port_errors, "nodes of one cluster that open the port concurrently must share it"
        first.kill_process("gateway")
        second.stop()
        second.start()
        wait_until(lambda: first.swarmctl("node", "ls").count("Ready") == 2, "both nodes are ready again")
        assert "another program" not in why_output(first)
        assert {fetch_owner(port) for _ in range(30)} == {"a1"}
        first.swarmctl("service", "rm", "web")
        wait_until(lambda: "another program" not in why_output(other), "the other cluster has opened the port")
        assert {fetch_owner(port) for _ in range(30)} == {"b1"}
