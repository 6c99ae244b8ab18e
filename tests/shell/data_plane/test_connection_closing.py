"""Tests how data plane connections close, and what clients see when a task's host fails, using a controlled clock."""

from __future__ import annotations

import os
import select
import shutil
import socket
import ssl
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.tls_stream import TlsStream, create_server_tls_context
from swarmbus.kit.runtime.clock import SystemClock
from tests.shell.data_plane.test_data_plane_worker import HTTP, Node
from tests.shell.data_plane.test_silent_clients import StoppedClock
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.data_plane import HOST, identity

TURNS_MAX = 500
RESET = struct.pack("ii", 1, 0)
GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Scene:
    """Two nodes, clients of the first node, and a task's listening socket."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._clock = StoppedClock()
        self.near, self.far = Node(self._clock), Node(self._clock)
        self.task_listener = stack.enter_context(socket.create_server((HOST, 0)))
        self.port = 0
        stack.callback(self._end)

    def _end(self) -> None:
        for node in (self.near, self.far):
            node.ports.end(listening=True)
            for flow in list(node.ports.connections.flows):
                flow.abort()
        self.turn(100.0)
        for node in (self.near, self.far):
            assert not node.loop.faults
            assert not any(target.open for target in node.ports.list_backends())
            node.loop.stop()
            node.loop.run()

    def identify(self, directory: Path, far: str = "n2") -> None:
        """Give both nodes certificates from the same cluster."""
        root = create_root_ca(SystemClock().wall())
        for node, name in ((self.near, "n1"), (self.far, far)):
            node.ports.connections.mesh.set_tls_identity(identity(directory / name, root, name))

    def route(self, settings: PortSettings, *targets: BackendTarget) -> None:
        """Publish tasks on the first node. The default is the task at the listening socket."""
        key = "1/tcp/web" if settings.http_head_bytes_max else "1/tcp"
        own = BackendTarget("own", *self.task_listener.getsockname(), local=True, node_id="n1")
        if not self.port:
            self.port = self.near.publish(key, own, settings)
        self.near.ports.route(key, list(targets) or [own], settings)

    def connect_client(self, data: bytes) -> socket.socket:
        """Connect a client and send data."""
        client = self._stack.enter_context(socket.create_connection((HOST, self.port)))
        client.sendall(data)
        return client

    def accept_task_connection(self) -> socket.socket:
        """Return the next connection that the task accepts."""
        self.wait_readable(self.task_listener)
        task, _ = self.task_listener.accept()
        return self._stack.enter_context(task)

    def turn(self, seconds: float = 0.0) -> None:
        """Advance the clock and run everything that is due."""
        self._clock.time += seconds
        for _ in range(5):
            self.near.loop.turn(0.001)
            self.far.loop.turn(0.001)

    def wait_readable(self, sock: socket.socket, step_s: float = 0.0) -> None:
        for _ in range(TURNS_MAX):
            if select.select([sock], [], [], 0)[0]:
                return
            self.turn(step_s)
        raise AssertionError("nothing was received")

    def relay(self, sender: socket.socket, receiver: socket.socket, data: bytes, end: bytes = b"") -> None:
        """Send data from one socket, and read it from the other up to ``end``."""
        sender.sendall(data)
        self.receive_until(receiver, end or data)

    def receive_until(self, receiver: socket.socket, end: bytes) -> None:
        received = b""
        while not received.endswith(end):
            self.wait_readable(receiver)
            more = receiver.recv(4096)
            assert more, f"connection closed after {received!r}"
            received += more


@pytest.fixture
def scene() -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(stack)


def test_upgraded_connection_stays_open_while_active(scene: Scene) -> None:
    scene.route(HTTP._replace(idle_timeout_s=60.0, answer_timeout_s=10.0, upgrades=["echo"]))
    client = scene.connect_client(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
    task = scene.accept_task_connection()
    scene.receive_until(task, b"\r\n\r\n")
    switch = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
    scene.relay(task, client, switch, b"\r\n\r\n")
    for _ in range(10):
        scene.turn(30.0)
        scene.relay(client, task, b"ping")
        scene.relay(task, client, b"pong")
    scene.turn(60.0)
    scene.turn(60.0)
    assert client.recv(1) == b""


def test_half_closed_client_gets_reset_when_task_response_is_truncated(scene: Scene) -> None:
    scene.route(PortSettings())
    client = scene.connect_client(b"question")
    client.shutdown(socket.SHUT_WR)
    task = scene.accept_task_connection()
    scene.receive_until(task, b"question")
    scene.relay(task, client, b"half an ans")
    task.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    task.close()
    scene.wait_readable(client)
    with pytest.raises(ConnectionResetError):
        client.recv(1)


@pytest.mark.parametrize("settings", [PortSettings(), HTTP], ids=["tcp", "http"])
def test_early_http_response_is_delivered_before_request_body_is_fully_sent(
    scene: Scene, settings: PortSettings
) -> None:
    scene.route(settings)
    client = scene.connect_client(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 200000\r\n\r\n")
    task = scene.accept_task_connection()
    scene.receive_until(task, b"\r\n\r\n")
    client.sendall(b"x" * 200_000)
    task.sendall(b"HTTP/1.1 413 Too Much\r\nContent-Length: 2\r\n\r\nno")
    task.close()
    scene.wait_readable(client)
    assert client.recv(4096).startswith(b"HTTP/1.1 413 ")


def test_tls_shutdown_waits_for_buffer_space() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        theirs.setblocking(False)
        client = context.wrap_socket(theirs, do_handshake_on_connect=False)
        ours.setblocking(False)
        stream = TlsStream(ours, create_server_tls_context(web_certificate("a").decode(), for_http=False))
        for side in (client.do_handshake, stream.handshake, client.do_handshake, stream.handshake):
            with suppress(BlockingIOError, ssl.SSLWantReadError):
                side()
        for size in (1 << 16, 1):
            with suppress(BlockingIOError):
                while True:
                    os.write(stream.fileno(), bytes(size))
        with pytest.raises(BlockingIOError):
            stream.shutdown(socket.SHUT_WR)
        with suppress(BlockingIOError):
            while True:
                os.read(client.fileno(), 1 << 16)
        stream.shutdown(socket.SHUT_WR)
        assert os.read(client.fileno(), 100), "the client must receive close_notify"
        stream.close()
        client.close()


def test_client_gets_reset_when_node_shutdown_truncates_response_of_unknown_length(scene: Scene) -> None:
    scene.route(HTTP)
    client = scene.connect_client(b"GET / HTTP/1.0\r\n\r\n")
    task = scene.accept_task_connection()
    scene.receive_until(task, b"\r\n\r\n")
    scene.relay(task, client, b"HTTP/1.1 200 OK\r\n\r\nhalf", b"half")
    for flow in list(scene.near.ports.connections.flows):
        flow.abort()
    scene.turn()
    with pytest.raises(ConnectionResetError):
        client.recv(1)


def test_post_request_does_not_reuse_backend_connection_that_has_been_idle_too_long(scene: Scene) -> None:
    scene.route(HTTP)
    client = scene.connect_client(POST)
    task = scene.accept_task_connection()
    scene.receive_until(task, b"hi")
    scene.relay(task, client, RESPONSE, b"ok")
    scene.relay(client, task, POST, b"hi")
    scene.relay(task, client, RESPONSE, b"ok")
    for _ in range(5):
        scene.turn(2.0)
        client.sendall(POST)
        task.close()
        task = scene.accept_task_connection()
        scene.receive_until(task, b"hi")
        scene.relay(task, client, RESPONSE, b"ok")


def connect_on_fast_path(scene: Scene) -> tuple[socket.socket, socket.socket]:
    """Return a client and a task that have completed an exchange, so that the next GET takes the fast path."""
    scene.route(HTTP._replace(idle_timeout_s=60.0, answer_timeout_s=600.0))
    client = scene.connect_client(GET)
    task = scene.accept_task_connection()
    scene.receive_until(task, b"\r\n\r\n")
    scene.relay(task, client, RESPONSE, b"ok")
    return client, task


@pytest.mark.parametrize("data", [GET, POST], ids=["GET", "POST"])
@pytest.mark.parametrize("method", ["announce_shutdown", "close"])
def test_request_is_forwarded_when_stop_starts_in_same_iteration(scene: Scene, method: str, data: bytes) -> None:
    client, task = connect_on_fast_path(scene)
    (flow,) = scene.near.ports.connections.flows
    client.sendall(data)
    scene.near.loop.call_soon(getattr(flow, method))
    scene.receive_until(task, data[-4:])
    scene.relay(task, client, RESPONSE, b"ok")


@pytest.mark.parametrize("data", [GET, POST], ids=["GET", "POST"])
@pytest.mark.parametrize("closer", ["gateway", "client"])
def test_slow_response_is_forwarded_when_connection_closes_in_same_iteration(
    scene: Scene, closer: str, data: bytes
) -> None:
    client, task = connect_on_fast_path(scene)
    (flow,) = scene.near.ports.connections.flows
    scene.relay(client, task, data, data[-4:])
    scene.turn(100.0)
    task.sendall(RESPONSE)
    if closer == "gateway":
        scene.near.loop.call_soon(flow.close)
    else:
        client.shutdown(socket.SHUT_WR)
    scene.receive_until(client, b"ok")
    scene.wait_readable(client)
    assert client.recv(1) == b""


def test_lost_node_causes_no_client_errors_regardless_of_task_count(scene: Scene, tmp_path: Path) -> None:
    scene.identify(tmp_path)
    with socket.create_server((HOST, 0)) as gone:
        via = f"{HOST}:{gone.getsockname()[1]}"
    lost = [BackendTarget(f"lost{number}", HOST, 1, node_id="n2", via=via) for number in range(9)]
    own = BackendTarget("own", *scene.task_listener.getsockname(), local=True, node_id="n1")
    scene.route(PortSettings(), *lost, own)
    for _ in range(10):
        client = scene.connect_client(b"hello")
        scene.receive_until(scene.accept_task_connection(), b"hello")
        client.close()
    assert scene.near.ports.connections.retried <= 1, "other clients must not be sent to the lost node"
    scene.far.open_mesh(int(via.rpartition(":")[2]))
    back = [BackendTarget(target.task_id, *scene.task_listener.getsockname(), local=True) for target in lost]
    scene.far.ports.route("1/tcp", back, PortSettings())
    for _ in range(20):
        scene.turn(1.0)
        client = scene.connect_client(b"hello")
        scene.receive_until(scene.accept_task_connection(), b"hello")
        client.close()
    assert any(target.connections for target in back), "clients must be sent to the recovered node again"


def test_retry_avoids_other_tasks_on_node_whose_task_did_not_respond(scene: Scene) -> None:
    with socket.socket() as silent, ExitStack() as queue:
        silent.bind((HOST, 0))
        silent.listen(0)
        for _ in range(3):  # fill the backlog, so that new connections get no response
            waiting = queue.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent.getsockname())
        lost = [BackendTarget(f"lost{number}", *silent.getsockname(), node_id="n2") for number in range(9)]
        own = BackendTarget("own", *scene.task_listener.getsockname(), local=True, node_id="n1")
        scene.route(PortSettings(), *lost, own)
        for _ in range(5):
            client = scene.connect_client(b"hello")
            scene.turn()
            scene.turn(1.1)
            scene.receive_until(scene.accept_task_connection(), b"hello")
            client.close()


def test_host_that_rejoined_as_new_node_is_reachable(scene: Scene, tmp_path: Path) -> None:
    scene.identify(tmp_path, far="n3")
    with socket.create_server((HOST, 0)) as gone:
        port = gone.getsockname()[1]
    scene.route(PortSettings(), BackendTarget("old", HOST, 1, node_id="n2", via=f"{HOST}:{port}"))
    scene.turn(10.0)
    client = scene.connect_client(b"")
    scene.wait_readable(client)
    assert client.recv(1) == b""
    scene.far.open_mesh(port)
    scene.far.ports.route(
        "1/tcp", [BackendTarget("new", *scene.task_listener.getsockname(), local=True)], PortSettings()
    )
    scene.route(PortSettings(), BackendTarget("new", HOST, 1, node_id="n3", via=f"{HOST}:{port}"))
    scene.connect_client(b"hello")
    scene.receive_until(scene.accept_task_connection(), b"hello")


@pytest.mark.system
@pytest.mark.parametrize("is_private", [True, False])
def test_client_gets_error_soon_after_tasks_on_unreachable_host_are_removed(tmp_path: Path, is_private: bool) -> None:
    """The lost host's kernel sends no ACKs, so the local kernel would retransmit for 15 minutes."""
    if reason := unavailable_reason() or ("" if shutil.which("nft") else "needs nft"):
        pytest.skip(reason)

    def run(*args: str) -> None:
        subprocess.run(args, check=True)

    def play() -> None:
        run("ip", "route", "change", "local", "127.0.0.1", "dev", "lo", "table", "local", "rto_min", "2ms")
        with ExitStack() as stack:
            scene = Scene(stack)
            scene.identify(tmp_path)
            task_address = scene.task_listener.getsockname()
            port = scene.far.open_mesh() if is_private else task_address[1]
            scene.far.ports.route("1/tcp/web", [BackendTarget("t", *task_address, local=True)], HTTP)
            scene.route(
                HTTP, BackendTarget("t", *task_address, node_id="n2", via=f"{HOST}:{port}" if is_private else "")
            )
            client = scene.connect_client(POST)
            task = scene.accept_task_connection()
            scene.receive_until(task, b"hi")
            scene.relay(task, client, RESPONSE, b"ok")
            run("nft", f"table inet cut {{ chain i {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}")
            client.sendall(POST)
            scene.turn()
            scene.route(HTTP)
            scene.wait_readable(client, step_s=0.1)
            assert client.recv(99).startswith(b"HTTP/1.1 502 ")
            run("nft", "delete", "table", "inet", "cut")

    with BridgedHosts(1) as cables:
        in_network(cables.namespace(0), play)
