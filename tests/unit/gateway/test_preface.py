"""Tests encoding and validating the preface that one gateway sends to another."""

from __future__ import annotations

import json

import pytest

from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.mesh.connector import DATAGRAMS, RelayHeader, decode_relay_header, encode_relay_header

SOURCE, DESTINATION = Address("192.0.2.1", 5), Address("2001:db8::1", 80)


def test_gateway_to_gateway_connection_header_round_trips() -> None:
    for preface in (
        RelayHeader("80/tcp", "t", SOURCE, DESTINATION),
        RelayHeader(DATAGRAMS, "", Address("", 0), Address("", 0)),
    ):
        assert decode_relay_header(encode_relay_header(preface)) == preface


@pytest.mark.parametrize(
    "source", [["192.0.2.1", 65536], ["192.0.2.1", -1], ["192.0.2.1", True], ["there", 5], ["", 5], [5, 5], []]
)
def test_gateway_to_gateway_header_with_invalid_address_or_port_is_rejected(source: list[object]) -> None:
    for pair in ((source, DESTINATION), (DESTINATION, source)):
        with pytest.raises(ValueError):
            decode_relay_header(json.dumps(["80/tcp", "t", *pair]).encode())
