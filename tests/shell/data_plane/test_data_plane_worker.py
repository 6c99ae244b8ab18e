"""Tests a data plane worker in the test's own process, with every kind of port, both locally and through another node."""

from __future__ import annotations

import hashlib
import json
import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography import x509

from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget, RandomSource
from swarmbus.gateway.plane.messages import MESH, PortSettings, SharedFilePaths
from swarmbus.gateway.plane.ports import PublishedPortTable
from swarmbus.gateway.plane.transport.loop import EpollEventLoop
from swarmbus.gateway.shell.acme_tls_alpn import ACME_IDENTIFIER, build_challenge_responses
from swarmbus.kit.runtime.clock import Clock, SystemClock
from tests.support.fakes.pki import web_certificate
from tests.support.nodes.data_plane import HOST, identity
from tests.support.waiting import scaled

HTTP = PortSettings(http_head_bytes_max=8192, http_head_timeout_s=5.0)
TIMEOUT_S = 10.0
UNFINISHED = {
    b"/upgrade": b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    b"/stream": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
}


class Task(socketserver.BaseRequestHandler):
    """Responds to an HTTP request with its target, and echoes any other data."""

    def handle(self) -> None:
        if self.server.socket_type == socket.SOCK_DGRAM:
            data, sock = self.request
            sock.sendto(b"echo " + data, self.client_address)
            return
        while data := self.request.recv(4096):
            if data.startswith(b"GET "):
                target = data.split()[1]
                if target == b"/never":
                    continue
                if target in UNFINISHED:
                    self.request.sendall(UNFINISHED[target])
                    continue
                response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(target), target)
                self.request.sendall(response * (2 if target == b"/twice" else 1))
            elif data.startswith(b"\x16"):  # TLS passthrough
                return
            else:
                self.request.sendall(b"echo " + data)


class Node:
    """One worker with its listeners."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.loop = EpollEventLoop(clock or SystemClock())
        self.ports = PublishedPortTable(self.loop, RandomSource(1), 100)

    def publish(self, key: str, target: BackendTarget, settings: PortSettings) -> int:
        """Route a port and listen on it. Return the bound port number."""
        kind = socket.SOCK_DGRAM if "/udp" in key else socket.SOCK_STREAM
        sock = socket.socket(socket.AF_INET, kind)
        sock.bind((HOST, 0))
        if kind == socket.SOCK_STREAM:
            sock.listen()
        self.ports.route(key, [target], settings)
        self.ports.listen("/".join(key.split("/")[:2]) + f"@{HOST}", sock)
        return int(sock.getsockname()[1])

    def open_mesh(self, port: int = 0) -> int:
        sock = socket.create_server((HOST, port))
        self.ports.listen(f"{MESH}@{HOST}", sock)
        return int(sock.getsockname()[1])


class Nodes:
    """Two nodes whose event loops run while a client is active, with one TCP task and one UDP task."""

    def __init__(self, stack: ExitStack) -> None:
        self.near, self.far = Node(), Node()
        self._clients = stack.enter_context(ThreadPoolExecutor(1))
        self.tcp = self._run(stack, socketserver.ThreadingTCPServer((HOST, 0), Task))
        self.udp = self._run(stack, socketserver.UDPServer((HOST, 0), Task))

    def _run(self, stack: ExitStack, server: socketserver.BaseServer) -> int:
        stack.enter_context(server)
        stack.callback(server.shutdown)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        return int(server.server_address[1])

    def run_client(self, client: Callable[[], bytes]) -> bytes:
        """Run a client while the loops run, and return the data that it received."""
        future = self._clients.submit(client)
        while not future.done():
            self._turn()
        return future.result()

    def wait_until_idle(self) -> None:
        """Wait until all connections have closed and the mesh connections are ready for reuse."""
        while self.near.ports.connections.flows or self.far.ports.connections.flows:
            for target in self.near.ports.list_backends():
                self.near.ports.connections.task_pool.discard_all(target)
            self._turn()
        for _ in range(3):
            self._turn()

    def until(self, holds: Callable[[], bool]) -> None:
        """Run the loops until a condition holds."""
        deadline = SystemClock().monotonic() + scaled(TIMEOUT_S)
        while not holds():
            assert SystemClock().monotonic() < deadline, "timed out waiting for the condition"
            self._turn()

    def _turn(self) -> None:
        self.near.loop.turn(0.002)
        self.far.loop.turn(0.002)

    def end(self) -> None:
        """Close everything, and check that no handler raised an exception."""
        nodes = (self.near, self.far)
        for node in nodes:
            node.ports.end(listening=True)
            for flow in list(node.ports.connections.flows):
                flow.abort()
        for node in nodes * 5:  # idle mesh connections close after the peer has closed its side
            # A closed listener keeps a spare connection that hasn't served a client yet.
            for peer in list(node.ports.connections.mesh._peers.values()):
                peer.discard_idle_connections()
            node.loop.turn(0.01)
        for node in nodes:
            assert not node.loop.faults
            assert not node.ports.connections.flows
            assert not any(target.open for target in node.ports.list_backends())
            node.loop.stop()
            node.loop.run()


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with ExitStack() as stack:
        nodes = Nodes(stack)
        yield nodes
        nodes.end()


def send_tcp(port: int, payload: bytes = b"hello", *, tls: str = "") -> bytes:
    """Send data, half-close the connection, and return everything that is received."""
    with socket.create_connection((HOST, port), TIMEOUT_S) as sock:
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            with context.wrap_socket(sock, server_hostname=tls) as secured:
                secured.sendall(payload)
                return secured.recv(4096)
        sock.sendall(payload)
        sock.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: sock.recv(4096), b""))


def send_udp(port: int) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(scaled(TIMEOUT_S))
        sock.sendto(b"hello", (HOST, port))
        return sock.recv(4096)


def get(target: str, host: str = "a") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()


def test_tcp_http_and_udp_ports_each_reach_their_task(nodes: Nodes) -> None:
    tcp = nodes.near.publish("1/tcp", BackendTarget("t", HOST, nodes.tcp, local=True), PortSettings())
    http = nodes.near.publish("2/tcp/web", BackendTarget("t", HOST, nodes.tcp, local=True), HTTP)
    udp = nodes.near.publish("3/udp", BackendTarget("u", HOST, nodes.udp, local=True), PortSettings())
    assert nodes.run_client(lambda: send_tcp(tcp)) == b"echo hello"
    assert nodes.run_client(lambda: send_tcp(http, get("/x"))).endswith(b"\r\n\r\n/x")
    assert nodes.run_client(lambda: send_udp(udp)) == b"echo hello"
    assert nodes.near.ports.connections.accepted == 3


def test_long_lived_task_connection_gets_tcp_keepalive(nodes: Nodes) -> None:
    task, connections = BackendTarget("t", HOST, nodes.tcp, local=True), nodes.near.ports.connections
    port = nodes.near.publish("1/tcp", task, PortSettings(idle_timeout_s=60.0, answer_timeout_s=0.2))
    with socket.create_connection((HOST, port), TIMEOUT_S):
        nodes.until(lambda: bool(connections.new_upstreams))
        (towards_task,) = connections.new_upstreams.values()
        nodes.until(lambda: towards_task.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1)
        assert not connections.new_upstreams
    nodes.wait_until_idle()


@pytest.mark.parametrize("reads_all", [True, False])
def test_client_receives_last_data_from_task_that_closes_or_resets_connection(nodes: Nodes, reads_all: bool) -> None:
    connections = nodes.near.ports.connections
    with socket.create_server((HOST, 0)) as server, socket.socket() as client:
        client.connect(
            (
                HOST,
                nodes.near.publish(
                    "1/tcp", BackendTarget("t", HOST, server.getsockname()[1], local=True), PortSettings()
                ),
            )
        )
        client.sendall(b"hello")
        nodes.until(lambda: sum(flow.bytes_transferred for flow in connections.flows) == 5)
        task, _ = server.accept()
        task.recv(5 if reads_all else 1)
        task.sendall(b"goodbye")
        task.close()  # closing with unread data resets the connection
        nodes.until(lambda: bool(select.select([client], [], [], 0)[0]))
        assert client.recv(100) == b"goodbye"
        if reads_all:
            assert client.recv(1) == b""
        else:
            with pytest.raises(ConnectionResetError):
                client.recv(1)
    nodes.wait_until_idle()


@pytest.mark.parametrize(
    ("version", "length", "received"),
    [("1.1", "Content-Length: 9", b"half"), ("1.1", "X: y", b"4\r\nhalf\r\n"), ("1.0", "X: y", None)],
)
def test_truncated_backend_response_is_forwarded_up_to_point_of_truncation(
    nodes: Nodes, version: str, length: str, received: bytes | None
) -> None:
    """``received`` is None if the client couldn't distinguish a truncated response from a complete one."""
    with socket.create_server((HOST, 0)) as server, socket.socket() as client:
        published = nodes.near.publish("1/tcp/web", BackendTarget("t", HOST, server.getsockname()[1], local=True), HTTP)
        client.connect((HOST, published))
        client.sendall(f"GET / HTTP/{version}\r\nHost: a\r\n\r\n".encode())
        nodes.until(lambda: bool(select.select([server], [], [], 0)[0]))
        task, _ = server.accept()
        nodes.until(lambda: bool(select.select([task], [], [], 0)[0]))
        task.sendall(f"HTTP/1.1 200 OK\r\n{length}\r\n\r\nhalf".encode())
        task.close()  # closing with unread data resets the connection
        nodes.wait_until_idle()
        if received is None:
            with pytest.raises(ConnectionResetError):
                client.recv(4096)
        else:
            assert client.recv(4096).endswith(b"\r\n\r\n" + received)
            assert client.recv(1) == b""


def test_stalled_response_is_closed_after_idle_timeout(nodes: Nodes) -> None:
    with socket.create_server((HOST, 0)) as server, socket.socket() as client:
        settings = PortSettings(http_head_bytes_max=8192, idle_timeout_s=0.3)
        published = nodes.near.publish(
            "1/tcp/web", BackendTarget("t", HOST, server.getsockname()[1], local=True), settings
        )
        client.connect((HOST, published))
        client.sendall(get("/"))
        nodes.until(lambda: bool(select.select([server], [], [], 0)[0]))
        task, _ = server.accept()
        with task:
            task.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")
            nodes.wait_until_idle()
        assert client.recv(4096).endswith(b"half")
        assert client.recv(1) == b""


def test_client_gets_error_or_close_when_no_task_is_reachable(nodes: Nodes) -> None:
    with socket.create_server((HOST, 0)) as gone:
        unreachable = BackendTarget("t", HOST, gone.getsockname()[1], local=True)
    tcp = nodes.near.publish("1/tcp", unreachable, PortSettings())
    http = nodes.near.publish("2/tcp/web", unreachable, HTTP)
    assert nodes.run_client(lambda: send_tcp(tcp, b"")) == b""
    response = nodes.run_client(lambda: send_tcp(http, get("/")))
    assert response.startswith(b"HTTP/1.1 503 ")
    assert b"task" not in response, "the response must not reveal internal details"
    assert nodes.near.ports.connections.rejected == 2


def test_pipelined_requests_get_responses_in_order(nodes: Nodes) -> None:
    port = nodes.near.publish("2/tcp/web", BackendTarget("t", HOST, nodes.tcp, local=True), HTTP)
    first = [b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number for number in range(40)]
    responses = nodes.run_client(lambda: send_tcp(port, b"".join(first) + get("/last")))
    assert [response.split(b"\r\n\r\n/")[1] for response in responses.split(b"HTTP/1.1 200 ")[1:]] == [
        *(b"%d" % number for number in range(40)),
        b"last",
    ]


def test_unsolicited_response_is_not_used_for_next_request(nodes: Nodes) -> None:
    port = nodes.near.publish("2/tcp/web", BackendTarget("t", HOST, nodes.tcp, local=True), HTTP)
    first = b"GET /twice HTTP/1.1\r\nHost: a\r\n\r\n"
    responses = nodes.run_client(lambda: send_tcp(port, first + get("/mine")))
    assert responses.count(b"\r\n\r\n/twice") == 1
    assert responses.endswith(b"\r\n\r\n/mine")


def test_oversized_request_gets_error_response(nodes: Nodes) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    port = nodes.near.publish("2/tcp/web", task, HTTP._replace(http_body_bytes_max=5))
    head = b"POST / HTTP/1.1\r\nHost: a\r\n"
    flood = b"x" * 3_000_000
    for payload in (
        b"Content-Length: 3000000\r\n\r\n" + flood,
        b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2dc6c0\r\n" + flood + b"\r\n0\r\n\r\n",
    ):
        response = nodes.run_client(lambda payload=payload: send_tcp(port, head + payload))
        assert response.startswith(b"HTTP/1.1 413 ")
    assert nodes.run_client(lambda: send_tcp(port, get("/x"))).endswith(b"/x")


def test_rate_limited_client_gets_retry_after(nodes: Nodes, tmp_path: Path) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    seldom = HTTP._replace(rate_per_s=0.01, rate_burst=2)
    strict = nodes.near.publish("2/tcp/web", task, seldom)
    behind = nodes.near.publish("3/tcp/web", task, seldom._replace(proxy_from=["127.0.0.0/8", "10.0.0.0/8"]))
    files = SharedFilePaths(str(tmp_path / "client-rates"), "")

    def statuses(port: int, *clients: str) -> list[int]:
        requests = [
            f"GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {client}\r\nConnection: close\r\n\r\n".encode()
            for client in clients
        ]
        return [
            int(nodes.run_client(lambda payload=payload: send_tcp(port, payload)).split()[1]) for payload in requests
        ]

    nodes.near.ports.connections.files = files
    assert statuses(strict, "192.0.2.1", "192.0.2.2", "192.0.2.3") == [200, 200, 429], (
        "a client-supplied address must not bypass the rate limit"
    )
    assert b"\r\nretry-after: 1" in nodes.run_client(lambda: send_tcp(strict, get("/")))
    assert statuses(behind, *["192.0.2.1, 10.0.0.1"] * 3, "192.0.2.2", "192.0.2.1") == [200, 200, 429, 200, 429]
    other_worker = nodes.far.publish("2/tcp/web", task, seldom)
    nodes.far.ports.connections.files = files
    assert statuses(other_worker, "192.0.2.1") == [429], "the node's workers must share one rate limit"


def test_response_timeout_returns_error(nodes: Nodes) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    port = nodes.near.publish("2/tcp/web", task, HTTP._replace(answer_timeout_s=0.3))
    response = nodes.run_client(lambda: send_tcp(port, get("/never")))
    assert response.startswith(b"HTTP/1.1 504 ")
    assert b"task" not in response, "the response must not reveal internal details"
    assert nodes.run_client(lambda: send_tcp(port, get("/x"))).endswith(b"/x")


def test_access_log_omits_secrets(nodes: Nodes, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    nodes.near.ports.connections.files = SharedFilePaths("", str(log))
    port = nodes.near.publish(
        "2/tcp/web",
        BackendTarget("t", HOST, nodes.tcp, local=True),
        HTTP._replace(logged_as="shop", answer_timeout_s=0.3),
    )
    for path in ("/cart?token=secret", "/never"):
        nodes.run_client(lambda path=path: send_tcp(port, get(path, "shop.example")))
    nodes.until(lambda: log.exists() and log.read_bytes().count(b"\n") == 2)
    first, second = map(json.loads, log.read_text().splitlines())
    assert first.pop("time").endswith("+00:00")
    assert first.pop("duration_s") >= 0
    assert first == {
        "protocol": "HTTP/1.1", "service_id": "",
        "service": "shop", "client": HOST, "method": "GET", "host": "shop.example", "path": "/cart", "status": 200,
        "bytes": len("/cart?token=secret"), "task": "t",
    }  # fmt: skip
    assert (second["path"], second["status"]) == ("/never", 504)


def test_port_serves_acme_paths_and_redirects_others_to_https(nodes: Nodes) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    port = nodes.near.publish("2/tcp/web", task, HTTP._replace(hosts=["a"], https_port=8443))
    nodes.near.ports.route("2/tcp/open", [BackendTarget("o", HOST, nodes.tcp, local=True)], HTTP._replace(hosts=["b"]))
    nodes.near.ports.connections.static_responses = {"/.well-known/acme-challenge/x": "x.y"}
    for host in ("a", "b", "stranger"):
        response = nodes.run_client(lambda host=host: send_tcp(port, get("/.well-known/acme-challenge/x?z", host)))
        assert response.startswith(b"HTTP/1.1 200 ")
        assert response.endswith(b"\r\n\r\nx.y")
    sent_away = nodes.run_client(lambda: send_tcp(port, get("/shop?a=b")))
    assert sent_away.startswith(b"HTTP/1.1 308 ")
    assert b"\r\nlocation: https://a:8443/shop?a=b\r\n" in sent_away
    assert nodes.run_client(lambda: send_tcp(port, get("/x", "b"))).endswith(b"\r\n\r\n/x")


def test_http_is_not_redirected_to_https_until_certificate_exists(nodes: Nodes) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    port = nodes.near.publish("2/tcp/web", task, HTTP._replace(hosts=["a"], https_port=443, is_uncertified=True))
    response = nodes.run_client(lambda: send_tcp(port, get("/shop")))
    assert response.startswith(b"HTTP/1.1 503 ")
    assert b"has no HTTPS certificate yet" in response


@pytest.mark.parametrize(("protocol", "is_http"), [("h2", False), ("postgresql", False), ("http/1.1", True)])
def test_tls_port_negotiates_alpn_protocol_when_client_offers_only_one(
    nodes: Nodes, protocol: str, is_http: bool
) -> None:
    """gRPC clients require this. On a non-HTTP port, the service decides which protocol it supports."""
    settings = HTTP if is_http else PortSettings()
    site = settings._replace(hosts=["a"], is_tls=True, tls_ends=True, tls_pem=web_certificate("a").decode())
    port = nodes.near.publish("1/tcp/site", BackendTarget("t", HOST, nodes.tcp, local=True), site)
    assert nodes.run_client(lambda: tls_handshake(port, "a", protocol))[1] == protocol


def test_tls_port_serves_acme_challenge_certificate(nodes: Nodes) -> None:
    site = HTTP._replace(hosts=["site.example"], is_tls=True, tls_ends=True)
    port = nodes.near.publish("1/tcp/site", BackendTarget("t", HOST, nodes.tcp, local=True), site)
    for name in ("site.example", "other.example"):
        nodes.near.ports.connections.static_responses = build_challenge_responses(
            {name: "token.thumb"}, SystemClock().wall()
        )
        certificate, protocol = nodes.run_client(lambda name=name: tls_handshake(port, name, "acme-tls/1"))
        assert protocol == "acme-tls/1"
        proof = certificate.extensions.get_extension_for_oid(ACME_IDENTIFIER)
        assert proof.critical
        assert proof.value.value == b"\x04\x20" + hashlib.sha256(b"token.thumb").digest()
        with pytest.raises(OSError):  # ordinary clients never get the challenge certificate
            nodes.run_client(lambda name=name: tls_handshake(port, name, "http/1.1"))


def tls_handshake(port: int, name: str, protocol: str) -> tuple[x509.Certificate, str | None]:
    """Return the certificate that is presented for a hostname, and the negotiated protocol."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    with (
        socket.create_connection((HOST, port), TIMEOUT_S) as sock,
        context.wrap_socket(sock, server_hostname=name) as secured,
    ):
        return x509.load_der_x509_certificate(secured.getpeercert(binary_form=True)), secured.selected_alpn_protocol()


def test_shared_port_terminates_or_passes_through_tls_by_server_name(nodes: Nodes) -> None:
    task = BackendTarget("t", HOST, nodes.tcp, local=True)
    ends = {"is_tls": True, "tls_ends": True}
    site = HTTP._replace(hosts=["site.example"], hsts_s=60, tls_pem=web_certificate("site.example").decode(), **ends)
    plain = PortSettings(hosts=["plain.example"], tls_pem=web_certificate("plain.example").decode(), **ends)
    port = nodes.near.publish("1/tcp/site", task, site)
    nodes.near.ports.route("1/tcp/plain", [BackendTarget("p", HOST, nodes.tcp, local=True)], plain)
    passed = PortSettings(hosts=["own.example"], is_tls=True)
    nodes.near.ports.route("1/tcp/own", [BackendTarget("o", HOST, nodes.tcp, local=True)], passed)
    request = get("/s", "site.example")
    response = nodes.run_client(lambda: send_tcp(port, request, tls="site.example"))
    assert response.startswith(b"HTTP/1.1 200 ")
    assert b"\r\nstrict-transport-security: max-age=60\r\n" in response
    assert nodes.run_client(lambda: send_tcp(port, tls="plain.example")) == b"echo hello"
    with pytest.raises(OSError):
        # the task closes the connection after the ClientHello
        nodes.run_client(lambda: send_tcp(port, tls="own.example"))
    (own,) = [target for target in nodes.near.ports.list_backends() if target.task_id == "o"]
    assert own.connections == 1


def test_remote_tasks_are_reached_through_their_gateway(nodes: Nodes, tmp_path: Path) -> None:
    root = create_root_ca(SystemClock().wall())
    for number, node in enumerate((nodes.near, nodes.far), 1):
        node.ports.connections.mesh.set_tls_identity(identity(tmp_path / f"n{number}", root, f"n{number}"))
    via = f"{HOST}:{nodes.far.open_mesh()}"

    def publish(key: str, name: str, task_port: int, settings: PortSettings) -> int:
        nodes.far.ports.route(key, [BackendTarget(name, HOST, task_port, local=True, node_id="n2")], settings)
        return nodes.near.publish(key, BackendTarget(name, HOST, task_port, node_id="n2", via=via), settings)

    tcp = publish("1/tcp", "t", nodes.tcp, PortSettings())
    http = publish("2/tcp/web", "t", nodes.tcp, HTTP)
    udp = publish("3/udp", "u", nodes.udp, PortSettings())
    for port, payload, response in (
        (tcp, b"hello", b"echo hello"),
        (tcp, b"again", b"echo again"),
        (http, get("/x"), b"/x"),
    ):
        assert nodes.run_client(lambda port=port, payload=payload: send_tcp(port, payload)).endswith(response)
        nodes.wait_until_idle()
    assert nodes.run_client(lambda: send_udp(udp)) == b"echo hello"
    assert nodes.near.ports.connections.mesh.calls == 1, "consecutive clients must reuse one connection"


def test_task_that_refuses_connections_is_reported_only_when_no_other_task_can_serve_client(
    nodes: Nodes, tmp_path: Path
) -> None:
    root = create_root_ca(SystemClock().wall())
    for number, node in enumerate((nodes.near, nodes.far), 1):
        node.ports.connections.mesh.set_tls_identity(identity(tmp_path / f"n{number}", root, f"n{number}"))
    with socket.create_server((HOST, 0)) as server:
        unreachable = server.getsockname()[1]
    via = f"{HOST}:{nodes.far.open_mesh()}"
    port = nodes.near.publish("1/tcp", BackendTarget("new", HOST, unreachable, node_id="n2", via=via), PortSettings())
    old = BackendTarget("old", HOST, nodes.tcp, local=True, node_id="n2")
    for others, problems in (
        ([old], {}),
        ([], {"1/tcp": f"no task responds: nothing is listening on {HOST}:{unreachable}"}),
    ):
        new = BackendTarget("new", HOST, unreachable, local=True, node_id="n2")
        nodes.far.ports.route("1/tcp", [], PortSettings())
        nodes.far.ports.route("1/tcp", [new, *others], PortSettings())
        with socket.create_connection((HOST, port), TIMEOUT_S):
            nodes.until(lambda new=new: bool(new.failures))
            assert nodes.far.ports.get_failure_reasons_by_route() == problems


def test_task_that_refused_client_is_reported_until_probe_finds_it_listening(nodes: Nodes) -> None:
    ports = nodes.near.ports
    with socket.socket() as task:
        task.bind((HOST, 0))
        port = nodes.near.publish("1/tcp", BackendTarget("slow", HOST, task.getsockname()[1]), PortSettings())
        assert ports.probe_refusing_tasks() == []
        assert nodes.run_client(lambda: send_tcp(port, b"")) == b""
        for _ in range(2):
            assert ports.probe_refusing_tasks() == ["1/tcp"]
            nodes.wait_until_idle()
        task.listen()
        ports.probe_refusing_tasks()
        nodes.until(lambda: not ports.get_failure_reasons_by_route())
        assert ports.probe_refusing_tasks() == []


@pytest.mark.parametrize("is_gateway_up", [True, False])
def test_remote_task_that_client_could_not_reach_is_reported_until_probe_reaches_it(
    nodes: Nodes, tmp_path: Path, *, is_gateway_up: bool
) -> None:
    root, ports = create_root_ca(SystemClock().wall()), nodes.near.ports
    for number, node in enumerate((nodes.near, nodes.far), 1):
        node.ports.connections.mesh.set_tls_identity(identity(tmp_path / f"n{number}", root, f"n{number}"))
    with socket.socket() as task, socket.socket() as mesh:
        task.bind((HOST, 0))
        mesh.bind((HOST, 0))

        def start_gateway() -> None:
            mesh.listen()
            nodes.far.ports.listen(f"{MESH}@{HOST}", mesh.dup())

        def is_cleared_by_probe() -> bool:
            if not remote.open:
                ports.probe_refusing_tasks()
            return not ports.get_failure_reasons_by_route()

        address, via = task.getsockname(), f"{HOST}:{mesh.getsockname()[1]}"
        nodes.far.ports.route("1/tcp", [BackendTarget("slow", *address, local=True, node_id="n2")], PortSettings())
        remote = BackendTarget("slow", *address, node_id="n2", via=via)
        port = nodes.near.publish("1/tcp", remote, PortSettings())
        if is_gateway_up:
            start_gateway()
        assert nodes.run_client(lambda: send_tcp(port, b"")) == b""
        assert ports.probe_refusing_tasks() == (["1/tcp"] if is_gateway_up else [])
        nodes.until(lambda: not remote.open)
        assert ("nothing is listening" in ports.get_failure_reasons_by_route()["1/tcp"]) == is_gateway_up

        task.listen()
        if not is_gateway_up:
            start_gateway()
        nodes.until(is_cleared_by_probe)
        assert ports.probe_refusing_tasks() == []


def test_connection_from_peer_gateway_is_held_until_its_route_is_configured(nodes: Nodes, tmp_path: Path) -> None:
    root = create_root_ca(SystemClock().wall())
    for number, node in enumerate((nodes.near, nodes.far), 1):
        node.ports.connections.mesh.set_tls_identity(identity(tmp_path / f"n{number}", root, f"n{number}"))
    target = BackendTarget("t", HOST, nodes.tcp, node_id="n2", via=f"{HOST}:{nodes.far.open_mesh()}")
    port = nodes.near.publish("1/tcp", target, PortSettings())
    local_target = BackendTarget("t", HOST, nodes.tcp, local=True, node_id="n2")
    nodes.far.loop.call_later(0.1, lambda: nodes.far.ports.route("1/tcp", [local_target], PortSettings()))
    assert nodes.run_client(lambda: send_tcp(port)) == b"echo hello"
    assert nodes.near.ports.connections.retried == 0


def test_stopping_node_resets_queued_mesh_connections(nodes: Nodes) -> None:
    with socket.create_connection((HOST, nodes.far.open_mesh()), TIMEOUT_S) as caller:
        nodes.far.ports.end(listening=True)
        with pytest.raises(ConnectionResetError):
            caller.recv(1)


def test_maintenance_closes_earlier_tcp_connections_of_its_port(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.gateway.plane.ports.MAINTENANCE_GRACE_S", 0.6)
    table, tasks = nodes.near.ports, [BackendTarget(each, HOST, nodes.tcp, local=True) for each in "aba"]
    site, other = (nodes.near.publish(f"{n}/tcp", tasks[n - 1], PortSettings()) for n in (1, 2))
    with ExitStack() as stack:
        idle, busy, _ = (
            stack.enter_context(socket.create_connection((HOST, x), TIMEOUT_S)) for x in (site, site, other)
        )
        idle.sendall(get("/x"))
        busy.sendall(get("/never"))
        assert nodes.run_client(lambda: idle.recv(4096)).endswith(b"/x")
        nodes.until(lambda: len(table.connections.flows) == 3)
        table.unroute("1/tcp")
        table.route("1/tcp/web", [tasks[2]], HTTP._replace(policy=HttpPolicySettings(maintenance=True)))
        nodes.until(lambda: [each.published.key for each in table.connections.flows] == ["2/tcp"])
        with pytest.raises(ConnectionResetError):
            busy.recv(1)
        assert nodes.run_client(lambda: send_tcp(site, get("/x"))).startswith(b"HTTP/1.1 503 ")
