"""A node's three TCP ports, and the parsing and formatting of addresses.

``--listen-remote-api HOST:PORT`` opens these ports:
- PORT: the remote API, served by the gateway with CURVE.
- PORT + 1: the join endpoint, on which the gateway serves one fixed public response without authentication.
- PORT + 2: the Raft peer port, served by a manager's raft process with CURVE.
"""

from __future__ import annotations

import ipaddress
from typing import NamedTuple

from swarmbus.kit.bus.call_types import RemoteAddress
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.networking.node_ports import JOIN_OFFSET, RAFT_OFFSET
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.text import format_address

PORT_MAX = 65535


class HostPort(NamedTuple):
    """A TCP address. An IPv6 host is stored without brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_address(self.host, self.port)


class NodePorts(NamedTuple):
    remote: HostPort
    join: HostPort
    raft: HostPort


def parse_address(text: str, *, path: str = "address") -> HostPort:
    """Parse ``host:port`` or ``[v6]:port``. Raises InvalidArgument, with ``path`` as the field name."""
    host, colon, port_text = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    if not colon or not host:
        raise _invalid_address_error(path, text, "must have the form host:port")
    if bracketed or ":" in host:
        _check_ipv6_host(path, text, host, bracketed=bracketed)
    elif not all(c.isascii() and (c.isalnum() or c in "-._") for c in host):
        raise _invalid_address_error(path, text, "has invalid characters in its hostname")
    if not port_text.isascii() or not port_text.isdigit() or int(port_text[:6]) > PORT_MAX:
        raise _invalid_address_error(path, text, f"must have a port number from 0 to {PORT_MAX}")
    return HostPort(host, int(port_text))


def derive_node_ports(text: str, *, path: str = "listen-remote-api") -> NodePorts:
    """Return the three addresses that derive from a remote API address. Raises InvalidArgument."""
    host, port = parse_address(text, path=path)
    if not 0 < port <= PORT_MAX - RAFT_OFFSET:
        raise _invalid_address_error(
            path, text, f"must have a port from 1 to {PORT_MAX - RAFT_OFFSET}, because the next two ports are also used"
        )
    return NodePorts(HostPort(host, port), HostPort(host, port + JOIN_OFFSET), HostPort(host, port + RAFT_OFFSET))


def _check_ipv6_host(path: str, text: str, host: str, *, bracketed: bool) -> None:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        raise _invalid_address_error(path, text, "has brackets or colons but is not a valid IPv6 address") from None
    if not bracketed:
        raise _invalid_address_error(path, text, "needs brackets around the IPv6 address")


def get_remote_address(peer: ManagerPeer) -> RemoteAddress:
    """Return the address of a manager's remote API. Raises InvalidArgument."""
    host, port = parse_address(peer.addr)
    return RemoteAddress(host=host, port=port, certificate=peer.certificate)


def _invalid_address_error(path: str, text: str, reason: str) -> InvalidArgument:
    return InvalidArgument.at(path, reason, text[:80], hint="use an address such as 10.0.0.5:4242 or [fd00::5]:4242")
