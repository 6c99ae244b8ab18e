"""Tests the PROXY protocol header, which carries a connection's client address."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmbus.gateway.core.load_balancing.proxy_protocol import (
    HEADER_BYTES_MAX,
    SIGNATURE,
    V1,
    V2,
    Address,
    InvalidHeader,
    ProxyProtocolHeader,
    encode,
    parse,
)

IPV4_PAIR = (Address("192.0.2.7", 4711), Address("198.51.100.1", 80))
IPV6_PAIR = (Address("2001:db8::7", 65535), Address("2001:db8::1", 1))


@pytest.mark.parametrize("version", [V1, V2])
@pytest.mark.parametrize("pair", [IPV4_PAIR, IPV6_PAIR])
def test_proxy_header_round_trips(version: str, pair: tuple[Address, Address]) -> None:
    data = encode(version, *pair)
    assert parse(data + b"GET / HTTP/1.1\r\n") == ProxyProtocolHeader(len(data), *pair)


def test_proxy_header_omits_interface_scope() -> None:
    data = encode(V1, Address("fe80::7%eth0", 1), Address("fe80::1%eth0", 2))
    assert data == b"PROXY TCP6 fe80::7 fe80::1 1 2\r\n"


@pytest.mark.parametrize("version", [V1, V2])
def test_mixed_ipv4_and_ipv6_addresses_are_both_encoded_as_ipv6(version: str) -> None:
    data = encode(version, IPV4_PAIR[0], IPV6_PAIR[1])
    assert b"TCP6 ::ffff:192.0.2.7 2001:db8::1" in data or data[13] == 0x21
    assert parse(data) == ProxyProtocolHeader(len(data), IPV4_PAIR[0], IPV6_PAIR[1])


@pytest.mark.parametrize("version", [V1, V2])
def test_partial_proxy_header_needs_more_data(version: str) -> None:
    data = encode(version, *IPV6_PAIR)
    assert all(parse(data[:length]) is None for length in range(len(data)))


def test_proxy_header_bytes_match_specification() -> None:
    assert encode(V1, *IPV4_PAIR) == b"PROXY TCP4 192.0.2.7 198.51.100.1 4711 80\r\n"
    body = bytes([192, 0, 2, 7, 198, 51, 100, 1]) + struct.pack("!HH", 4711, 80)
    assert encode(V2, *IPV4_PAIR) == b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + body


@pytest.mark.parametrize("data", [b"PROXY UNKNOWN\r\n", b"PROXY UNKNOWN a b c d\r\n", SIGNATURE + b"\x20\0\0\0"])
def test_proxy_headers_of_type_unknown_or_local_have_no_addresses(data: bytes) -> None:
    assert parse(data) == ProxyProtocolHeader(len(data), None, None)


def test_proxy_header_extensions_are_skipped() -> None:
    plain = encode(V2, *IPV4_PAIR)
    data = plain[:14] + struct.pack("!H", 12 + 5) + plain[16:] + b"\x04\0\x02hi"
    assert parse(data) == ProxyProtocolHeader(len(data), *IPV4_PAIR)


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        b"PROXY TCP4 1.2.3.4 5.6.7.8 1\r\n",
        b"PROXY TCP4 1.2.3.4 5.6.7.8 1 65536\r\n",
        b"PROXY TCP4 1.2.3.4 5.6.7.8 1 -1\r\n",
        b"PROXY TCP4 2001:db8::1 5.6.7.8 1 2\r\n",
        b"PROXY TCP4 me you 1 2\r\n",
        b"PROXY TCP9 1.2.3.4 5.6.7.8 1 2\r\n",
        b"PROXY " + b"x" * 200,
        SIGNATURE + b"\x31\x11\0\x0c" + bytes(12),
        SIGNATURE + b"\x21\x11\0\x04" + bytes(4),
        SIGNATURE + struct.pack("!BBH", 0x21, 0x11, HEADER_BYTES_MAX),
    ],
)
def test_invalid_proxy_header_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidHeader):
        parse(data)


@given(st.binary(max_size=300) | st.binary(max_size=60).map(lambda tail: SIGNATURE + tail))
def test_proxy_header_parser_never_crashes_on_arbitrary_bytes(data: bytes) -> None:
    try:
        header = parse(data)
    except InvalidHeader:
        return
    assert header is None or header.length <= len(data)
