"""Tests how a node selects its advertised address."""

from __future__ import annotations

import pytest

from swarmbus.kit.bus.ports import parse_address
from swarmbus.supervisor.shell.addresses import resolve_advertise_address


@pytest.mark.parametrize(
    ("listen", "advertise", "join", "expected"),
    [
        ("10.0.0.5:4242", "swarm.example:4242", (), "swarm.example:4242"),
        ("[fd00::5]:4242", "", ("10.0.0.1:4242",), "[fd00::5]:4242"),
        ("0.0.0.0:4242", "", ("127.0.0.1:9",), "127.0.0.1:4242"),
        ("[::]:4242", "", ("[::1]:9",), "[::1]:4242"),
        ("[::]:4242", "", ("nobody.invalid:9",), "[::1]:4242"),
        ("0.0.0.0:4242", "", ("nobody.invalid:9",), "127.0.0.1:4242"),
        ("0.0.0.0:4242", "", ("no..name:9",), "127.0.0.1:4242"),
    ],
)
def test_advertised_address_is_explicit_or_listen_or_outbound_address(
    listen: str, advertise: str, join: tuple[str, ...], expected: str
) -> None:
    assert resolve_advertise_address(parse_address(listen), advertise, join) == expected


def test_localhost_join_address_does_not_affect_advertised_address() -> None:
    listen = parse_address("0.0.0.0:4242")
    assert resolve_advertise_address(listen, "", ("localhost:9",)) == resolve_advertise_address(listen, "", ())
