"""Turns probes through the tunnel into the node's tunnel report (design record 0047)."""

from __future__ import annotations

from collections.abc import Mapping

from swarmbus.kit.messages.overlay import OverlayNode, OverlayPeer
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.text import format_address
from swarmbus.kit.model.typed_data.report_types import TunnelReport
from swarmbus.overlay.core.forwarded_ports import usable_namespace_addresses
from swarmbus.overlay.core.known_networks import KnownNetworks

FAILURES_MAX = 3
NODES_MAX = 32
"""The length of each list in a report, which must fit into the node's description."""


class SiteHealth:
    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._failures: dict[NodeId, int] = {}

    def list_targets(self, nodes: Mapping[NodeId, OverlayNode]) -> dict[NodeId, str]:
        """Return the namespace addresses to probe. Only a node in a site sends probes."""
        if self._me not in nodes or not nodes[self._me].site:
            return {}
        return {each.id: each.room for each in nodes.values() if each.room and each.id != self._me}

    def record_round(self, responded: Mapping[NodeId, bool]) -> None:
        self._failures = {node: self._failures.get(node, 0) + 1 for node, is_ok in responded.items() if not is_ok}

    def build_report(self, table: KnownNetworks, peers: Mapping[bytes, OverlayPeer], port: int) -> TunnelReport:
        nodes = table.nodes
        if (own := nodes.get(self._me)) is None:
            return TunnelReport(port=port)
        known = ((each, peers.get(each.public_key)) for _, each in sorted(nodes.items()))
        active = [(each, peer) for each, peer in known if peer is not None and peer.last_handshake_at]
        failed = [nodes[each] for each, count in self._failures.items() if count >= FAILURES_MAX and each in nodes]
        failed.sort(key=lambda each: (not each.is_relay, each.id))
        relayed = [(each.id, peer) for each, peer in active if own.is_relay and each.site][:NODES_MAX]
        addresses = usable_namespace_addresses(self._me, "", nodes.values(), table.networks.values())
        return TunnelReport(
            port=port,
            has_address_conflict=bool(own.room) and not addresses,
            unreachable=tuple(each.id for each in failed[:NODES_MAX]),
            last_handshake_at=next((int(x.last_handshake_at) for each, x in active if own.site and each.is_relay), 0),
            endpoints={node: format_address(x.addr, x.port) for node, x in relayed},
        )
