"""A UDP socket that replies from the address that the client sent to, even if it is bound to a wildcard address."""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from swarmbus.gateway.core.load_balancing.proxy_protocol import Address

DATAGRAM_BYTES_MAX = 65535
_WILDCARD_ADDRESSES = frozenset({"0.0.0.0", "::"})  # noqa: S104 - these addresses are only compared, and no socket binds to them
_IP_PKTINFO = 8
_V4 = struct.Struct("=i4s4s")
"""The layout of ``struct in_pktinfo``: the interface, this node's address, and the datagram's destination."""
_V6 = struct.Struct("=16sI")
"""The layout of ``struct in6_pktinfo``: the address and the interface."""
_CONTROL_BYTES = socket.CMSG_SPACE(max(_V4.size, _V6.size))


class DatagramSource(NamedTuple):
    """A client, and the local address that it sent to."""

    client: tuple[Any, ...]
    """The client's address, as the tuple that the socket returns."""
    local_address: bytes
    """The packed local address. Empty if the socket is bound to a single address."""


class UdpSocket:
    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock = sock
        host, self._port = sock.getsockname()[:2]
        self._host: str = host
        self._is_wildcard = host in _WILDCARD_ADDRESSES
        if self._is_wildcard and sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        elif self._is_wildcard:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)

    def receive(self) -> tuple[bytes, DatagramSource]:
        """Return a datagram and its source. Raises BlockingIOError if there is none, or another OSError."""
        if not self._is_wildcard:
            data, client = self.sock.recvfrom(DATAGRAM_BYTES_MAX)
            return data, DatagramSource(client, b"")
        data, control, _, client = self.sock.recvmsg(DATAGRAM_BYTES_MAX, _CONTROL_BYTES)
        return data, DatagramSource(client, _parse_pktinfo_address(control))

    def send_reply(self, data: bytes, source: DatagramSource) -> None:
        """Send a reply from the local address that the client sent to. Raises OSError on failure."""
        client, local_address = source
        if not local_address:
            self.sock.sendto(data, client)
        elif len(local_address) == 4:
            self.sock.sendmsg(
                [data], [(socket.IPPROTO_IP, _IP_PKTINFO, _V4.pack(0, local_address, bytes(4)))], 0, client
            )
        else:
            self.sock.sendmsg(
                [data], [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, _V6.pack(local_address, 0))], 0, client
            )

    def original_destination(self, source: DatagramSource) -> Address:
        return Address(
            str(ipaddress.ip_address(source.local_address)) if source.local_address else self._host, self._port
        )


def _parse_pktinfo_address(control: Iterable[tuple[int, int, bytes]]) -> bytes:
    for level, kind, content in control:
        if (level, kind) == (socket.IPPROTO_IP, _IP_PKTINFO):
            return bytes(_V4.unpack(content)[1])
        if (level, kind) == (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO):
            return bytes(_V6.unpack(content)[0])
    return b""
