"""Tests that other clients are still served while hostile clients try to exhaust connection capacity."""

from __future__ import annotations

import socket
import struct
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmbus.gateway.plane.mesh_listener import PENDING_MAX
from tests.process.data_plane.test_mesh import two_nodes
from tests.support.hosts import netns
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, PlaneClient, plane, request_once, route, tasks
from tests.support.running import run_async


def test_idle_unauthenticated_connections_to_mesh_port_do_not_block_other_gateways(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, tasks("far") as (far,):
            await nodes.show(port, nodes.far_backend("far", far.port))
            with ExitStack() as stack:
                for _ in range(PENDING_MAX + 100):
                    stack.enter_context(socket.create_connection((HOST, nodes.far.plane.mesh_port)))
                assert await request_once(port) == "far"
                (counts,) = await nodes.near.plane.collect_counters()
                assert counts.worker["retried"] == 0

    run_async(scenario())


@pytest.mark.system
def test_syn_flood_does_not_affect_clients(tmp_path: Path) -> None:
    """The kernel responds to connections from nonexistent clients without storing any state (SYN cookies)."""
    if reason := netns.unavailable_reason():
        pytest.skip(reason)

    async def scenario(address: str) -> None:
        port = free_port()
        async with plane(tmp_path, host=address) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()))
            flood = threading.Thread(target=send_syns, args=(address, port, 20_000))
            flood.start()
            request_count = 0
            while flood.is_alive() or request_count < 20:
                visitor = await PlaneClient.connect(port, address)
                assert count_retransmissions(visitor.writer.get_extra_info("socket")) == 0, "the SYN was dropped"
                assert await visitor.send_line() == "a"
                await visitor.disconnect()
                request_count += 1
            flood.join()
            (counts,) = await running.plane.collect_counters()
            assert counts.worker["accepted"] == request_count

    with BridgedHosts(1) as cables:
        address = cables.address(0)
        in_network(cables.wrapper(0)[3], lambda: run_async(scenario(address), timeout_s=50))


def count_retransmissions(connection: socket.socket) -> int:
    """Return the field ``tcpi_total_retrans`` of the kernel's ``tcp_info``."""
    return struct.unpack("100xI", connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104))[0]


def send_syns(address: str, port: int, count: int) -> None:
    """Send ``count`` SYN packets with the source addresses of nonexistent hosts."""
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        for number in range(count):
            source = f"10.77.0.{100 + number % 100}"
            raw.sendto(_syn(source, address, 1024 + number // 100, port), (address, 0))


def _syn(source: str, address: str, source_port: int, port: int) -> bytes:
    addresses = socket.inet_aton(source) + socket.inet_aton(address)
    tcp = struct.pack("!HHIIBBHHH", source_port, port, 1, 0, 5 << 4, 2, 1024, 0, 0)
    checksum = _checksum(addresses + struct.pack("!HH", socket.IPPROTO_TCP, len(tcp)) + tcp)
    tcp = tcp[:16] + struct.pack("!H", checksum) + tcp[18:]
    return struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(tcp), 0, 0, 64, socket.IPPROTO_TCP, 0) + addresses + tcp


def _checksum(data: bytes) -> int:
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total & 0xFFFF) + (total >> 16)
    return ~(total + (total >> 16)) & 0xFFFF
