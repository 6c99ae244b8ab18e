"""Sites: groups of workers behind one NAT router, which other nodes reach only through the tunnel (design record 0047)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability

SITE_LABEL: Final = "swarmbus.site"
"""A worker's site. If the label is missing, the leader detects the site."""
NO_SITE: Final = "none"
"""The value of ``SITE_LABEL`` for a reachable worker, which disables detection."""
RELAY_LABEL: Final = "swarmbus.relay"
"""Marks the manager that forwards packets between sites. The leader sets it while any site exists."""


def get_site(node: Node) -> str:
    """Return a node's site, or an empty string if other nodes can connect to it."""
    site = node.spec.annotations.labels.get(SITE_LABEL, NO_SITE)
    return "" if site == NO_SITE or node.role is Role.MANAGER else site


def supports_sites(node: Node) -> bool:
    """Return whether a node can be reached in a site, and can reach other nodes in one."""
    return has_capability(node, NodeCapability.OVERLAY)


def is_reached_by_tunnel(node: Node) -> bool:
    return bool(get_site(node)) and supports_sites(node) and not node.status.archived


def is_relay(node: Node) -> bool:
    """Only a manager can be the relay, because it can read and forge the overlay packets that it forwards."""
    return RELAY_LABEL in node.spec.annotations.labels and node.role is Role.MANAGER


def find_relay(nodes: Iterable[Node]) -> Node | None:
    return next(filter(is_relay, nodes), None)


class SiteIndex:
    """The site of each node that is reached by the tunnel. While there is one, every capable node runs its tunnel."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self.sites = {each.id: get_site(each) for each in nodes if is_reached_by_tunnel(each)}

    def apply(self, node: Node, *, is_removed: bool) -> bool:
        """Record a changed node, and return whether the cluster got its first site or lost its last one."""
        had_sites = bool(self.sites)
        self.sites.pop(node.id, None)
        if not is_removed and is_reached_by_tunnel(node):
            self.sites[node.id] = get_site(node)
        return had_sites != bool(self.sites)
