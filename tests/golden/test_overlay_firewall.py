"""Records the nftables rules that isolate overlay networks, so that every change to them is reviewed."""

from __future__ import annotations

from swarmbus.overlay.core import nftables_rules
from swarmbus.overlay.core.forwarded_ports import ForwardedPort
from tests.golden.golden import check_golden
from tests.unit.overlay.test_overlay_rules import NETWORKS


def test_overlay_rules_match_reviewed_rules() -> None:
    networks = NETWORKS[:2]
    port = ForwardedPort(address="10.0.5.10", port=80, router="10.0.5.254")
    scripts = (
        nftables_rules.build_namespace_rules("tunnel", "plain"),
        nftables_rules.build_network_rules(networks),
        nftables_rules.forwarded_port_rules("namespace", {2000: port}),
        nftables_rules.forwarded_port_rules("", {}),
        *(nftables_rules.build_bridge_rules("node", each, "bridge", "plug") for each in networks),
        nftables_rules.build_port_binding_rules("node", {"10.0.5.10": "veth1", "fd05::11": "veth2"}),
        nftables_rules.build_masquerade_rules("node", "uplink"),
    )
    check_golden("overlay/rules.txt", "\n\n".join(scripts) + "\n")
