"""Tests that a data plane worker survives any message sequence and any connection fault, and is replaced if it hangs.

``TEST_SEED`` replays a message sequence, and ``PLANE_STEPS`` makes it longer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import select
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmbus.gateway.plane.channel import WorkerControlChannel
from swarmbus.gateway.plane.messages import (
    BackendEndpoint,
    DrainCommand,
    HealthRequest,
    ListenCommand,
    ListenerHandoffComplete,
    Message,
    PortRoute,
    PortSettings,
    RouteTableUpdate,
    StopListeningCommand,
    WorkerHealthReport,
    WorkerHello,
)
from swarmbus.gateway.shell import data_plane_process
from swarmbus.gateway.shell.listeners import create_listening_socket
from swarmbus.kit.model.networking.route_costs import TASK_PORTS
from swarmbus.kit.model.states import Protocol
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import (
    HOST,
    PlaneClient,
    backend,
    is_zombie,
    plane,
    request_once,
    route,
    serving,
    tasks,
    wait_for_exit,
)
from tests.support.running import run_async
from tests.support.seeds import SEED
from tests.support.waiting import DEADLINE_S, eventually, scaled

STEPS = int(os.environ.get("PLANE_STEPS", "600"))
CHECK_EVERY_STEPS = 25


class FakeGateway:
    """Sends a worker arbitrary messages in any order, including some that no gateway would send."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "plane.sock"
        data_plane_process.start_worker(self.path, 0, orphan_s=5.0)
        self.serial = 0
        self.pid = 0
        self._channel: WorkerControlChannel | None = None
        self.call()

    def call(self) -> None:
        """Connect as a new gateway."""
        sock = data_plane_process.connect_to_worker(self.path)
        assert sock is not None, "the worker is not listening"
        if self._channel is not None:
            self._channel.close()
        self._channel = WorkerControlChannel(sock)
        self._received = {}
        self.pid = self.receive(WorkerHello).pid
        self.receive(ListenerHandoffComplete)

    def send(self, message: Message, listener: socket.socket | None = None) -> None:
        self._channel.send(message, listener)

    def receive[Kind](self, kind: type[Kind]) -> Kind:
        """Wait for and return the latest message of a type."""
        while kind not in self._received:
            assert select.select([self._channel.sock], [], [], DEADLINE_S)[0], f"no {kind.__name__}: the worker hangs"
            for message, listener in self._channel.receive():
                if listener is not None:
                    listener.close()
                self._received[type(message)] = message
        return self._received.pop(kind)

    def show(self, *routes: PortRoute, removed: tuple[str, ...] = (), full: bool = False) -> None:
        self.serial += 1
        self.send(RouteTableUpdate(self.serial, full, list(routes), list(removed)))

    def health(self) -> WorkerHealthReport:
        self.send(HealthRequest())
        return self.receive(WorkerHealthReport)

    async def end(self) -> None:
        """Kill the worker, even if it hangs."""
        self._channel.close()
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        await wait_for_exit(self.pid)


@asynccontextmanager
async def worker(directory: Path) -> AsyncIterator[FakeGateway]:
    """Run a worker, and yield a fake gateway that is connected to it."""
    gateway = FakeGateway(directory)
    try:
        yield gateway
    finally:
        await gateway.end()


class Fuzzer:
    """Generates random messages and clients for a few ports that are opened and closed."""

    def __init__(self, gateway: FakeGateway, rng: random.Random) -> None:
        self.gateway, self.rng = gateway, rng
        self.port_keys = [f"{free_port()}/{kind}" for kind in ("tcp", "udp") * 3]
        self.keys = [
            *self.port_keys,
            *(f"{port_key}/{service}" for port_key in self.port_keys[::2] for service in "ab"),
        ]
        self.clients: list[socket.socket] = []
        self.listeners: dict[str, socket.socket] = {}
        """Listeners are retained and resent, as gateways do with their copies."""

    def step(self) -> None:
        steps = (self.listen, self.unlisten, self.route, self.unroute, self.client, self.client, self.call)
        self.rng.choices(steps, (4, 3, 4, 4, 6, 2, 0.3))[0]()

    def listen(self) -> None:
        port_key = self.rng.choice(self.port_keys)
        if port_key not in self.listeners:
            port, _, protocol = port_key.partition("/")
            self.listeners[port_key] = create_listening_socket(HOST, int(port), Protocol(protocol))
        self.gateway.send(ListenCommand(f"{port_key}@{HOST}"), self.listeners[port_key])

    def unlisten(self) -> None:
        port_key = self.rng.choice(self.port_keys)
        self.gateway.send(StopListeningCommand(f"{port_key}@{HOST}"))
        if port_key in self.listeners and self.rng.random() < 0.5:
            self.listeners.pop(port_key).close()

    def route(self) -> None:
        keys = self.rng.sample(self.keys, self.rng.randrange(4))
        gone_keys = self.rng.sample(self.keys, self.rng.randrange(3))
        self.gateway.show(*map(self._route, keys), removed=tuple(gone_keys), full=self.rng.random() < 0.1)

    def unroute(self) -> None:
        self.gateway.show(removed=tuple(self.rng.sample(self.keys, self.rng.randrange(1, 4))))

    def client(self) -> None:
        port, _, protocol = self.rng.choice(self.port_keys).partition("/")
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM)
        client.setblocking(False)
        client.connect_ex((HOST, int(port)))
        with contextlib.suppress(OSError):  # the port may not be listening
            client.send(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        self.clients.append(client)
        if len(self.clients) > 20:
            self.clients.pop(self.rng.randrange(20)).close()

    def call(self) -> None:
        self.gateway.call()

    def _route(self, key: str) -> PortRoute:
        endpoints = [
            BackendEndpoint(
                f"t{number}", HOST, self.rng.choice((1, int(self.port_keys[0].partition("/")[0]))), number == 3
            )
            for number in self.rng.sample(range(4), self.rng.randrange(4))
        ]
        http = 4096 if "tcp" in key and self.rng.random() < 0.3 else 0
        return PortRoute(key, endpoints, PortSettings(http_head_bytes_max=http, tls_ends=self.rng.random() < 0.1))


def test_proxy_worker_survives_random_sequences_of_control_messages(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with worker(tmp_path) as gateway:
            pid, fuzzer = gateway.pid, Fuzzer(gateway, random.Random(SEED))
            for number in range(STEPS):
                fuzzer.step()
                if number % CHECK_EVERY_STEPS == 0:
                    assert gateway.health().faults == 0, (
                        f"TEST_SEED={SEED}: {data_plane_process.last_log_lines(gateway.path)}"
                    )
            assert gateway.health().faults == 0, f"TEST_SEED={SEED}: {data_plane_process.last_log_lines(gateway.path)}"
            assert gateway.pid == pid
            for sock in (*fuzzer.clients, *fuzzer.listeners.values()):
                sock.close()

    run_async(scenario(), timeout_s=30.0 + STEPS / 20)


def test_data_plane_exception_closes_only_affected_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        good, bad = free_port(), free_port()
        async with worker(tmp_path) as gateway:
            async with tasks("a") as (task,):
                for port, task_port in ((good, task.port), (bad, 70_000)):
                    gateway.show(
                        PortRoute(f"{port}/tcp", [BackendEndpoint("t", HOST, task_port, False)], PortSettings())
                    )
                    with create_listening_socket(HOST, port, Protocol.TCP) as listener:
                        gateway.send(ListenCommand(f"{port}/tcp@{HOST}"), listener)
                visitor = await PlaneClient.connect(good)
                assert await visitor.send_line() == "a"
                unlucky = await PlaneClient.connect(bad)
                assert await unlucky.reader.read() == b""
                await unlucky.disconnect()
                assert await visitor.send_line() == "a"
                await visitor.disconnect()
            assert gateway.health().faults == 1
            assert "OverflowError" in data_plane_process.last_log_lines(gateway.path)

    run_async(scenario())


def test_unresponsive_worker_is_replaced_and_reported(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path, silent_s=scaled(1.0)) as running, tasks("a") as (task,):
            await running.show(route(port, task.backend()))
            (pid,) = running.pids
            os.kill(pid, signal.SIGSTOP)
            await wait_for_exit(pid)
            await eventually(lambda: running.pids not in ([0], [pid]))
            assert await request_once(port) == "a"
            (problem,) = running.plane.problems.found
            assert (problem.port, "stopped responding" in problem.cause) == ("", True)

    run_async(scenario())


def test_task_listening_only_on_loopback_is_reachable_through_published_port(tmp_path: Path) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"here:" + await reader.readline())

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, serving(greet, free_port(TASK_PORTS)) as task_port:
            task_backend = backend("t", task_port, addr="127.0.0.2")
            await running.show(route(port, task_backend))
            assert [await request_once(port) for _ in range(3)] == ["here"] * 3
            counts = await running.counts("t", port)
            assert (counts["connections"], counts["failures"]) == (3, 0)

    run_async(scenario())


def test_datagrams_reach_loopback_only_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with worker(tmp_path) as gateway:
            with (
                socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as task,
                socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client,
                create_listening_socket(HOST, port, Protocol.UDP) as listener,
            ):
                task.bind((HOST, 0))
                end = BackendEndpoint("t", "127.0.0.2", task.getsockname()[1], False, loopback=HOST)
                gateway.show(PortRoute(f"{port}/udp", [end], PortSettings()))
                gateway.send(ListenCommand(f"{port}/udp@{HOST}"), listener)
                client.connect((HOST, port))
                for _ in range(20):  # the first datagram reveals that the other address has no listener
                    client.send(b"hello")
                    if select.select([task], [], [], 0.5)[0]:
                        break
                assert task.recv(10) == b"hello"

    run_async(scenario())


def test_worker_exits_when_its_listener_is_shut_down_externally(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with worker(tmp_path) as gateway:
            with create_listening_socket(HOST, port, Protocol.TCP) as listener:
                gateway.send(ListenCommand(f"{port}/tcp@{HOST}"), listener)
                gateway.health()
                listener.shutdown(socket.SHUT_RDWR)
            assert gateway.health().faults == 0
            gateway.send(DrainCommand(0.1))
            await eventually(lambda: is_zombie(gateway.pid))

    run_async(scenario())


def test_data_plane_worker_reports_why_port_could_not_serve_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, secure = free_port(), free_port()
        async with worker(tmp_path) as gateway:
            with create_listening_socket(HOST, port, Protocol.TCP) as listener:
                gateway.send(ListenCommand(f"{port}/tcp@{HOST}"), listener)
            port_key, key, ordered = f"{port}/tcp", f"{secure}/tcp/shop", f"{secure}/tcp/blog"
            gateway.show(
                PortRoute(port_key, [BackendEndpoint("t", HOST, 1, False)], PortSettings()),
                PortRoute(key, [], PortSettings(is_tls=True, tls_ends=True, tls_pem="no certificate")),
                PortRoute(ordered, [], PortSettings(is_tls=True, tls_ends=True)),
            )
            visitor = await PlaneClient.connect(port)
            assert await visitor.reader.read() == b""
            await visitor.disconnect()
            unserved = gateway.health().unserved
            assert unserved.pop(port_key) == f"no task responds: nothing is listening on {HOST}:1"
            assert unserved.pop(key).startswith("the certificate in its secret is invalid: ")
            assert not unserved
            async with tasks("a") as (task,):
                gateway.show(
                    PortRoute(port_key, [BackendEndpoint("t", HOST, task.port, False)], PortSettings()),
                    removed=(key, ordered),
                )
                assert await request_once(port) == "a"
                assert gateway.health().unserved == {}

    run_async(scenario())
