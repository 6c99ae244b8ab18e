"""Finds the local address that corresponds to a host's advertised address. The agent uses it for task ports.

The advertised address might not be assigned to the host: it can be a name, or be translated by NAT, as in most clouds.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from typing import Final

LOOPBACK: Final = "127.0.0.1"
_ANY_PORT: Final = 9
"""The port for route lookups. Any port works, because no packets are sent to it."""


def own_address(advertised: str) -> str:
    """Return the local address that receives traffic for ``advertised``, or loopback if it's unknown."""
    try:
        found = socket.getaddrinfo(advertised, _ANY_PORT, type=socket.SOCK_DGRAM)
    except OSError:
        return LOOPBACK
    known = dict.fromkeys((family, str(sockaddr[0])) for family, _, _, _, sockaddr in found)
    local = [address for family, address in known if _is_local(family, address)]
    # Avoid loopback: a host's own name often resolves to it, but other hosts can't reach it.
    return min(
        local or filter(None, (_find_source_address(*each) for each in known)), key=_is_loopback, default=LOOPBACK
    )


def find_translated_addresses(advertised: str) -> dict[str, str]:
    """Map each address of ``advertised`` that isn't assigned to this host to the local one that receives its traffic."""
    try:
        found = socket.getaddrinfo(advertised, _ANY_PORT, type=socket.SOCK_DGRAM) if advertised else []
    except OSError:
        return {}
    local = {str(sockaddr[0]): own_address(str(sockaddr[0])) for *_, sockaddr in found}
    return {public: own for public, own in local.items() if own not in {public, LOOPBACK}}


def is_reached_by_other_addresses(listened: str) -> bool:
    """Return whether a listener may receive connections to other addresses, as a wildcard or through NAT.

    NAT delivers them to a private address on the interface of the default route.
    """
    with contextlib.suppress(ValueError):  # A name may resolve to any address.
        address = ipaddress.ip_address(listened)
        family, remote = (socket.AF_INET, "192.0.2.1") if address.version == 4 else (socket.AF_INET6, "2001:db8::1")
        if not address.is_unspecified:
            return not address.is_global and _find_source_address(family, remote) in {"", listened}
    return True


def _is_local(family: int, address: str) -> bool:
    with socket.socket(family, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.bind((address, 0))
        return True
    return False


def _find_source_address(family: int, address: str) -> str:
    """Return the source address for packets to an address. Connecting a datagram socket doesn't send any packets."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.connect((address, _ANY_PORT))
        return str(probe.getsockname()[0])
    return ""


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def get_socket_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
