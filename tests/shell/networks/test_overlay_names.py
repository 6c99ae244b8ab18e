"""Tests the forwarding of external DNS names to the node's own servers. Requires root to listen on port 53."""

from __future__ import annotations

import asyncio
import random
import socket
import struct
import subprocess
from pathlib import Path

import pytest

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.overlay import JoinedNetwork, JoinNetworks, OverlayNetwork
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.overlay.core.dns_records import ClusterDnsRecords
from swarmbus.overlay.shell.dns_server import PORT, NameServer
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.running import run_async

OPEN = OverlayNetwork(id=NetworkId("open"))
CLIENT_TASK = JoinNetworks(task_id=TaskId("web"), networks=(JoinedNetwork(network=OPEN, addresses=()),))
QUERY = struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + dns.pack_name(("example",)) + struct.pack("!HH", dns.A, 1)


class _FixedRcodeServer(asyncio.DatagramProtocol):
    def __init__(self, code: int) -> None:
        self._code = code

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._out = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._out.sendto(dns.encode_error_response(data, self._code), addr)


@pytest.mark.system
@pytest.mark.parametrize("codes", [(dns.SERVFAIL, dns.REFUSED, dns.NXDOMAIN), (dns.REFUSED, dns.SERVFAIL)])
def test_dns_tries_next_upstream_server_on_failure_and_returns_response_of_last_one(
    codes: tuple[int, ...], tmp_path: Path
) -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)
    servers = {f"127.0.0.{number}": code for number, code in enumerate(codes, 2)}
    file = tmp_path / "resolv.conf"
    file.write_text("".join(f"nameserver {address}\n" for address in servers))

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        others = [
            (
                await loop.create_datagram_endpoint(
                    lambda code=code: _FixedRcodeServer(code), local_addr=(address, PORT)
                )
            )[0]
            for address, code in servers.items()
        ]
        server = NameServer(lambda _: CLIENT_TASK, random.Random(1), resolv_conf=file)
        server.apply(ClusterDnsRecords({OPEN.id: OPEN}, {}, (), {}, is_complete=True))
        response: asyncio.Future[bytes] = loop.create_future()
        server.handle_udp_query(QUERY, "10.0.0.10", response.set_result)
        assert (await response)[3] & 15 == codes[-1]
        await server.close()
        for each in others:
            each.close()

    with BridgedHosts(1) as cables:
        in_network(cables.namespace(0), lambda: run_async(scenario()))


@pytest.mark.system
def test_dns_queries_link_local_upstream_on_its_interface(tmp_path: Path) -> None:
    """Routers that advertise themselves over IPv6 have such addresses."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    file = tmp_path / "resolv.conf"
    file.write_text("nameserver fe80::53%router0\n")

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        address = await loop.getaddrinfo("fe80::53%router0", PORT, type=socket.SOCK_DGRAM)
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as line:
            line.setblocking(False)
            line.bind(address[0][4])
            other, _ = await loop.create_datagram_endpoint(lambda: _FixedRcodeServer(dns.NXDOMAIN), sock=line)
            server = NameServer(lambda _: CLIENT_TASK, random.Random(1), resolv_conf=file)
            server.apply(ClusterDnsRecords({OPEN.id: OPEN}, {}, (), {}, is_complete=True))
            response: asyncio.Future[bytes] = loop.create_future()
            server.handle_udp_query(QUERY, "10.0.0.10", response.set_result)
            assert (await response)[3] & 15 == dns.NXDOMAIN
            await server.close()
            other.close()

    def run_in_namespace() -> None:
        for command in (
            "link add router0 type bridge",
            "link set router0 up",
            "addr add fe80::53/64 dev router0 nodad",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        run_async(scenario())

    with BridgedHosts(1) as cables:
        in_network(cables.namespace(0), run_in_namespace)
