"""Tests the addresses on which the ports of containers and native processes listen, with a real Docker engine."""

from __future__ import annotations

import socket
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.support.hosts import overlay_hosts
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.process, pytest.mark.timeout(300)]

CREATE = ("service", "create", "--detach", "--stop-signal", "SIGKILL", "--restart-condition", "none")
CONTAINER = (docker_engine.IMAGE, "httpd", "-f", "-p", "80")
NATIVE = ("--driver", "process", "--", sys.executable, "-m", "http.server", "{{.Task.Port}}")


def responds(address: str, port: int) -> bool:
    try:
        with socket.create_connection((address, port), timeout=1) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return connection.recv(5) == b"HTTP/"
    except OSError:
        return False


def test_ports_respond_on_all_addresses_and_after_address_change(tmp_path: Path) -> None:
    if reason := docker_engine.missing() or overlay_hosts.missing():
        pytest.skip(reason)
    with EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH, spare_hosts=1) as hosts:
        node, first, second = hosts.nodes[0], hosts.cables.address(0), hosts.cables.address(9)
        hosts.cables.add_address(0, second, 24)
        for program, port in ((CONTAINER, 8080), (NATIVE, 8090)):
            node.swarmctl(*CREATE, "--name", f"web{port}", "--publish", f"{port}:80", *program)
            host_mode = f"published={port + 1},target=80,mode=host"
            node.swarmctl(*CREATE, "--name", f"edge{port}", "--publish", host_mode, *program)

        def is_open(address: str, port: int) -> bool:
            results: list[bool] = []
            in_network(hosts.cables.namespace(1), lambda: results.append(responds(address, port)))
            return results[0]

        def check_ports(advertised: str) -> None:
            ports = [(address, port) for address in (first, second) for port in (8081, 8091)]
            for each in (*ports, (advertised, 8080), (advertised, 8090)):
                wait_until(partial(is_open, *each), f"{each} responds", timeout_s=15)
            with node.client() as admin:
                tasks = (*admin.services.tasks("web8080"), *admin.services.tasks("web8090"))
            hidden = [port.port for task in tasks for port in task.status.ports]
            assert len(hidden) >= 2
            assert not any(is_open(address, port) for address in (first, second) for port in hidden)

        check_ports(first)
        edge = hosts.engines[0].cli("ps", "-q", "--filter", "name=^edge")
        node.stop()
        node.remote_api = f"{second}:4242"
        node.start()
        check_ports(second)
        assert hosts.engines[0].cli("ps", "-q", "--filter", "name=^edge") == edge
        assert "the node's address changed" in node.swarmctl("service", "ps", "web8080")
        wait_until(lambda: "desired state" in node.swarmctl("why", "web8080"), "the service has no issues")
