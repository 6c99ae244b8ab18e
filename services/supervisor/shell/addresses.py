"""Determines this node's listen addresses and its advertised address."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from swarmbus.kit.bus.ports import HostPort, NodePorts, parse_address
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.ip_addresses import is_loopback_host
from swarmbus.kit.model.text import format_address
from swarmbus.kit.runtime.host.address_monitor import ADDRESSES, ROUTES, monitor_addresses

_PROBE_ADDRESSES = ("192.0.2.1:9", "[2001:db8::1]:9")
"""Documentation addresses (RFC 5737 and 3849). Looking up the route to them sends no packets."""
_RECHECK_S = 30.0
_REASONS = {
    errno.EADDRINUSE: "the address is already in use",
    errno.EADDRNOTAVAIL: "this host does not have that address",
    errno.EACCES: "this user is not permitted to use that port",
}


class PortUnavailable(FailedPrecondition):
    """The node can't listen on one of its ports. ``reason`` is the message without the hint."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; choose another --listen-remote-api (the node uses three consecutive ports)")
        self.reason = reason


def check_free(ports: NodePorts) -> None:
    """Raise FailedPrecondition unless this node can listen on all of its three ports."""
    for endpoint in ports:
        try:
            family, kind, protocol, _, address = socket.getaddrinfo(
                endpoint.host, endpoint.port, type=socket.SOCK_STREAM
            )[0]
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            reason = _REASONS.get(error.errno or 0, error.strerror or str(error))
            raise PortUnavailable(f"cannot listen on {endpoint}: {reason}") from None


def find_unassigned_address(listen: Iterable[str]) -> str:
    """Return the first of these addresses that this host doesn't currently have, or an empty string if it has them all."""
    for address in filter(None, listen):
        host = parse_address(address).host
        try:
            family, kind, protocol, _, endpoint = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(endpoint)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
                return host
    return ""


def resolve_advertise_address(listen: HostPort, advertise: str, join_addrs: tuple[str, ...]) -> str:
    """Return the remote API address to advertise: the configured one, the listen address, or the outbound address."""
    if advertise:
        return advertise
    ip = _parse_ip(listen.host)
    if ip is None or not ip.is_unspecified:
        return str(listen)
    probes = _PROBE_ADDRESSES[::-1] if ":" in listen.host else _PROBE_ADDRESSES[:1]
    found = _find_first_source_address(join_addrs[:1] or probes)
    if join_addrs and not _parse_ip(parse_address(join_addrs[0]).host) and found and ip_address(found).is_loopback:
        # The join address is a name of this host, which many systems resolve to loopback. Use the default route's
        # address instead.
        found = _find_first_source_address(probes)
    return format_address(found or ("::1" if ":" in listen.host else "127.0.0.1"), listen.port)


async def watch_node_address(lookup: Callable[[], str]) -> AsyncIterator[str]:
    """Yield the node's address, and yield it again whenever the kernel reports an address or route change.

    The lookup runs in a thread. If it blocked the event loop on an unresponsive name server, the children would
    consider the supervisor dead.

    A loopback address isn't yielded. In that case, the lookup is also repeated periodically, because DNS may become
    available later than the routes.
    """
    with monitor_addresses(ADDRESSES | ROUTES) as wait_for_change:
        while True:
            found = await asyncio.to_thread(lookup)
            if not is_loopback(found):
                yield found
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_S if is_loopback(found) else None):
                    await wait_for_change()


def is_loopback(address: str) -> bool:
    return is_loopback_host(parse_address(address).host)


def _parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, or return None for a hostname."""
    try:
        return ip_address(host)
    except ValueError:
        return None


def _find_first_source_address(destination: Iterable[str]) -> str:
    return next(filter(None, map(_find_route_source_address, destination)), "")


def _find_route_source_address(destination: str) -> str:
    """Return the local source address for a destination, or an empty string if there is no route."""
    host, port = parse_address(destination)
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError, UnicodeError:  # UnicodeError means that the hostname is invalid.
        return ""
