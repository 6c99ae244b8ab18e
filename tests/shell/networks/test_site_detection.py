"""Tests the probe with which the leader finds a worker behind NAT. A wrong site is permanent."""

from __future__ import annotations

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.dispatcher.core.routing.sites import SiteLoop
from swarmbus.dispatcher.shell import site_detection
from swarmbus.kit.model.objects import Node, NodeStatus
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.components.user_requests import build_state
from tests.support.fakes.pki import web_certificate
from tests.support.running import run_async
from tests.support.waiting import DEADLINE_S, scaled

WORKER = Node(id="w1", status=NodeStatus(addr="127.0.0.1"))


@pytest.mark.parametrize(("age_s", "failures", "has_site"), [(30, 3, True), (3600, 99, False), (3600, 100, True)])
def test_established_worker_gets_no_site_from_short_outage(
    monkeypatch: pytest.MonkeyPatch, age_s: float, failures: int, has_site: bool
) -> None:
    monkeypatch.setattr(site_detection, "is_gateway_unreachable", AsyncMock(side_effect=[*[True] * failures, False]))
    monkeypatch.setattr(site_detection, "RETRY_S", 0)
    sites, clock = SiteLoop(), Mock(wall=lambda: WORKER.meta.created_at + age_s, monotonic=lambda: 0.0)

    async def probe() -> None:
        async with TaskOwner("leader") as owner:
            detector = site_detection.SiteDetector(build_state(WORKER), clock, sites, owner, Mock())
            with detector.track_gateway(WORKER.id, 4240):
                detector.record_observed_address(WORKER.id, "192.0.2.1")
                await owner.wait(scaled(DEADLINE_S))
                assert bool(sites.unreachable) is has_site

    run_async(probe())


@pytest.mark.parametrize(("name", "days", "is_unreachable"), [("w1", 30, False), ("w1", -0.5, False), ("w2", 30, True)])
def test_certificate_counts_as_unreachable_only_if_it_names_another_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, days: float, is_unreachable: bool
) -> None:
    monkeypatch.setattr(site_detection, "CONNECT_TIMEOUT_S", scaled(DEADLINE_S))
    (tmp_path / "pem").write_bytes(pem := web_certificate(name, days=days))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")

    def shake_hands() -> None:
        with suppress(OSError), gateway.accept()[0] as connection:
            tls.wrap_socket(connection, server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as gateway, ThreadPoolExecutor(1) as pool:
        gateway.settimeout(scaled(DEADLINE_S))
        pool.submit(shake_hands)
        assert run_async(site_detection.is_gateway_unreachable(WORKER, gateway.getsockname()[1], pem)) is is_unreachable
