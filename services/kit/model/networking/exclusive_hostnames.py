"""Finds the ports through which a service could impersonate a hostname that belongs to another service.

This is stricter than the rules for sharing a port. A more specific route takes precedence over a wildcard, but the
wildcard's certificate is valid for the hostname too, and browsers reuse a connection for every name in its certificate.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmbus.kit.model.networking.ingress import ANY, get_parent_wildcard, get_routed_hostnames
from swarmbus.kit.model.networking.port_sharing import is_port_shareable
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol

WEB_PORTS = (80, 443)
"""Browsers treat a hostname on these two ports as one site, and ACME servers validate a hostname on them."""
RESERVED_ID_PREFIX = "~"
"""Starts the service IDs of routes that only reserve a hostname.

It sorts last, because a gateway takes a port's settings from its first route.
"""


def receives_every_hostname(port: PortConfig) -> bool:
    """Return whether a port is a catch-all, or isn't routed by name. Host mode bypasses a port's hostname options."""
    return port.protocol is Protocol.TCP and (ANY in get_routed_hostnames(port.ingress) or not is_port_shareable(port))


def find_named_overlap(hosts: Iterable[str], port: PortConfig) -> str:
    """Describe the name or wildcard by which a port serves one of the hostnames, or return ``""``."""
    names = get_routed_hostnames(port.ingress)
    for host in sorted(hosts):
        if host in names:
            return f"serves {host}"
        if (pattern := get_parent_wildcard(host)) in names:
            return f"serves {pattern}, which matches {host}"
    return ""


def find_hostname_overlap(owned: Sequence[PortConfig], others: Iterable[PortConfig]) -> str:
    """Describe the overlap of other ports with the owned hostnames, to follow a service's name, or return ``""``.

    Both arguments are results of ``list_served_ports``.
    """
    if not (hosts := {*get_routed_hostnames(port.ingress) for port in owned}):
        return ""
    numbers = {port.published_port for port in owned}
    for port in others:
        number = port.published_port
        if overlap := find_named_overlap(hosts, port):
            return overlap
        is_overridden = is_port_shareable(port) and number in numbers
        if receives_every_hostname(port) and number in WEB_PORTS and not is_overridden:
            return f"serves every hostname on port {number}"
    return ""
