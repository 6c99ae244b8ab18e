"""Tests the addresses on which the ports of containers and native processes listen, with a real Docker engine."""

from __future__ import annotations

import os
import socket
import sys
from functools import partial
from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.hosts import overlay_hosts
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.netns, pytest.mark.timeout(300)]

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


def test_container_ports_are_closed_on_node_without_firewall(tmp_path: Path) -> None:
    if reason := docker_engine.missing() or overlay_hosts.missing():
        pytest.skip(reason)
    nft = tmp_path / "bin" / "nft"
    nft.parent.mkdir()
    nft.write_text("#!/bin/sh\nexit 1\n")
    nft.chmod(0o755)
    environment = {"PATH": f"{nft.parent}:{os.environ['PATH']}"}
    with EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH, spare_hosts=1, environment=environment) as hosts:
        node, allow = hosts.nodes[0], f"swarmbus.ingress.80.allow={hosts.cables.address(1)}/32"

        def is_open(port: int) -> bool:
            results: list[bool] = []
            in_network(hosts.cables.namespace(1), lambda: results.append(responds(hosts.cables.address(0), port)))
            return results[0]

        def wait_for_task(*, is_reachable: bool) -> str:
            def find() -> str:
                with node.client() as admin:
                    tasks = [each for each in admin.services.tasks("web") if each.status.state is TaskState.RUNNING]
                port = tasks[0].status.ports[0].port if tasks else 0
                return tasks[0].id if port and is_open(8080) and is_open(port) == is_reachable else ""

            wait_until(find, f"the task's port is {'open' if is_reachable else 'closed'}", timeout_s=20)
            return find()

        node.swarmctl(*CREATE, "--name", "web", "--publish", "8080:80", *CONTAINER)
        first = wait_for_task(is_reachable=False)
        node.swarmctl("service", "update", "--label-add", allow, "web")
        assert wait_for_task(is_reachable=False) == first
        node.swarmctl("service", "update", "-d", "--label-rm", "swarmbus.ingress.80.allow", "web")
        node.swarmctl("service", "update", "-d", "--label-add", "swarmbus.discovery=true", "web")
        wait_for_task(is_reachable=True)
        node.swarmctl("service", "update", "-d", "--label-add", allow, "web")
        wait_for_task(is_reachable=False)
        assert "the access to its ports changed" in node.swarmctl("service", "ps", "web")
