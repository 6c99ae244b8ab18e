"""On two IPv6-only nodes, every listener opens, the second node joins, and a published port works."""

from __future__ import annotations

import socket
import urllib.request
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(150)


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


def free_address() -> str:
    return f"[::1]:{free_remote_api().rpartition(':')[2]}"


def fetch(address: str, path: str = "/") -> str:
    """Return the response body from an address, or an empty string if nothing is listening."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=scaled(30)) as served:
            return str(served.read().decode())
    except OSError:
        return ""


@pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6")
def test_cluster_works_on_ipv6_only(tmp_path: Path) -> None:
    metrics, discovery, debug, dashboard, dns, published = (free_address() for _ in range(6))
    with Swarm(tmp_path) as swarm:
        listen_flags = ("--listen-metrics", metrics, "--listen-discovery", discovery, "--listen-debug", debug)
        first = swarm.node("n1", *listen_flags, "--listen-http", dashboard, "--listen-dns", dns)
        first.remote_api = free_address()
        first.start()
        second = swarm.joining("n2")
        second.remote_api = free_address()
        second.start()
        port = published.rpartition(":")[2]
        task = ("python3", "-m", "http.server", "--bind", "::1", "{{.Task.Port}}")
        options = ("--replicas", "2", "--publish", f"{port}:80", "--driver", "process")
        first.swarmctl(
            "service", "create", "--name", "web", "--label", "swarmbus.discovery=true", *options, "--", *task
        )
        wait_until(lambda: "Directory listing" in fetch(published), "the published port responds")
        assert "swarmbus_" in fetch(metrics, "/metrics")
        assert "web" in fetch(discovery, "/v1/discovery/prometheus")
        assert "raft" in fetch(debug, "/stacks")
        assert "n2" in fetch(dashboard, "/nodes")
        assert first.swarmctl("node", "ls").count("Ready") == 2
