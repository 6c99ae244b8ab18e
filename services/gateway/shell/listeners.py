"""Selects the bind addresses of a published port on this node and creates its sockets. Used by ``plane_workers``."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from swarmbus.gateway.plane.transport.sockets import enable_keepalive
from swarmbus.kit import portable
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.host.local_address import get_socket_family

BACKLOG = 4096
ALL_INTERFACES = "0.0.0.0"  # noqa: S104 - published ports are public unless the operator restricts them
ALL_INTERFACES_V6 = "::"
ADDRESS_UNAVAILABLE_ERRORS = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
"""Errors that mean that the node doesn't have the address, or has no IPv6 support."""


class BindAddress(NamedTuple):
    host: str
    is_optional: bool
    """Whether the address is skipped without an error if the node doesn't have it."""

    def name(self, key: str) -> str:
        return f"{key}@{self.host}"


def resolve_host(host: str) -> str:
    """Resolve a hostname to its first address, which is the address that the remote API listens on.

    Raises Unavailable if the name can't be resolved.
    """
    try:
        return str(ip_address(host))
    except ValueError:
        pass
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise Unavailable(f"{host} cannot be resolved: {error}") from None


def get_bind_addresses(route: Route, host: str, node_id: str) -> Sequence[BindAddress]:
    """Return the addresses on which this node serves a port. ``host`` applies if the port specifies no addresses."""
    if route.nodes is not None and node_id not in route.nodes:
        return ()
    if route.ingress.addresses:
        return [BindAddress(address, True) for address in route.ingress.addresses]
    if host in {ALL_INTERFACES, ALL_INTERFACES_V6}:
        return (BindAddress(ALL_INTERFACES, False), BindAddress(ALL_INTERFACES_V6, True))
    return (BindAddress(host, False),)


def create_listening_socket(
    host: str, port: int, protocol: Protocol, *, dual_stack: bool = False, is_first: bool = False
) -> socket.socket:
    """Return a listening socket that can share its port with the gateway's other sockets. Raises OSError.

    With ``dual_stack``, a socket on ``::`` also accepts IPv4 clients. With ``is_first``, binding fails if any process
    already listens on the port, even another node on this host. After that first bind, other sockets can share the
    port.
    """
    family = get_socket_family(host)
    kind = socket.SOCK_DGRAM if protocol is Protocol.UDP else socket.SOCK_STREAM
    listener = socket.socket(family, kind | socket.SOCK_NONBLOCK)
    try:
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dual_stack)
        listener.setsockopt(socket.SOL_SOCKET, portable.SO_REUSEPORT, not is_first)
        if kind == socket.SOCK_STREAM:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            enable_keepalive(listener)
        listener.bind((host, port))
        if kind == socket.SOCK_STREAM:
            listener.listen(BACKLOG)
        listener.setsockopt(socket.SOL_SOCKET, portable.SO_REUSEPORT, 1)
    except OSError:
        listener.close()
        raise
    return listener
