"""Checks whether the host's firewall forwards traffic between tasks on overlay networks and external networks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from swarmbus.cli.doctor.findings import DiagnosticFinding, ok_finding, warning_finding
from swarmbus.kit.model.firewall.forwarding import explain_blocked_forwarding, list_blocking_chains
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run
from swarmbus.overlay.core.nftables_rules import FORWARDING


async def check_firewall_forwarding(*, has_ipv6: bool) -> Iterator[DiagnosticFinding]:
    try:
        output = await run("nft", "-j", "list", "ruleset")
    except SystemCommandFailed:
        return iter(())
    return blocked_forwarding_findings(msgspec.json.decode(output)["nftables"], has_ipv6=has_ipv6)


def blocked_forwarding_findings(ruleset: list[dict[str, Any]], *, has_ipv6: bool) -> Iterator[DiagnosticFinding]:
    """Yield a finding for any forwarding that swarmbus itself blocks, and for each chain that blocks its tasks."""
    for devices in (each["set"].get("elem", []) for each in ruleset if each.get("set", {}).get("table") == FORWARDING):
        if len(devices) > 1:
            yield ok_finding(
                "overlay",
                f"this host forwards packets for its tasks, but still not between {', '.join(devices)}; to use it "
                "as a router, set net.ipv4.ip_forward=1 in /etc/sysctl.d, run `nft delete table ip "
                f"{FORWARDING}`, and restart the node",
            )
    for chain in list_blocking_chains(ruleset, has_ipv6=has_ipv6):
        yield warning_finding("overlay", *explain_blocked_forwarding(chain))
