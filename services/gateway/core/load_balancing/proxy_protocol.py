"""Parses and encodes PROXY protocol headers (versions 1 and 2), which identify a connection's original client.

The gateway parses the header when a trusted load balancer is in front of the cluster, and sends one to tasks that
request it. These are pure functions on bytes. Reference: "The PROXY protocol", haproxy.org, sections 2.1 and 2.2.

Invariants:
- A header is parsed completely or not at all.
- An invalid header is rejected and is never forwarded as data.
"""

from __future__ import annotations

import ipaddress
import struct
from typing import NamedTuple

from swarmbus.kit.model.networking.ip_addresses import unmap_address

V1 = "v1"
V2 = "v2"
SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
V1_BYTES_MAX = 107
V2_FIXED_BYTES = 16
HEADER_BYTES_MAX = 2048
"""The size limit for a header.

Version 2 allows longer headers, but only for extensions that aren't used in practice.
"""
_PORT_MAX = 65535
_LOCAL, _PROXY = 0x20, 0x21
_TCP4, _TCP6 = 0x11, 0x21


class Address(NamedTuple):
    host: str
    port: int


class ProxyProtocolHeader(NamedTuple):
    """A parsed header. ``source`` is None if the proxy opened the connection itself, as for a health check."""

    length: int
    source: Address | None
    destination: Address | None


class InvalidHeader(Exception):
    """The data doesn't start with a valid PROXY header."""


def parse(data: bytes) -> ProxyProtocolHeader | None:
    """Return the header at the start of ``data``, or None if more bytes are needed. Raises InvalidHeader."""
    if data[:12] == SIGNATURE[: len(data)]:
        return _parse_v2(data)
    if data[:6] == b"PROXY "[: len(data)]:
        return _parse_v1(data)
    raise InvalidHeader("missing PROXY protocol signature")


def encode(version: str, source: Address, destination: Address) -> bytes:
    """Return the header for a TCP connection. If the address families differ, both addresses are encoded as IPv6.

    The zone ID of a link-local address is omitted, because it is only meaningful on this host.
    """
    source, destination = (address._replace(host=address.host.partition("%")[0]) for address in (source, destination))
    families = {ipaddress.ip_address(address.host).version for address in (source, destination)}
    if len(families) > 1:
        source, destination = _to_ipv6_address(source), _to_ipv6_address(destination)
    is_v6 = 6 in families
    if version == V1:
        family = "TCP6" if is_v6 else "TCP4"
        return f"PROXY {family} {source.host} {destination.host} {source.port} {destination.port}\r\n".encode()
    body = b"".join(ipaddress.ip_address(address.host).packed for address in (source, destination))
    body += struct.pack("!HH", source.port, destination.port)
    return SIGNATURE + struct.pack("!BBH", _PROXY, _TCP6 if is_v6 else _TCP4, len(body)) + body


def _parse_v1(data: bytes) -> ProxyProtocolHeader | None:
    end = data.find(b"\r\n", 0, V1_BYTES_MAX)
    if end < 0:
        if len(data) >= V1_BYTES_MAX:
            raise InvalidHeader("the PROXY protocol header line is too long")
        return None
    fields = data[:end].decode("latin-1").split(" ")
    if fields[1:2] == ["UNKNOWN"]:
        return ProxyProtocolHeader(end + 2, None, None)
    if len(fields) != 6 or fields[1] not in {"TCP4", "TCP6"}:
        raise InvalidHeader("invalid PROXY protocol header: expected PROXY, a family, two addresses, and two ports")
    source, destination = (
        _parse_v1_address(fields[1], host, port) for host, port in ((fields[2], fields[4]), (fields[3], fields[5]))
    )
    return ProxyProtocolHeader(end + 2, source, destination)


def _parse_v1_address(family: str, host: str, port: str) -> Address:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        raise InvalidHeader("invalid address in the PROXY protocol header") from None
    if address.version != int(family[-1]):
        raise InvalidHeader("address doesn't match the address family that the PROXY protocol header declares")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) <= _PORT_MAX):
        raise InvalidHeader("invalid port in the PROXY protocol header")
    return Address(unmap_address(str(address)), int(port))


def _parse_v2(data: bytes) -> ProxyProtocolHeader | None:
    if len(data) < V2_FIXED_BYTES:
        return None
    command, family, body_bytes = struct.unpack_from("!BBH", data, len(SIGNATURE))
    length = V2_FIXED_BYTES + body_bytes
    if command not in {_LOCAL, _PROXY}:
        raise InvalidHeader("unknown version or command in the PROXY protocol header")
    if length > HEADER_BYTES_MAX:
        raise InvalidHeader("the PROXY protocol header is too long")
    if len(data) < length:
        return None
    if command == _LOCAL or family not in {_TCP4, _TCP6}:
        return ProxyProtocolHeader(length, None, None)
    size = 4 if family == _TCP4 else 16
    if body_bytes < 2 * size + 4:
        raise InvalidHeader("the PROXY protocol header is too short for its addresses")
    hosts = data[V2_FIXED_BYTES : V2_FIXED_BYTES + 2 * size]
    ports = struct.unpack_from("!HH", data, V2_FIXED_BYTES + 2 * size)
    source, destination = (
        Address(unmap_address(str(ipaddress.ip_address(packed))), port)
        for packed, port in zip((hosts[:size], hosts[size:]), ports, strict=True)
    )
    return ProxyProtocolHeader(length, source, destination)


def _to_ipv6_address(address: Address) -> Address:
    parsed = ipaddress.ip_address(address.host)
    return Address(f"::ffff:{parsed}", address.port) if parsed.version == 4 else address
