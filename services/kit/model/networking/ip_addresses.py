"""Normalizes and classifies IP addresses. The data plane uses this module, so it imports only the standard library."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address


def unmap_address(address: str) -> str:
    """Return the IPv4 form of an IPv4-mapped address, and any other address unchanged. Can raise ValueError."""
    if "ffff:" not in address.lower():
        return address
    return str(IPv6Address(address).ipv4_mapped or address)


def is_loopback_host(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def is_namespace_address(address: str) -> bool:
    """Return whether an IP address, with or without a port, is that of a node's overlay namespace (240.0.0.0/5)."""
    return address.startswith(("240.", "241.", "242.", "243.", "244.", "245.", "246.", "247."))
