"""Tests the listen addresses of published ports in Compose's syntax."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.networking.port_policies import find_bypass_warnings
from swarmbus.spec.stack.file import StackFile, parse_stack_files


def parse(*services: str) -> StackFile:
    return parse_stack_files([("f", f"services: {{web: {{image: x, {each}}}}}") for each in services], "s", {})


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("'127.0.0.1:81:80'", ["81:80/tcp 127.0.0.1"]),
        ("'[::1]:81:80/udp'", ["81:80/udp ::1"]),
        ("'::1:81:80'", ["81:80/tcp ::1"]),
        ("'[::ffff:127.0.0.1]:81:80'", ["81:80/tcp 127.0.0.1"]),
        ("'127.0.0.1::80'", ["0:80/tcp 127.0.0.1"]),
        ("':443:443'", ["443:443/tcp "]),
        ("'0.0.0.0:81:80'", ["81:80/tcp 0.0.0.0"]),
        ("'127.0.0.1:81-82:91-92'", ["81:91/tcp 127.0.0.1", "82:92/tcp 127.0.0.1"]),
        ("{target: 80, published: 81-82, host_ip: '::1'}", ["81:80/tcp ::1", "82:80/tcp ::1"]),
        ("{target: 80, host_ip: 0.0.0.0, mode: host}", ["0:80/tcp 0.0.0.0"]),
        ("'127.0.0.1:81:80', '[::1]:81:80'", ["81:80/tcp 127.0.0.1,::1"]),
        ("'0.0.0.0:81:80', '[::]:81:80'", ["81:80/tcp "]),
        ("'81:80', '[::]:81:80'", ["81:80/tcp "]),
        ("'127.0.0.1:53:53', '53:53/udp'", ["53:53/tcp 127.0.0.1", "53:53/udp "]),
    ],
)
def test_port_listens_on_written_addresses(written: str, expected: list[str]) -> None:
    file = parse(f"ports: [{written}]")
    ports = file.services[0].endpoint.ports
    assert [
        f"{x.published_port}:{x.target_port}/{x.protocol} {','.join(x.ingress.addresses)}" for x in ports
    ] == expected
    assert file.warnings == ()


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        (["ports: ['localhost:81:80']"], "not an IP address"),
        (["ports: ['127.0.0.1:80']"], "only one port"),
        (["ports: ['[::1]:80']"], "only one port"),
        (["ports: ['[fe80::1%eth0]:81:80']"], "link-local"),
        (["ports: [{target: 80, host_ip: 127.0.0.1, mode: host}]"], "in host mode"),
        (["ports: [{target: 80, x-ingress: {address: 127.0.0.1}, mode: host}]"], "loopback address in host mode"),
        (["ports: [{target: 80, host_ip: 127.0.0.1, x-ingress: {address: 0.0.0.0}}]"], "can't be combined"),
        (["network_mode: host, ports: ['127.0.0.1:80:80']"], "host's network"),
        (["ports: ['81:80']", "ports: ['127.0.0.1:81:80']"], "published twice"),
        (["ports: [{target: 80, published: 81, host_ip: 127.0.0.1}]", "ports: ['81:80']"], "published twice"),
    ],
)
def test_port_is_rejected_when_address_cannot_be_enforced(files: list[str], reason: str) -> None:
    with pytest.raises(InvalidArgument, match=reason):
        parse(*files)


def test_address_of_one_host_causes_warning() -> None:
    assert "only on nodes that have its address" in parse("ports: ['192.0.2.1:81:80']").warnings[0]


def test_wildcard_address_causes_no_bypass_warning() -> None:
    assert list(find_bypass_warnings(parse("network_mode: host, ports: ['0.0.0.0:80:80']").services, ())) == []
