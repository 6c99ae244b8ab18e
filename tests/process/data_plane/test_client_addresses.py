"""Tests that tasks see their clients' source addresses, for IPv4 and IPv6 and through every node.

The tests run in their own network namespaces, with the client on another host.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.transparent_proxy import reply_firewall_mark, reply_nftables_table_name
from swarmbus.gateway.shell import transparent_proxy
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import Protocol
from tests.process.data_plane.test_mesh import TwoNodes, two_nodes
from tests.support.hosts import netns
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.data_plane import route
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = pytest.mark.system

PORT = 8080
TASK_PORT = 9000
CLIENT_SCRIPT = """
import socket, sys
kind = socket.SOCK_DGRAM if sys.argv[3] == "udp" else socket.SOCK_STREAM
family, _, _, _, address = socket.getaddrinfo(sys.argv[1], int(sys.argv[2]), type=kind)[0]
with socket.socket(family, kind) as sock:
    sock.settimeout(5)
    sock.connect(address)
    sock.send(b"who am I?")
    print(sock.recv(100).decode())
"""
SERVER_SCRIPT = """
import asyncio, sys
class Echo(asyncio.DatagramProtocol):
    def connection_made(self, transport): self.transport = transport
    def datagram_received(self, data, address): self.transport.sendto(address[0].encode(), address)
async def greet(reader, writer):
    writer.write(writer.get_extra_info("peername")[0].encode())
    await writer.drain()
    await reader.read()
    writer.close()
async def main():
    await asyncio.start_server(greet, sys.argv[1:], int(%d))
    for address in sys.argv[1:]:
        await asyncio.get_running_loop().create_datagram_endpoint(Echo, (address, %d))
    print("ready", flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
""" % (TASK_PORT, TASK_PORT)  # noqa: UP031 - the braces are part of the script


@pytest.fixture
def hosts() -> Iterator[BridgedHosts]:
    reason = netns.unavailable_reason() or ("" if shutil.which("nft") else "needs nft")
    if reason:
        pytest.skip(reason)
    with BridgedHosts(3) as cables:
        for number in range(3):
            cables.add_address(number, ipv6_address(number), 64)
        yield cables


def ipv6_address(number: int) -> str:
    """Return a host's IPv6 address."""
    return f"fd77::{number + 1}"


@asynccontextmanager
async def echo_task(wrapper: tuple[str, ...], *addresses: str) -> AsyncIterator[None]:
    """Run a task that replies to each client with the client's source address."""
    process = await asyncio.create_subprocess_exec(
        *wrapper, "python3", "-c", SERVER_SCRIPT, *addresses, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"ready\n"
    try:
        yield
    finally:
        process.terminate()
        await process.communicate()


def on_two_nodes(hosts: BridgedHosts, directory: Path, scenario: Callable[[TwoNodes], Awaitable[None]]) -> None:
    """Run a scenario with the data planes of two nodes that share the first host. The task is on the second node."""

    async def run_in_namespace() -> None:
        async with two_nodes(directory) as nodes:
            await scenario(nodes)
        for node in ("n1", "n2"):
            assert _kernel("nft", "list", "tables").find(reply_nftables_table_name(node)) < 0, (
                "no nftables rules may remain"
            )
            assert not _kernel("ip", "rule", "list", "fwmark", hex(reply_firewall_mark(node)))

    in_network(hosts.wrapper(0)[3], lambda: run_async(run_in_namespace(), timeout_s=50))


def _kernel(*args: str) -> str:
    return subprocess.run(args, check=True, capture_output=True, text=True).stdout


async def reported_source(hosts: BridgedHosts, address: str, protocol: str = "tcp") -> str:
    """Connect from the third host, and return the source address that the task reports."""
    process = await asyncio.create_subprocess_exec(
        *hosts.wrapper(2), "python3", "-c", CLIENT_SCRIPT, address, str(PORT), protocol, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    return output.decode().strip()


async def publish(nodes: TwoNodes, task_address: str, node: str, protocol: Protocol = Protocol.TCP) -> None:
    """Publish the port on a node, for the task at this address of the second node."""
    task = Backend(
        task_id=TaskId("a"),
        node_id=NodeId("n2"),
        addr=task_address,
        port=TASK_PORT,
        is_private=True,
        via=f"127.0.0.1:{nodes.far.plane.mesh_port}",
    )
    ingress = IngressConfig(transparent=True, addresses=(task_address,))
    for each in (nodes.far, nodes.near):
        await each.show(route(PORT, task, ingress=ingress, protocol=protocol, nodes=(NodeId(node),)))
    await eventually(lambda: nodes.far.plane.names.mark)


@pytest.mark.parametrize("protocol", [Protocol.TCP, Protocol.UDP])
def test_task_sees_client_address_through_every_node(hosts: BridgedHosts, tmp_path: Path, protocol: Protocol) -> None:
    async def scenario(nodes: TwoNodes) -> None:
        async with echo_task((), hosts.address(0), ipv6_address(0)):
            for task_address, client in ((hosts.address(0), hosts.address(2)), (ipv6_address(0), ipv6_address(2))):
                # first a node that forwards through the other gateway, then the task's own node
                for node in ("n1", "n2"):
                    await publish(nodes, task_address, node, protocol)
                    assert await reported_source(hosts, task_address, protocol.value) == client

    on_two_nodes(hosts, tmp_path, scenario)


def test_container_sees_client_address_through_engine_port(hosts: BridgedHosts, tmp_path: Path) -> None:
    """The second host acts as the container. It routes through the first host, which forwards the task's port to it."""
    node_address, container, client = (hosts.address(number) for number in range(3))

    async def scenario(nodes: TwoNodes) -> None:
        rule = f"ip daddr {node_address} tcp dport {TASK_PORT} dnat to {container}:{TASK_PORT}"
        _kernel("nft", f"table ip engine {{ chain out {{ type nat hook output priority -100; {rule}; }}; }}")
        _kernel(*hosts.wrapper(1), "ip", "route", "add", client, "via", node_address)
        async with echo_task(hosts.wrapper(1), container):
            await publish(nodes, node_address, "n2")
            assert await reported_source(hosts, node_address) == client

    on_two_nodes(hosts, tmp_path, scenario)


def test_gateway_stops_preserving_client_address_when_task_replies_bypass_it(
    hosts: BridgedHosts, tmp_path: Path
) -> None:
    async def scenario(nodes: TwoNodes) -> None:
        node_address, client = hosts.address(0), hosts.address(2)
        async with echo_task((), node_address):
            await publish(nodes, node_address, "n2")
            assert await reported_source(hosts, node_address) == client
            for _ in range(5):  # the gateway periodically restores the rule, and can do so before the request
                _kernel("ip", "rule", "del", "fwmark", hex(reply_firewall_mark("n2")))
                if (source := await reported_source(hosts, node_address)) != client:
                    break
            assert source == node_address

    on_two_nodes(hosts, tmp_path, scenario)


def test_ipv4_rules_are_installed_when_host_has_no_ipv6(hosts: BridgedHosts) -> None:
    def run_in_namespace() -> None:
        for name in ("all", "lo"):
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")
        asyncio.run(transparent_proxy.add_local_routing(0x77))
        assert "local default dev lo" in asyncio.run(transparent_proxy.list_local_routing(0x77))
        asyncio.run(transparent_proxy.remove_local_routing(0x77))
        for name in ("all", "lo"):
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("0")

    in_network(hosts.wrapper(0)[-1], run_in_namespace)
