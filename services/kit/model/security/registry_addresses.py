"""Detects the registries that are on a node itself or on its link, to which operators must not direct its requests.

The leader rejects the hosts that are local by their spelling. A name can resolve differently on each node, so the node
checks its addresses before each request.
"""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from swarmbus.kit.model.syntax.image_names import CLUSTER_STORE, STACK_STORE, parse_registry_host

_LOCAL_NETWORKS: Final = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "fe80::/10", "fd00:ec2::/32")
"""A connection to 0.0.0.0 reaches loopback. The last network has the IPv6 address of AWS's metadata service."""
_IPV4_PREFIXES: Final = ("::/96", "::ffff:0:0/96", "64:ff9b::/96")
"""The IPv6 networks whose addresses end in an IPv4 address. The first includes ``::`` and ``::1``."""
_NUMBER: Final = r"(?:0x[0-9a-f]{1,63}|0[0-7]{0,63}|[1-9][0-9]{0,9})"
_DOTTED_NUMBERS: Final = re.compile(rf"{_NUMBER}(\.{_NUMBER}){{0,3}}")


def split_registry(image: str) -> tuple[str, str]:
    """Return the lowercase host and the port of an image's registry. Both are empty for Docker Hub."""
    first, slash, _ = image.partition("/")
    # An engine also takes a first component with capital letters for a host, because a repository can't have them.
    registry = first.lower() if slash and first != first.lower() else parse_registry_host(image)
    host, colon, port = registry.rpartition(":")
    if not colon or registry.endswith("]"):
        host, port = registry, ""
    return host.removeprefix("[").removesuffix("]"), port


def is_local_host(host: str) -> bool:
    """Return whether a lowercase host is a loopback or link-local address in any notation, or a name for loopback."""
    host = host.removesuffix(".")
    if (address := _parse_address(host)) is None:
        return host.rpartition(".")[2] == "localhost"
    if any(address in ip_network(each) for each in _IPV4_PREFIXES):
        address = IPv4Address(address.packed[-4:])
    return any(address in ip_network(each) for each in _LOCAL_NETWORKS)


def may_resolve_locally(image: str) -> bool:
    """Return whether only a node can check an image's registry. The leader has judged a host that is spelled as local."""
    host = split_registry(image)[0]
    return bool(host) and not is_local_host(host) and parse_registry_host(image) not in {CLUSTER_STORE, STACK_STORE}


def _parse_address(host: str) -> IPv4Address | IPv6Address | None:
    """Parse an address as ``getaddrinfo`` does, which also accepts forms such as 127.1, 0177.0.0.1, and 0x7f000001."""
    with suppress(ValueError):
        if not _DOTTED_NUMBERS.fullmatch(host):
            return ip_address(host)
        *first, last = (int(x, 16 if x.startswith("0x") else 8 if x.startswith("0") else 10) for x in host.split("."))
        with suppress(OverflowError):
            return IPv4Address(bytes(first) + last.to_bytes(4 - len(first)))
    return None
