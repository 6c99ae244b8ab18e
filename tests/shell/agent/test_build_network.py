"""Tests the firewall of a build, between network namespaces."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.agent.drivers.process.builds.task import BuildController
from swarmbus.agent.drivers.process.task import ProcessController
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from swarmbus.kit.model.workloads.build_tasks import NODES_OPTION
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.build_cluster import enter_host
from tests.support.running import run_async
from tests.support.waiting import scaled


def can_connect(address: tuple[str, int]) -> bool:
    with socket.socket() as client:
        client.settimeout(scaled(3))
        return not client.connect_ex(address)


def test_build_cannot_reach_published_port_of_another_node(monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := unavailable_reason() or missing():
        pytest.skip(reason)
    with BridgedHosts(3) as hosts, ExitStack() as stack:
        targets = []
        for number, port in ((1, 5432), (1, 443), (2, 5432)):
            targets.append((hosts.address(number), port))
            with enter_host(hosts, number) as host:
                stack.enter_context(host.submit(socket.create_server, targets[-1]).result())
        bundle, network = Mock(), TaskNetworkNamespace(namespace=hosts.namespace(0), address=hosts.address(0))
        bundle.spec.task.driver_options = {NODES_OPTION: f"{hosts.address(1)} ::1 not..valid"}
        monkeypatch.setattr(ProcessController, "start", AsyncMock())
        run_async(
            BuildController.start(
                Mock(BuildController, _require_bundle=lambda: bundle, _prepared=Mock(network=network))
            )
        )
        with enter_host(hosts, 0) as build:
            assert list(build.map(can_connect, targets)) == [False, True, True]
