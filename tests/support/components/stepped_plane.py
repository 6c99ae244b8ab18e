"""Two data plane workers, their tasks, and their clients in one thread, with a clock that the test advances."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget, RandomSource
from swarmbus.gateway.core.load_balancing.traffic_reports import build_row
from swarmbus.gateway.plane.messages import MESH, HeldClientsReport, PortSettings, RouteScaling
from swarmbus.gateway.plane.ports import PublishedPortTable
from swarmbus.gateway.plane.transport.loop import READ, EpollEventLoop
from swarmbus.kit.messages.service_load import ServiceTraffic
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.nodes.data_plane import HOST, identity
from tests.support.seeds import SEED
from tests.support.waiting import scaled

HTTP = PortSettings(http_head_bytes_max=8192, upgrades=["echo"])
TCP = PortSettings()
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: (\d+)")


class ManualClock(SystemClock):
    time = 1000.0

    def monotonic(self) -> float:
        return self.time


class WebTask:
    """Responds with its name, except to the paths /hang and /upgrade. It refuses connections until ``listen``."""

    def __init__(self, loop: EpollEventLoop, name: str, *, is_canary: bool, is_remote: bool) -> None:
        self.name, self.is_canary, self.is_remote = name, is_canary, is_remote
        self.status = 200
        """The status of its responses, or 0 to close the connection instead."""
        self.reads_bodies = True
        self.accepted = 0
        self.options_index = 0
        self.is_node_down = self.is_standby = False
        self.heads: list[bytes] = []
        self.hanging: list[socket.socket] = []
        self.connections: dict[socket.socket, bytes] = {}
        self._loop = loop
        self.listener = socket.socket()
        self.listener.bind((HOST, 0))

    def listen(self) -> None:
        self.listener.listen(4096)
        self._loop.watch_fd(self.listener.fileno(), self._accept, READ)

    def respond(self, sock: socket.socket, status: int = 200) -> None:
        sock.sendall(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(self.name), self.name.encode()))

    def close(self) -> None:
        for sock in (self.listener, *self.connections):
            sock.close()

    def _accept(self, events: int) -> None:
        sock, _ = self.listener.accept()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.accepted += 1
        self.connections[sock] = b""
        self._loop.watch_fd(sock.fileno(), lambda _: self._read(sock), READ)

    def _read(self, sock: socket.socket) -> None:
        more = b""
        with suppress(ConnectionError):
            more = sock.recv(1 << 16)
        head, end, rest = (self.connections[sock] + more).partition(b"\r\n\r\n")
        length = int(found[1]) if self.reads_bodies and (found := _LENGTH.search(head)) else 0
        if not more or (end and not self.status):
            del self.connections[sock]
            self._loop.close_later(sock)
        elif not end or len(rest) < length:
            self.connections[sock] += more
        else:
            self.connections[sock] = rest[length:]
            self.heads.append(head)
            if b" /hang" in head:
                self.hanging.append(sock)
            elif b" /upgrade" in head:
                sock.sendall(b"HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
            else:
                self.respond(sock, self.status if head.startswith((b"GET ", b"POST ", b"PROXY ")) else 400)


class SteppedPlane:
    """Clients connect to the worker ``near``, which reaches remote tasks through the worker ``far``."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack, self._directory, self._clock = stack, directory, ManualClock()
        self._loop = EpollEventLoop(self._clock)
        self.near, self.far = (PublishedPortTable(self._loop, RandomSource(SEED), 4000) for _ in range(2))
        self.wakes: list[HeldClientsReport] = []
        self.near.connections.awaiting_tasks.held.send_report = self.wakes.append
        self._via = ""
        self._port = self._listen(self.near, "1/tcp")

    def add_task(self, name: str, *, listens: bool = True, is_canary: bool = False, is_remote: bool = False) -> WebTask:
        task = WebTask(self._loop, name, is_canary=is_canary, is_remote=is_remote)
        self._stack.callback(task.close)
        if listens:
            task.listen()
        if is_remote and not self._via:
            root = create_root_ca(SystemClock().wall())
            for table, node in ((self.near, "n1"), (self.far, "n2")):
                table.connections.mesh.set_tls_identity(identity(self._directory / node, root, node))
            self._via = f"{HOST}:{self._listen(self.far, MESH)}"
        return task

    def route(
        self, settings: PortSettings, *tasks: WebTask, draining: Sequence[WebTask] = (), key: str = "", **scaling: Any
    ) -> None:
        """Apply a route in both workers. ``scaling`` has fields of ``RouteScaling``."""
        key = key or ("1/tcp/web" if settings.http_head_bytes_max else "1/tcp")
        for table in (self.far, self.near):
            targets = [
                BackendTarget(
                    task.name,
                    *task.listener.getsockname(),
                    draining=task in draining,
                    local=task.is_remote == (table is self.far),
                    node_id="n2" if task.is_remote else "n1",
                    via=self._via if task.is_remote and table is self.near else "",
                    is_canary=task.is_canary,
                    is_node_down=task.is_node_down,
                    is_standby=task.is_standby,
                    options=settings.task_options[task.options_index] if settings.task_options else None,
                )
                for task in (*tasks, *draining)
            ]
            table.route(key, targets, settings, RouteScaling(**{"service_id": "web", **scaling}))

    def listen(self, key: str, host: str = HOST) -> int:
        """Open another port in the worker ``near``, and return its number."""
        return self._listen(self.near, key, host)

    def connect(self) -> socket.socket:
        client = self._stack.enter_context(socket.create_connection((HOST, self._port)))
        client.setblocking(False)
        return client

    def send(
        self, path: str = "/", *headers: str, client: socket.socket | None = None, body: str = ""
    ) -> socket.socket:
        """Send a request, by default on a new connection, and return the connection."""
        client = client or self.connect()
        lines = [f"{'POST' if body else 'GET'} {path} HTTP/1.1", "Host: shop", *headers]
        client.sendall("\r\n".join([*lines, *[f"Content-Length: {len(body)}"] * bool(body), "", body]).encode())
        return client

    def receive(self, client: socket.socket, step_s: float = 0.0) -> bytes:
        """Return a client's next data, which is empty if it was disconnected. Each iteration takes ``step_s``."""
        self.run_until(lambda: has_data(client), step_s)
        try:
            return client.recv(1 << 16)
        except ConnectionResetError:
            return b""

    def fetch(self, path: str = "/", *headers: str, client: socket.socket | None = None, body: str = "") -> str:
        """Send a request, and return the response in the form ``STATUS BODY``."""
        response = self.receive(self.send(path, *headers, client=client, body=body)).decode()
        return response[9:13] + response.partition("\r\n\r\n")[2].strip()

    def take_row(self, service: str = "web") -> ServiceTraffic | None:
        assert not self.far.take_traffic_samples(), "a gateway must not count the requests that it relays"
        sample = self.near.take_traffic_samples().get(service)
        return sample and build_row(ServiceId(service), sample)

    def advance(self, seconds: float = 0.0, step_s: float = 0.25) -> None:
        """Handle the pending events, and then let time pass."""
        for _ in range(10):
            self._loop.turn(0.0)
        for _ in range(round(seconds / step_s)):
            self._clock.time += step_s
            for _ in range(4):
                self._loop.turn(0.0)

    def run_until(self, condition: Callable[[], object], step_s: float = 0.0) -> float:
        """Run the workers until a condition holds, and return how far their clock has advanced."""
        start, deadline = self._clock.time, SystemClock().monotonic() + scaled(10.0)
        while not condition():
            assert SystemClock().monotonic() < deadline, "timed out waiting for the condition"
            self._clock.time += step_s
            self._loop.turn(0.0)
        return self._clock.time - start

    def close(self) -> None:
        """Abort all connections, and check that no handler failed and no request is still counted."""
        for table in (self.near, self.far):
            table.end(listening=True)
            for flow in list(table.connections.flows):
                flow.abort()
        self.advance(200.0, step_s=50.0)
        self.near.take_traffic_samples()
        self._loop.stop()
        self._loop.run()
        assert not self._loop.faults
        assert not self.near.take_traffic_samples()
        assert not any(target.open for target in (*self.near.list_backends(), *self.far.list_backends()))
        assert not self.near.connections.task_pool.count

    def _listen(self, table: PublishedPortTable, key: str, host: str = HOST) -> int:
        sock = socket.create_server((host, 0), backlog=4096)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        table.listen(f"{key}@{host}", sock)
        return int(sock.getsockname()[1])


def has_data(client: socket.socket) -> bool:
    """Return whether a client has received data or was disconnected."""
    try:
        client.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True
    return True


@contextmanager
def stepped_plane(directory: Path) -> Iterator[SteppedPlane]:
    with ExitStack() as stack:
        plane = SteppedPlane(stack, directory)
        try:
            yield plane
        finally:
            plane.close()
