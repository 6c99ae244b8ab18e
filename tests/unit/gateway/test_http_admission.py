"""Tests for identifying the client behind a trusted load balancer, and for access log rotation."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from swarmbus.gateway.core.http.headers import ForwardingHeaders
from swarmbus.gateway.plane.resources.access_log import append_with_rotation


@pytest.mark.parametrize(
    ("forwarded_for", "client"),
    [
        (b"", "10.0.0.1"),
        (b"192.0.2.1", "192.0.2.1"),
        (b"192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
        (b"::ffff:192.0.2.1, [::FFFF:a00:2]:80", "192.0.2.1"),
        (b"2001:db8::ffff:1", "2001:db8::ffff:1"),
        (b"192.0.2.1:4711", "192.0.2.1"),
        (b"[2001:db8::1]:4711, 10.0.0.2", "2001:db8::1"),
        (b"192.0.2.1, unknown, 10.0.0.2", "10.0.0.2"),
    ],
)
def test_client_ip_is_last_untrusted_address_in_x_forwarded_for(forwarded_for: bytes, client: str) -> None:
    forwarding = ForwardingHeaders(
        "10.0.0.1",
        scheme="http",
        local_address="10.0.0.9",
        port=80,
        is_proxy=lambda host: host.startswith("10."),
        is_balancer=False,
    )
    assert forwarding.identify({b"x-forwarded-for": forwarded_for}).address == client


def test_full_access_log_is_rotated(tmp_path: Path) -> None:
    path = tmp_path / "access.log"
    for number in range(9):
        append_with_rotation(path, json.dumps(number).encode() + b"\n", bytes_max=6)
    assert (path.read_text(), (tmp_path / "access.log.1").read_text()) == ("6\n7\n8\n", "3\n4\n5\n")
