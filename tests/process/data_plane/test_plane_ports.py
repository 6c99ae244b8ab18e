"""Tests the options of a published port: listen addresses, balancing rules, timeouts, and connection limits."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.proxy_protocol import HEADER_BYTES_MAX, SIGNATURE, Address, encode, parse
from swarmbus.gateway.shell.data_plane_workers import TOO_MANY_PORTS
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import BalanceAlgorithm, Protocol, ProxyVersion
from tests.support.hosts import netns
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, Plane, PlaneClient, backend, plane, request_once, route, serving, tasks
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

LOOPBACK_NETWORK = "127.0.0.0/8"
CLIENT = Address("203.0.113.9", 50123)
DESTINATION = Address("198.51.100.1", 443)


@asynccontextmanager
async def header_echo_task() -> AsyncIterator[int]:
    """Run a task that responds with the PROXY header that it received, and then with the first line after it."""

    async def echo_header(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = b""
        while (header := parse(data)) is None:
            data += await reader.readexactly(1)
        line = await reader.readline()
        writer.write(f"{header.source} {line.decode()}".encode())
        await writer.drain()

    async with serving(echo_header) as port:
        yield port


async def send_chunks(port: int, *chunks: bytes) -> bytes:
    """Send these chunks one at a time, and return the whole response."""
    visitor = await PlaneClient.connect(port)
    try:
        for data in chunks:
            visitor.writer.write(data)
            await visitor.writer.drain()
            await asyncio.sleep(0)
        return await visitor.reader.readline()
    finally:
        await visitor.disconnect()


@pytest.mark.parametrize("version", [ProxyVersion.V1, ProxyVersion.V2])
def test_task_receives_proxy_header(tmp_path: Path, version: ProxyVersion) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, header_echo_task() as task_port:
            await running.show(route(port, backend("a", task_port), ingress=IngressConfig(proxy_to=version)))
            visitor = await PlaneClient.connect(port)
            own = Address(*visitor.writer.get_extra_info("sockname"))
            visitor.writer.write(b"hello\n")
            assert await visitor.reader.readline() == f"{own} hello\n".encode()
            await visitor.disconnect()

    run_async(scenario())


def test_http_task_receives_proxy_header_only_before_first_request(tmp_path: Path) -> None:
    async def echo_header(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        header = await reader.readline()
        for _ in range(2):
            first = (await reader.readuntil(b"\r\n\r\n")).partition(b"\r\n")[0]
            body = header.rstrip() + b"; " + first + b"\n"
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)

    async def scenario() -> None:
        port = free_port()
        ingress = IngressConfig(http=HttpConfig(), proxy_to=ProxyVersion.V1)
        async with plane(tmp_path) as running, serving(echo_header) as task_port:
            await running.show(route(port, backend("a", task_port), ingress=ingress))
            visitor = await PlaneClient.connect(port)
            own = visitor.writer.get_extra_info("sockname")[1]
            for path in ("/first", "/second"):
                visitor.writer.write(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
                assert b" 200 " in await visitor.reader.readuntil(b"\r\n\r\n")
                expected = f"PROXY TCP4 {HOST} {HOST} {own} {port}; GET {path} HTTP/1.1\n"
                assert await visitor.reader.readline() == expected.encode()
            await visitor.disconnect()

    run_async(scenario())


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_proxy_protocol_header_from_trusted_balancer_is_forwarded_without_duplicate(
    tmp_path: Path, version: str
) -> None:
    async def scenario() -> None:
        port = free_port()
        ingress = IngressConfig(proxy_from=(LOOPBACK_NETWORK,), proxy_to=ProxyVersion.V2)
        header = encode(version, CLIENT, DESTINATION)
        async with plane(tmp_path) as running, header_echo_task() as task_port:
            await running.show(route(port, backend("a", task_port), ingress=ingress))
            expected = f"{CLIENT} hello\n".encode()
            assert await send_chunks(port, header + b"hello\n") == expected
            assert await send_chunks(port, *[bytes([byte]) for byte in header], b"hel", b"lo\n") == expected

    run_async(scenario())


def test_proxy_protocol_header_from_trusted_balancer_is_stripped_when_task_expects_none(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(
                route(port, task.backend(), ingress=IngressConfig(proxy_from=("10.0.0.0/8", LOOPBACK_NETWORK)))
            )
            assert await send_chunks(port, encode("v1", CLIENT, DESTINATION), b"hello\n") == b"a:hello\n"

    run_async(scenario())


def test_proxy_protocol_header_from_untrusted_source_is_forwarded_as_ordinary_data(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend(), ingress=IngressConfig(proxy_from=("10.0.0.0/8",))))
            header = encode("v1", CLIENT, DESTINATION)
            assert await send_chunks(port, header) == b"a:" + header

    run_async(scenario())


@pytest.mark.parametrize("payload", [b"GET / HTTP/1.1\r\n", b"PROXY me\r\n", SIGNATURE + b"\xff" * HEADER_BYTES_MAX])
def test_trusted_balancer_is_disconnected_after_invalid_proxy_protocol_header(tmp_path: Path, payload: bytes) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend(), ingress=IngressConfig(proxy_from=(LOOPBACK_NETWORK,))))
            with contextlib.suppress(ConnectionResetError):  # the gateway may close with unread data
                assert await send_chunks(port, payload) == b""
            assert await send_chunks(port, encode("v1", CLIENT, DESTINATION), b"hello\n") == b"a:hello\n"

    run_async(scenario())


def test_connection_times_out_when_proxy_protocol_header_is_incomplete(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend(), ingress=IngressConfig(proxy_from=(LOOPBACK_NETWORK,))))
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"PROXY TCP4 ")
            with contextlib.suppress(ConnectionResetError):
                async with asyncio.timeout(scaled(5.0)):
                    assert await visitor.reader.read() == b""
            await visitor.disconnect()

    run_async(scenario())


def test_idle_connection_is_closed_on_both_sides_and_busy_one_stays(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend(), ingress=IngressConfig(idle_timeout_s=scaled(1.0))))
            idle, busy = await PlaneClient.connect(port), await PlaneClient.connect(port)
            await idle.send_line()
            ended = asyncio.ensure_future(idle.reader.read())
            while not ended.done():
                assert await busy.send_line() == "a"
                await asyncio.sleep(0.05)
            assert await ended == b""
            await eventually(lambda: len(task._open) == 1)
            await idle.disconnect()
            await busy.disconnect()

    run_async(scenario())


def test_port_at_connection_limit_queues_new_clients_without_affecting_other_ports(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, other_port = free_port(), free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            limited = route(port, task.backend(), ingress=IngressConfig(connections_max=2))
            await running.show(limited, route(other_port, task.backend()))
            inside = [await PlaneClient.connect(port) for _ in range(2)]
            for visitor in inside:
                await visitor.send_line()
            waiting = await PlaneClient.connect(port)
            response = asyncio.ensure_future(waiting.send_line())
            assert await request_once(other_port) == "a"
            assert not response.done()
            await inside[0].disconnect()
            assert await response == "a"
            for visitor in (inside[1], waiting):
                await visitor.disconnect()

    run_async(scenario())


def test_hash_balancing_sends_client_to_same_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, workers=2) as running, tasks(*"abcdef") as tasks_:
            ingress = IngressConfig(algorithm=BalanceAlgorithm.MAGLEV)
            await running.show(route(port, *[task.backend() for task in tasks_], ingress=ingress))
            assert len({await request_once(port) for _ in range(30)}) == 1

    run_async(scenario())


def test_local_tasks_are_preferred_when_configured(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("near", "far") as (near, far):
            far_backend = backend("far", far.port, node="n2")
            await running.show(route(port, near.backend(), far_backend, ingress=IngressConfig(local_first=True)))
            assert {await request_once(port) for _ in range(30)} == {"near"}

    run_async(scenario())


def test_port_listens_only_on_configured_addresses(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            ingress = IngressConfig(addresses=("127.0.0.2", "127.0.0.3", "203.0.113.77"))
            await running.show(route(port, task.backend(), ingress=ingress))
            for host in ("127.0.0.2", "127.0.0.3"):
                visitor = await PlaneClient.connect(port, host)
                assert await visitor.send_line() == "a"
                await visitor.disconnect()
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert not running.plane.closed_ports, "another node's address must not be reported as a failure"
            await running.show(route(port, task.backend()))
            assert await request_once(port) == "a"
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port, "127.0.0.2")

    run_async(scenario())


@pytest.mark.system
def test_gateway_serves_floating_ip_address_as_soon_as_it_moves_to_node(tmp_path: Path) -> None:
    """This is how a standby load balancer takes over an address when the primary fails."""

    async def scenario(hosts: BridgedHosts, address: str) -> None:
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(80, task.backend(), ingress=IngressConfig(addresses=(address, "fd77::9"))))
            hosts.add_address(0, address, 24)
            hosts.add_address(0, "fd77::9", 64)
            for floating_address in (address, "fd77::9"):
                await eventually(
                    lambda floating_address=floating_address: (
                        (f"80/tcp@{floating_address}", 0) in running.plane._listeners
                    )
                )
                visitor = await PlaneClient.connect(80, floating_address)
                assert await visitor.send_line() == "a"
                await visitor.disconnect()

    if why_not := netns.unavailable_reason():
        pytest.skip(why_not)
    with BridgedHosts(1) as hosts:
        in_network(hosts.namespace(0), lambda: run_async(scenario(hosts, "10.77.0.99")))


def test_published_port_stays_closed_when_listener_limit_is_reached(tmp_path: Path) -> None:
    async def scenario() -> None:
        first, second = free_port(), free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            running.plane.listeners_max = 1 + len(running.plane._listeners)
            await running.show(route(first, task.backend()), route(second, task.backend()))
            assert await request_once(first) == "a", "the port that was published first must stay open"
            assert running.plane.closed_ports == {f"{second}/tcp": TOO_MANY_PORTS}
            await running.show(route(second, task.backend()))
            assert await request_once(second) == "a"

    run_async(scenario())


def test_published_port_stays_closed_on_node_that_is_not_selected_to_serve_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend(), nodes=(NodeId("n2"),)))
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)
            assert not running.plane.closed_ports
            await running.show(route(port, task.backend(), nodes=(NodeId("n1"), NodeId("n2"))))
            assert await request_once(port) == "a"

    run_async(scenario())


def test_wildcard_listener_serves_ipv4_and_ipv6(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, host="0.0.0.0") as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()))
            for host in ("127.0.0.1", "::1"):
                visitor = await PlaneClient.connect(port, host)
                assert await visitor.send_line() == "a"
                await visitor.disconnect()

    run_async(scenario())


def test_ipv6_client_reaches_task_of_either_family_and_keeps_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, host="::1") as running, header_echo_task() as task_port:
            ingress = IngressConfig(proxy_to=ProxyVersion.V2)
            await running.show(route(port, backend("a", task_port), ingress=ingress))
            visitor = await PlaneClient.connect(port, "::1")
            own = Address(*visitor.writer.get_extra_info("sockname")[:2])
            visitor.writer.write(b"hello\n")
            assert await visitor.reader.readline() == f"{own} hello\n".encode()
            await visitor.disconnect()

    run_async(scenario())


# -- UDP


class UdpTask(asyncio.DatagramProtocol):
    """Echoes each datagram with its name as a prefix, and records the source addresses."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.peers: list[tuple[str, int]] = []
        self.closed = asyncio.Event()

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set()

    def use(self, transport: asyncio.DatagramTransport) -> None:
        """Attach the task to its socket."""
        self.transport = transport
        self.port: int = transport.get_extra_info("sockname")[1]

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.peers.append(addr)
        self.transport.sendto(self.name.encode() + b":" + data, addr)


@asynccontextmanager
async def udp_tasks(*names: str, host: str = HOST) -> AsyncIterator[list[UdpTask]]:
    """Run one UDP task for each name."""
    running = [UdpTask(name) for name in names]
    loop = asyncio.get_running_loop()
    for task in running:
        transport, _ = await loop.create_datagram_endpoint(lambda task=task: task, (host, 0))  # type: ignore[misc]
        task.use(transport)
    try:
        yield running
    finally:
        for task in running:
            task.transport.close()
            await task.closed.wait()


class UdpVisitor:
    """A client with one UDP socket."""

    def __init__(self, port: int, host: str = HOST) -> None:
        self.sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.setblocking(False)
        self.sock.connect((host, port))

    async def request(self, data: bytes = b"hello") -> str:
        """Send a datagram, and return the name of the task that responded. Retries on timeout, as UDP clients do."""
        loop = asyncio.get_running_loop()
        for _ in range(20):
            try:
                await loop.sock_sendall(self.sock, data)
                response = await asyncio.wait_for(loop.sock_recv(self.sock, 65535), 0.5)
            except TimeoutError, ConnectionRefusedError:
                continue
            name, _, echoed = response.partition(b":")
            assert echoed == data
            return name.decode()
        raise AssertionError("no response")


@asynccontextmanager
async def udp_visitors(port: int, count: int = 1, host: str = HOST) -> AsyncIterator[list[UdpVisitor]]:
    """Create UDP clients."""
    found = [UdpVisitor(port, host) for _ in range(count)]
    try:
        yield found
    finally:
        for visitor in found:
            visitor.sock.close()


async def show_udp(
    running: Plane, port: int, *udp_backends: UdpTask, draining: tuple[str, ...] = (), addr: str = HOST
) -> None:
    backends = [backend(task.name, task.port, draining=task.name in draining, addr=addr) for task in udp_backends]
    await running.show(route(port, *backends, protocol=Protocol.UDP))


def test_udp_clients_are_balanced_and_stay_with_their_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, workers=2) as running, udp_tasks(*"abcd") as tasks_:
            await show_udp(running, port, *tasks_)
            async with udp_visitors(port, 30) as visitors:
                firsts = [await visitor.request() for visitor in visitors]
                assert len(set(firsts)) >= 3
                for visitor, first in zip(visitors, firsts, strict=True):
                    assert await visitor.request() == first
            assert len({peer for task in tasks_ for peer in task.peers}) == 30, "one socket for each client"

    run_async(scenario())


def test_udp_client_switches_to_new_task_when_its_task_drains(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, udp_tasks("old", "new") as (old, new):
            await show_udp(running, port, old)
            async with udp_visitors(port) as (visitor,):
                assert await visitor.request() == "old"
                await show_udp(running, port, old, new, draining=("old",))
                assert await visitor.request() == "new"
                await eventually(lambda: running.confirmations[-1][1].get("old", 0) == 0)

    run_async(scenario())


def test_udp_clients_fail_over_when_task_is_dead(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, udp_tasks("dead", "well") as (dead, well):
            dead.transport.close()
            await show_udp(running, port, dead, well)
            async with udp_visitors(port, 10) as visitors:
                assert {await visitor.request() for visitor in visitors} == {"well"}

    run_async(scenario())


def test_large_datagrams_and_ipv6_are_forwarded(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, host="::1") as running, udp_tasks("six", host="::1") as (task,):
            await show_udp(running, port, task, addr="::1")
            async with udp_visitors(port, host="::1") as (visitor,):
                assert await visitor.request(b"x" * 60_000) == "six"

    run_async(scenario())


def test_udp_reply_comes_from_requested_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, host="0.0.0.0") as running, udp_tasks("a") as (task,):
            await show_udp(running, port, task)
            for host in (HOST, "127.0.0.5", "::1"):
                async with udp_visitors(port, host=host) as (visitor,):
                    assert await visitor.request() == "a"

    run_async(scenario())


def test_reopened_udp_port_serves_all_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, udp_tasks("old", "new") as (old, new):
            await show_udp(running, port, old)
            async with udp_visitors(port) as (early,), udp_visitors(port, 30) as visitors:
                assert await early.request() == "old"
                await running.show()
                await show_udp(running, port, new)
                for visitor in visitors:
                    visitor.sock.send(b"hello")
                    async with asyncio.timeout(scaled(5.0)):
                        assert await asyncio.get_running_loop().sock_recv(visitor.sock, 100) == b"new:hello"

    run_async(scenario())


def test_idle_udp_sessions_expire(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, udp_tasks("a") as (task,):
            ingress = IngressConfig(idle_timeout_s=scaled(1.0))
            await running.show(route(port, backend("a", task.port), protocol=Protocol.UDP, ingress=ingress))
            async with udp_visitors(port, 5) as visitors:
                for visitor in visitors:
                    await visitor.request()
                (counts,) = await running.plane.collect_counters()
                assert counts.worker["open"] == 5
                async with asyncio.timeout(scaled(5.0)):
                    while counts.worker["open"]:
                        (counts,) = await running.plane.collect_counters()
                assert await visitors[0].request() == "a"

    run_async(scenario())
