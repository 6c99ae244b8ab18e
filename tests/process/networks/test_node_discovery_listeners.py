"""Tests that a node serves metrics discovery and DNS at the addresses given on its command line."""

from __future__ import annotations

import socket
import struct
from pathlib import Path

from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST
from tests.support.nodes.swarm import Swarm
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import scaled, wait_until


def test_node_serves_discovery_and_dns_on_configured_addresses(tmp_path: Path) -> None:
    page_port, dns_port = free_port(), free_port()
    with Swarm(tmp_path) as swarm:
        swarm.start("n1", "--listen-discovery", f"{HOST}:{page_port}", "--listen-dns", f"{HOST}:{dns_port}")
        site = f"http://{HOST}:{page_port}"
        wait_until(lambda: fetch_text(f"{site}/v1/discovery/traefik"), "the gateway has a route table")
        assert "\nswarmbus_ingress_workers 0\n" in fetch_text(f"{site}/metrics")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(scaled(5.0))
            question = b"\x06nobody\x05swarm\0" + struct.pack("!HH", 1, 1)
            resolver.sendto(struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + question, (HOST, dns_port))
            reply = resolver.recv(600)
        assert reply[:2] == struct.pack("!H", 7)
        assert reply[3] & 15 == 3, "an unknown name must return NXDOMAIN"
