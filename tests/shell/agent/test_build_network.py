"""Tests the firewall of a build, between network namespaces."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from swarmbus.agent.drivers.process.builds.network import restrict_network
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.build_cluster import enter_host
from tests.support.running import run_async
from tests.support.waiting import scaled


def can_connect(address: tuple[str, int]) -> bool:
    with socket.socket() as client:
        client.settimeout(scaled(3))
        return not client.connect_ex(address)


def test_build_cannot_reach_published_port_of_another_node() -> None:
    if reason := unavailable_reason() or missing():
        pytest.skip(reason)
    with BridgedHosts(3) as hosts, ExitStack() as stack:
        targets = []
        for number, port in ((1, 5432), (1, 443), (2, 5432)):
            targets.append((hosts.address(number), port))
            with enter_host(hosts, number) as host:
                stack.enter_context(host.submit(socket.create_server, targets[-1]).result())
        namespace = TaskNetworkNamespace(namespace=hosts.namespace(0), address=hosts.address(0))
        run_async(restrict_network(namespace, (hosts.address(1), "::1", "not..valid")))
        with enter_host(hosts, 0) as build:
            assert list(build.map(can_connect, targets)) == [False, True, True]
