"""Tests parsing and formatting of host:port addresses."""

from __future__ import annotations

import pytest

from swarmbus.kit.bus.ports import HostPort, NodePorts, derive_node_ports, parse_address
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.text import format_address


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:4242", "127.0.0.1", 4242),
        ("manager-1.example.org:1", "manager-1.example.org", 1),
        ("localhost:0", "localhost", 0),
        ("[::1]:65535", "::1", 65535),
        ("[fd00::5]:80", "fd00::5", 80),
    ],
)
def test_address_round_trips(text: str, host: str, port: int) -> None:
    assert parse_address(text) == HostPort(host, port)
    assert format_address(host, port) == text == str(HostPort(host, port))


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "host",
        "host:",
        ":80",
        "host:port",
        "host:-1",
        "host:65536",
        "host:99999999999999999999999999",
        "host:8 0",
        "host:٤٢",
        "ho st:80",
        "höst:80",
        "tcp://host:80",
        "::1:80",
        "[::1]",
        "[::1:80",
        "[nonsense]:80",
        "[127.0.0.1]:80",
    ],
)
def test_invalid_address_error_has_path_value_and_hint(text: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_address(text, path="join-addr")
    (problem,) = caught.value.problems
    assert problem.path == "join-addr"
    assert problem.value == text
    assert problem.hint


def test_node_uses_three_consecutive_ports() -> None:
    assert derive_node_ports("[::1]:4242") == NodePorts(
        remote=HostPort("::1", 4242), join=HostPort("::1", 4243), raft=HostPort("::1", 4244)
    )


@pytest.mark.parametrize("text", ["h:0", "h:65534", "h:65535"])
def test_node_port_is_rejected_without_three_consecutive_ports(text: str) -> None:
    with pytest.raises(InvalidArgument, match="the next two ports"):
        derive_node_ports(text)
