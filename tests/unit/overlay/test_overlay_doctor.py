"""Tests the overlay network checks of ``supervisor doctor``."""

from __future__ import annotations

import json
import subprocess
from functools import partial

import pytest

from swarmbus.cli.doctor.findings import FindingSeverity
from swarmbus.cli.doctor.forwarding import blocked_forwarding_findings
from swarmbus.cli.doctor.overlay import (
    PEER_TIMEOUT_S,
    build_unreachable_task_finding,
    check_overlay_status,
    check_overlay_support,
    check_peer_connectivity,
)
from swarmbus.cli.doctor.ping import ping
from swarmbus.kit.messages.overlay import OverlayPeer, OverlayStatus
from swarmbus.overlay.core.nftables_rules import blocked_forwarding_rules
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.waiting import wait_until

NOW = 1e9
FIREWALLS = """
table inet filter {
  chain forward { type filter hook forward priority filter; policy drop; ct state established accept
  }
}
table inet firewalld {
  chain filter_FORWARD { type filter hook forward priority filter + 10; policy accept; ct state established accept
    reject with icmpx type admin-prohibited
  }
}
table inet harmless {
  chain forward { type filter hook forward priority filter; policy accept; ct state invalid drop
  }
}
"""
"""Rule sets like those of Debian's default firewall, firewalld, and others."""


def test_doctor_reports_missing_overlay_requirement_with_suggested_fix() -> None:
    found = next(check_overlay_support("overlay networks need the commands nft", "install nftables"))
    assert (found.level, found.remedy) == (FindingSeverity.WARNING, "install nftables")
    assert (
        next(check_overlay_support("overlay networks need a node that runs as root", "")).level is FindingSeverity.FINE
    )
    assert next(check_overlay_support("", "")).level is FindingSeverity.FINE


def test_unresponsive_overlay_peer_is_reported_with_its_port() -> None:
    peers = (
        OverlayPeer(addr="10.0.0.1", port=4245, last_handshake_at=NOW - 100),
        OverlayPeer(addr="10.0.0.2", port=4245, last_handshake_at=NOW - PEER_TIMEOUT_S - 1),
        OverlayPeer(addr="10.0.0.3", port=4246),
    )
    found = list(check_peer_connectivity(peers, NOW, unreachable=()))
    assert [each.level for each in found] == [FindingSeverity.WARNING, FindingSeverity.WARNING, FindingSeverity.FINE]
    assert "10.0.0.3" in found[1].what
    assert "port 4246" in found[1].remedy
    assert found[2].what == "1 of 3 other nodes completed a handshake in the last 100 seconds"


def test_failed_probes_override_recent_handshake() -> None:
    (found,) = check_peer_connectivity(
        (OverlayPeer(addr="203.0.113.1", port=4245, last_handshake_at=NOW),), NOW, ("n1",)
    )
    assert found.level is FindingSeverity.WARNING
    assert "n1" in found.what


def test_remedy_for_peer_behind_nat_omits_port_of_its_router() -> None:
    (found,) = check_peer_connectivity(
        (OverlayPeer(addr="203.0.113.3", port=15842, is_behind_nat=True),), NOW, unreachable=()
    )
    assert "swarmctl why" in found.remedy
    assert "15842" not in found.remedy


def test_doctor_reports_overlay_problems_and_use_of_userspace_wireguard() -> None:
    levels = [
        each.level for each in check_overlay_status(OverlayStatus(epoch=1, carrier="wireguard-go", problem="no nft"))
    ]
    assert levels[:2] == [FindingSeverity.PROBLEM, FindingSeverity.WARNING]
    assert any("not encrypted" in each.what for each in check_overlay_status(OverlayStatus(epoch=1, carrier="vxlan")))
    first = next(
        check_overlay_status(OverlayStatus(epoch=1, carrier="wireguard", networks=("back",), tasks=3, nodes=2))
    )
    assert (first.level, first.what) == (FindingSeverity.FINE, "attached to back: 3 tasks, 2 other nodes")


def test_doctor_hint_mentions_bridge_netfilter_when_it_is_enabled() -> None:
    assert "bridge-nf-call-iptables" in build_unreachable_task_finding("10.0.0.1", is_bridged=True).remedy
    assert "bridge-nf-call-iptables" not in build_unreachable_task_finding("10.0.0.1", is_bridged=False).remedy


@pytest.mark.netns
def test_firewall_that_drops_forwarding_is_reported_with_required_rules() -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)

    def found(*more: str) -> list[tuple[str, str]]:
        script = "\n".join(("nft -f - <<'END'", FIREWALLS, "END", *more, "nft -j list ruleset"))
        command = ["unshare", "--net", "sh", "-ec", script]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        return [
            (each.what.split(" blocks ")[0], each.remedy)
            for each in blocked_forwarding_findings(json.loads(output)["nftables"], has_ipv6=False)
        ]

    (plain, remedy), (dynamic, other) = found()
    assert (plain, dynamic) == ("firewall chain inet filter forward", "firewall chain inet firewalld filter_FORWARD")
    assert "firewall-cmd" in other
    assert [each for each, _ in found(remedy.partition(";")[0])] == [dynamic], "the suggested rules must be sufficient"
    ours = f"nft -f - <<'END'\n{blocked_forwarding_rules(('lo', 'other'))}\nEND"
    assert found(ours)[0] == (
        "this host forwards packets for its tasks, but still not between lo, other; to use it as a router, set net.ipv4.ip_forward=1 in /etc/sysctl.d, run `nft delete table ip swarmbus_forward`, and restart the node",
        "",
    )


@pytest.mark.parametrize("has_ipv6", [False, True])
def test_ipv6_forward_chain_is_reported_only_when_tasks_use_ipv6(has_ipv6: bool) -> None:
    chain = {"family": "ip6", "table": "filter", "name": "FORWARD", "hook": "forward", "policy": "drop"}
    assert len(list(blocked_forwarding_findings([{"chain": chain}], has_ipv6=has_ipv6))) == has_ipv6


@pytest.mark.netns
def test_ping_detects_maximum_packet_size() -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with BridgedHosts(2) as cables:
        for number in (0, 1):
            cables.add_address(number, f"fd77::{number + 1}", 64)
        namespace = f"/run/netns/{cables.namespace(0)}"
        for address in (cables.address(1), "fd77::2"):
            # The kernel sets up a new link in the background. A lost neighbor solicitation outlasts one ping.
            wait_until(partial(ping, address, namespace=namespace), f"a reply from {address}")
            assert ping(address, 1500, namespace=namespace)
            assert not ping(address, 1501, namespace=namespace)
        subprocess.run(["ip", "-n", cables.namespace(1), "link", "set", "eth0", "mtu", "1400"], check=True)
        assert ping(cables.address(1), 1400, namespace=namespace)
        assert not ping(cables.address(1), 1500, namespace=namespace)
