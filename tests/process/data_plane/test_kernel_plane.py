"""Tests the nftables data plane, which forwards a port's connections to the node's own tasks.

The tests run in their own network namespaces, with the client on another host.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.nftables_rules import table_name
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane
from tests.support.hosts import netns
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.nodes.data_plane import NODE, Plane, plane, route, wait_for_exit
from tests.support.running import run_async
from tests.support.waiting import eventually

PORT = 8080
NFT = IngressConfig(plane=DataPlane.NFT)
PROBE = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=30) as sock:
    print(sock.makefile().readline().strip())
"""


@pytest.fixture
def hosts() -> Iterator[BridgedHosts]:
    reason = netns.unavailable_reason() or ("" if shutil.which("nft") else "needs nft")
    if reason:
        pytest.skip(reason)
    with BridgedHosts(2) as cables:
        yield cables


class Greeter:
    """A task that sends each client its own name and the client's source address."""

    def __init__(self, name: str, address: str, port: int = 0) -> None:
        self.name = name
        self._address = address
        self._server: asyncio.Server | None = None
        self.port = port

    async def open(self) -> None:
        """Start listening."""
        self._server = await asyncio.start_server(self._greet, self._address, self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Stop listening, as if the task had died."""
        assert self._server is not None
        self._server.close()
        await self._server.wait_closed()

    def backend(self, *, draining: bool = False, node: str = NODE) -> Backend:
        """Return the task's route table entry."""
        return Backend(
            task_id=TaskId(self.name),
            node_id=NodeId(node),
            addr=self._address,
            port=self.port,
            draining=draining,
            is_private=node == NODE,
        )

    async def _greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(f"{self.name} {writer.get_extra_info('peername')[0]}\n".encode())
        await writer.drain()
        await reader.read()
        writer.close()


class Node:
    """The node on the first host, with a client on the second host."""

    def __init__(self, cables: BridgedHosts, running: Plane, one: Greeter, two: Greeter) -> None:
        self.running = running
        self.one, self.two = one, two
        self.address = cables.address(0)
        self.client_address = cables.address(1)
        self._wrapper = cables.wrapper(1)

    async def probe(self) -> tuple[str, str]:
        """Connect from the other host.

        Return the name of the task that responded and the source address that it saw.
        """
        process = await asyncio.create_subprocess_exec(
            *self._wrapper, "python3", "-c", PROBE, self.address, str(PORT), stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
        name, _, address = output.decode().strip().partition(" ")
        return name, address

    async def accepted(self) -> int:
        """Return the number of connections that the gateway's own processes accepted."""
        return (await self.running.plane.collect_counters())[0].worker["accepted"]

    def rules(self) -> str:
        """Return the node's nftables rules."""
        listing = subprocess.run(
            ["nft", "list", "table", "inet", table_name(NODE)], capture_output=True, text=True, check=False
        )
        return listing.stdout

    def run_nft(self, *args: str) -> None:
        """Modify the rules by running nft."""
        subprocess.run(["nft", *args], check=True)


def run_on_first_host(hosts: BridgedHosts, directory: Path, scenario: Callable[[Node], Awaitable[None]]) -> None:
    """Run a scenario on the first host."""

    async def run_in_namespace() -> None:
        address = hosts.address(0)
        one, two = Greeter("one", address), Greeter("two", address)
        await one.open()
        await two.open()
        try:
            async with plane(directory, host="0.0.0.0") as running:
                (pid,) = running.pids
                await scenario(Node(hosts, running, one, two))
            await eventually(lambda: not Path(f"/proc/{pid}").exists())
            assert Node(hosts, running, one, two).rules() == "", "no nftables rules may remain"
        finally:
            await one.close()
            await two.close()

    in_network(hosts.wrapper(0)[3], lambda: run_async(run_in_namespace(), timeout_s=50))


@pytest.mark.system
def test_nftables_balances_over_local_tasks_and_preserves_client_address(hosts: BridgedHosts, tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        round_robin = IngressConfig(plane=DataPlane.NFT, algorithm=BalanceAlgorithm.ROUND_ROBIN)
        await node.running.show(route(PORT, node.one.backend(), node.two.backend(), ingress=round_robin))
        responses = [await node.probe() for _ in range(6)]
        assert Counter(name for name, _ in responses) == {"one": 3, "two": 3}
        assert {address for _, address in responses} == {node.client_address}
        assert await node.accepted() == 0
        assert node.running.plane.nftables_data_plane.ports == (f"{PORT}/tcp",)

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_nftables_data_plane_does_not_take_over_port_that_another_process_listens_on(
    hosts: BridgedHosts, tmp_path: Path
) -> None:
    async def scenario(node: Node) -> None:
        foreign = Greeter("foreign", "0.0.0.0", PORT)
        await foreign.open()
        await node.running.show(route(PORT, node.one.backend(), ingress=NFT))
        assert (await node.probe())[0] == "foreign"
        assert node.running.plane.nftables_data_plane.ports == ()
        await foreign.close()
        await eventually(lambda: node.running.plane.nftables_data_plane.ports)
        assert await node.probe() == ("one", node.client_address)

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_nftables_data_plane_adds_no_rule_for_address_of_another_host(hosts: BridgedHosts, tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        elsewhere = IngressConfig(plane=DataPlane.NFT, addresses=(node.client_address,))
        await node.running.show(route(PORT, node.one.backend(), ingress=elsewhere))
        assert node.rules() == ""

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_service_cannot_publish_port_that_node_uses(hosts: BridgedHosts, tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        node.running.plane._reserved_ports = frozenset({f"{PORT}/tcp"})
        for ingress in (NFT, IngressConfig()):
            await node.running.show(route(PORT, node.one.backend(), ingress=ingress))
            assert node.running.plane.closed_ports == {f"{PORT}/tcp": "the port is reserved for the node itself"}
            assert node.rules() == ""
        own = Greeter("raft", "0.0.0.0", PORT)
        await own.open()
        assert (await node.probe())[0] == "raft"
        await own.close()

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_nftables_sends_no_new_connections_to_draining_task(hosts: BridgedHosts, tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        await node.running.show(route(PORT, node.one.backend(), node.two.backend(), ingress=NFT))
        await node.running.show(route(PORT, node.one.backend(draining=True), node.two.backend(), ingress=NFT))
        assert node.running.confirmations[-1] == (2, {"one": 1}), (
            "a task with possibly uncounted connections must be reported as busy"
        )
        assert {(await node.probe())[0] for _ in range(5)} == {"two"}
        assert await node.accepted() == 0

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_nftables_port_falls_back_to_userspace_proxy_when_node_has_no_local_task(
    hosts: BridgedHosts, tmp_path: Path
) -> None:
    async def scenario(node: Node) -> None:
        await node.running.show(route(PORT, node.one.backend(node="elsewhere"), ingress=NFT))
        assert await node.probe() == ("one", node.address)
        assert await node.accepted() == 1
        await node.running.show(route(PORT, node.two.backend(), ingress=NFT))
        assert await node.probe() == ("two", node.client_address)
        await node.running.show(route(PORT, node.two.backend(), ingress=IngressConfig()))
        assert await node.probe() == ("two", node.address)
        assert node.rules() == ""

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
@pytest.mark.parametrize("damage", ["flush table", "delete table", "add rule"])
def test_externally_modified_nftables_rules_are_repaired(hosts: BridgedHosts, tmp_path: Path, damage: str) -> None:
    async def scenario(node: Node) -> None:
        node.running.plane.nftables_data_plane._refresh_s = 0.1
        await node.running.show(route(PORT, node.one.backend(), ingress=NFT))
        whole = node.rules()
        rule = ["prerouting", "tcp", "dport", str(PORT), "drop"] if damage == "add rule" else []
        await node.running.show(route(PORT, node.one.backend(), ingress=NFT))
        node.run_nft(*damage.split(), "inet", table_name(NODE), *rule)
        await eventually(lambda: node.rules() == whole)
        assert await node.probe() == ("one", node.client_address)

    run_on_first_host(hosts, tmp_path, scenario)


@pytest.mark.system
def test_nftables_rules_survive_gateway_crash_and_new_gateway_adopts_them(hosts: BridgedHosts, tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        (tmp_path / "other").mkdir()
        crashed = Plane(tmp_path / "other", host=node.address)
        await crashed.plane.start()
        await crashed.show(route(PORT, node.one.backend(), ingress=NFT))
        pid = crashed.pids[0]
        await crashed.plane.detach()
        assert await node.probe() == ("one", node.client_address)
        async with plane(tmp_path / "other", host=node.address) as successor:
            assert await node.probe() == ("one", node.client_address)
            await successor.show(route(PORT, node.two.backend(), ingress=IngressConfig()))
            assert node.rules() == "", "the rules must be removed when no port needs them"
            assert await node.probe() == ("two", node.address)
        await wait_for_exit(pid)

    run_on_first_host(hosts, tmp_path, scenario)


def test_gateway_still_serves_port_and_reports_reason_when_nft_command_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmbus.kit.runtime.host.system_commands._SBIN_PATH", "")
    monkeypatch.setenv("PATH", "/nowhere")

    async def scenario() -> None:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        task = Greeter("one", "127.0.0.1")
        await task.open()
        async with plane(tmp_path, host="localhost") as running:  # nodes may listen on a host name
            await running.show(route(port, task.backend(), ingress=NFT))
            reader, writer = await asyncio.open_connection("localhost", port)
            assert (await reader.readline()).startswith(b"one ")
            writer.close()
            kernel = running.plane.nftables_data_plane
            assert kernel.failure in {"the nft program is not installed", "forwarding ports with nftables needs root"}
            assert kernel.ports == ()
            await running.show(route(port, task.backend(), ingress=IngressConfig(transparent=True)))
            assert kernel.failure == "", "the failure must clear when no port needs nft"
            await eventually(lambda: running.plane.names.failure)
            await running.show(route(port, task.backend(), ingress=IngressConfig()))
            assert running.plane.names.failure == ""
        await task.close()

    run_async(scenario())
