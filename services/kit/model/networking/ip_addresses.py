"""Normalizes and classifies IP addresses. The data plane uses this module, so it imports only the standard library."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from ipaddress import IPv6Address, ip_address

from swarmbus.kit.model.ids import NodeId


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


@lru_cache(1 << 13)
def overlay_namespace_address(node: str) -> str:
    """Return the address of a node's overlay namespace. It is in 240.0.0.0/5, and never the first or the last one."""
    from hashlib import sha256  # noqa: PLC0415 - most processes never need it

    number = int.from_bytes(sha256(f"room/{node}".encode()).digest()[:8], "big")
    return str(ip_address("240.0.0.1") + number % ((1 << 27) - 2))


def is_namespace_address(via: str, node: str) -> bool:
    """Return whether a ``host:port`` is in a node's overlay namespace. Some networks use that range for hosts."""
    return via.startswith("24") and via.partition(":")[0] == overlay_namespace_address(node)


def derive_uplink_addresses(node: NodeId) -> tuple[str, str]:
    """Return the link-local addresses of both ends of a node's uplink. They differ between nodes on the same host."""
    number = int.from_bytes(hashlib.sha256(node.encode()).digest()[:2], "big") & 0x7EFE | 0x0100
    first = (169 << 24) + (254 << 16) + number
    return str(ip_address(first)), str(ip_address(first + 1))
