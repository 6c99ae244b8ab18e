"""Tests which closed ports ``supervisor doctor`` reports on a worker whose tunnel runs."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.cli.doctor import host_firewall
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import TunnelReport
from tests.support.running import run_async


@pytest.mark.parametrize(("handshake_at", "ports"), [(0, ["80/tcp", "4240/tcp", "4245/udp"]), (1, [])])
def test_closed_ports_matter_only_outside_site(
    handshake_at: int, ports: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = HOST_FIREWALL.decode([f"HostFirewall/4/{each}/closed/1-65535/ufw allow" for each in ("tcp", "udp")])
    monkeypatch.setattr(host_firewall, "read_host_firewall", AsyncMock(return_value=closed))
    bus = AsyncMock()
    bus.dial.return_value.call.side_effect = (
        Mock(external_ports=["80/tcp"], kernel_ports=[], mesh_port=4240),
        Mock(report=TunnelReport(port=4245, last_handshake_at=handshake_at), peers=(), nodes=0),
    )
    settings, status = Mock(run_dir=tmp_path, state_dir=tmp_path), Mock(role=Role.WORKER, remote_addr="192.0.2.1:4242")
    findings = run_async(host_firewall.check_host_firewall(settings, bus, status))
    assert [str(each.remedy) for each in findings] == [f"run `ufw allow {each}` as root" for each in ports]
