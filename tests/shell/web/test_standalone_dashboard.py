"""Tests the dashboard's server on a user's computer and behind the edge: who can sign in, and what a caller can reach."""

from __future__ import annotations

import asyncio
import json
import os
import select
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.client.blocking import BlockingClient, LoopThread
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.objects import ManagerStatus
from swarmbus.kit.model.states import Reachability
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.web.core.local_sessions import LocalSessions
from swarmbus.web.shell.context import ListenerKind
from swarmbus.web.shell.peer_users import find_peer_uid
from swarmbus.web.shell.server import UNAVAILABLE, _as_public_error
from swarmbus.web.shell.standalone import serve_behind_edge, serve_locally
from swarmbus.web.shell.terminals import TerminalHandlers
from tests.shell.web.test_signed_in_users import RECORD, TOKEN, UNKNOWN_TOKEN, USER_EXTENSION
from tests.shell.web.test_uploaded_stack_files import EVERY_PATH, PATH_KEYS
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import ControlServer
from tests.support.running import run_async
from tests.support.waiting import scaled

HOST = "dashboard.example.org"
READS = ("/ui/me", "/ui/pictures", "/services", "/v1.47/nodes", "/info", "/swarm", "/nowhere")


class Reply(NamedTuple):
    status: int
    body: Any
    headers: dict[str, str]


class Server:
    """Starts servers for a scripted cluster, and sends all requests over one connection, as the edge does."""

    def __init__(self, node: WebHarness) -> None:
        self.sessions = LocalSessions()
        self.node, self.port = node, 0
        self._socket, self._thread, self._stack = str(node.directory / "control.sock"), LoopThread(), AsyncExitStack()
        self._headers = {"Content-Type": "application/json"}

    def start_locally(self, uid: int = os.geteuid(), port: int = 0) -> None:
        self.port = self._thread.run(
            self._stack.enter_async_context(
                serve_locally(
                    self._socket, port, self.sessions, frozenset({uid}), public_host="", running_operations=None
                )
            )
        )
        self._connect()

    def start_behind_edge(self) -> None:
        path, self._headers["Host"] = self.node.directory / "task.sock", HOST
        self._thread.run(self._stack.enter_async_context(serve_behind_edge(self._socket, path, HOST)))
        assert path.stat().st_mode & 0o777 == 0o600
        self._connect()
        self._connection.sock = socket.socket(socket.AF_UNIX)
        self._connection.sock.settimeout(scaled(30))
        self._connection.sock.connect(str(path))

    def _connect(self) -> None:
        self._connection = self._stack.enter_context(closing(HTTPConnection("127.0.0.1", self.port, scaled(30))))

    def send(self, method: str, path: str, token: str = "", body: object = None, **headers: str) -> Reply:
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        authorization = {"Authorization": f"Bearer {token}"} if token else {}
        payload = None if body is None else json.dumps(body)
        self._connection.request(method, path, payload, self._headers | authorization | given)
        response = self._connection.getresponse()
        text = response.read().decode()
        is_json = response.getheader("Content-Type") == "application/json"
        return Reply(response.status, json.loads(text) if is_json else text, dict(response.getheaders()))

    def create_code(self) -> str:
        return self.sessions.add_code(os.urandom(32), SystemClock().wall())

    def sign_in(self) -> str:
        return str(self.send("POST", "/ui/login", body={"code": self.create_code()}).body["token"])

    def close(self) -> None:
        self._thread.run(self._stack.aclose())
        self._thread.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with closing(WebHarness(tmp_path)) as node, closing(Server(node)) as started:
        node.call(lambda control: control.commit(create(USER_EXTENSION), create(RECORD)))
        yield started


def test_local_dashboard_accepts_only_its_own_tokens(server: Server) -> None:
    server.start_locally()
    token = server.sign_in()
    assert server.send("GET", "/ui/me", token).body["role"] == "admin"
    assert server.send("GET", "/").status == 200
    for other in ("", TOKEN, server.create_code(), token[:-1], "é"):
        assert {server.send("GET", path, other).status for path in (*READS, "/_ping")} == {401}
        assert server.send("POST", "/ui/stack/plan", other, {}).status == 401


def test_local_code_works_once_and_logout_ends_only_its_token(server: Server) -> None:
    server.start_locally()
    code, other = server.create_code(), server.sign_in()
    assert server.send("GET", f"/ui/login?code={code}").body == {
        "is_local": True,
        "has_node_token": False,
        "accepts_credential": False,
    }
    token = server.send("POST", "/ui/login", body={"code": code}).body["token"]
    assert server.send("POST", "/ui/login", body={"code": code}).status == 401
    assert server.send("POST", "/ui/logout", token).status == 204
    assert [server.send("GET", "/ui/me", each).status for each in (token, other)] == [401, 200]


@pytest.mark.parametrize("body", [[], {"code": 1}, {"code": "é"}, {"code": "\ud800"}, {"code": "x" * 2000}, {}])
def test_login_rejects_malformed_request(server: Server, body: object) -> None:
    server.start_locally()
    assert server.send("POST", "/ui/login", body=body).status in {400, 401}


def test_other_local_user_can_neither_use_nor_spend_code(server: Server) -> None:
    server.start_locally(uid=os.geteuid() + 1)
    code = server.create_code()
    assert server.send("POST", "/ui/login", body={"code": code}).status == 403
    assert server.send("POST", "/v1.47/ui/login", body={"code": code}).status == 401
    assert server.sessions.redeem(code, b"x", SystemClock().wall()) is not None


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_peer_uid_is_found_only_while_connection_is_open(family: socket.AddressFamily) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket(family) as client:
        local = listener.getsockname()
        client.connect(local if family is socket.AF_INET else ("::ffff:127.0.0.1", local[1]))
        accepted, peer = listener.accept()
        with accepted:
            assert find_peer_uid(peer, local) == os.geteuid()
            client.close()
            assert find_peer_uid(peer, local) is None


def test_local_dashboard_rejects_other_hosts_and_origins(server: Server) -> None:
    server.start_locally()
    token = server.sign_in()
    assert server.send("GET", "/ui/me", token, Host="localhost:9").status == 200, "a tunnel may use another port"
    for headers in ({"Host": "example.org"}, {"Origin": "http://127.0.0.1:9"}, {"Sec-Fetch-Site": "same-site"}):
        assert server.send("GET", "/ui/me", token, **headers).status == 403
        assert server.send("POST", "/ui/login", "", {"code": server.create_code()}, **headers).status == 403
    assert server.send("POST", "/ui/login", "", {"code": server.create_code()}, Content_Type="text/plain").status == 400


def test_local_dashboard_has_no_routes_for_this_computer(server: Server) -> None:
    server.start_locally()
    token = server.sign_in()
    assert list(server.send("GET", "/info", token).body) == ["Swarm"]
    assert {server.send("GET", path, token).status for path in ("/services", "/networks", "/volumes")} == {200}
    for path in ("/version", "/metrics", "/containers/json", "/containers/x/json", "/images/json"):
        assert server.send("GET", path, token).status in {404, 501}, path
    for path in ("/containers/create", "/networks/x/connect", "/swarm/leave"):
        assert server.send("POST", path, token, {}).status in {404, 501}, path


def test_local_stack_file_cannot_read_this_computer_even_for_admin(server: Server, tmp_path: Path) -> None:
    server.start_locally()
    token = server.sign_in()
    reply = server.send("POST", "/ui/stack/plan", token, {"stack": "s", "file": EVERY_PATH})
    assert reply.status == 400
    assert [key for key in PATH_KEYS if key not in reply.body["message"]] == []
    (tmp_path / "private").write_text("A=b")
    file = f"services: {{a: {{image: x, env_file: {tmp_path}/private}}}}"
    assert server.send("POST", "/ui/stack/deploy", token, {"stack": "s", "file": file}).status == 400
    file = "services: {a: {image: x, command: '${PATH:?is not set}'}}"
    assert "is not set" in server.send("POST", "/ui/stack/plan", token, {"stack": "s", "file": file}).body["message"]


def test_local_dashboard_reports_port_in_use(server: Server) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(FailedPrecondition, match="already in use"):
        server.start_locally(port=taken.getsockname()[1])


def test_edge_authenticates_each_request_of_shared_connection(server: Server) -> None:
    server.start_behind_edge()
    for path in READS:
        assert server.send("GET", "/ui/me", TOKEN).body["name"] == "ana"
        assert {server.send("GET", path, token).status for token in ("", UNKNOWN_TOKEN, "SWMLOC-00")} == {401}
    assert server.send("GET", "/").headers["Strict-Transport-Security"].startswith("max-age=")


def test_edge_serves_only_published_name_and_health_check(server: Server) -> None:
    server.start_behind_edge()
    assert server.send("GET", "/ui/me", TOKEN, Host=f"{HOST.upper()}:8443").status == 200
    assert {server.send("GET", path, TOKEN, Host="127.0.0.1").status for path in ("/", "/ui/me", "/ui/login")} == {403}
    assert server.send("GET", "/ui/me", TOKEN, Origin="https://shop.example.org").status == 403
    assert server.send("POST", "/ui/login", "", {"code": "x"}, Content_Type="text/plain").status == 400
    assert server.send("GET", "/_ping", Host="127.0.0.1")[:2] == (200, "OK")


def test_edge_hides_managers_from_anonymous_caller_without_quorum(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_quorum(control: ControlServer) -> None:
        beta = next(node for node in control.state.nodes.values() if node.description.hostname == "beta")
        lost = replace(beta, manager_status=ManagerStatus(reachability=Reachability.UNREACHABLE))
        control.commit(build_update_op(lost))
        control.has_leader = False

    monkeypatch.setattr("swarmbus.client.sessions.Sessions.redeem", AsyncMock(side_effect=Unavailable("beta is down")))
    server.start_behind_edge()
    server.node.call(lose_quorum)
    assert server.send("POST", "/ui/login", body={"code": "0" * 64})[:2] == (503, {"message": UNAVAILABLE})


def test_worker_hides_managers_from_anonymous_caller_on_tls_listener() -> None:
    context = Mock(listener_kind=ListenerKind.CERTIFICATE, is_manager=False)
    context.get_caller.return_value, context.get_local_session.return_value = None, b""
    error = run_async(_as_public_error(context, Mock(), FailedPrecondition("use the manager at 192.0.2.1")))
    assert str(error) == "this node is a worker: sign in on a manager"


def create_task(server: Server) -> str:
    with BlockingClient(server.node.directory / "control.sock") as client:
        client.services.create(service_spec("web", image="web:1"))
        return client.services.tasks("web")[0].id


def test_local_logout_closes_terminal(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TerminalHandlers, "_run_shell", lambda *_: asyncio.Event().wait())
    server.start_locally()
    token = server.sign_in()
    ticket = server.send("POST", "/ui/shell", token, {"task": create_task(server)}).body["ticket"]
    handshake = (
        f"GET /ui/shell/{ticket} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", server.port), scaled(5)) as terminal:
        terminal.sendall(handshake.encode())
        assert terminal.recv(4096).startswith(b"HTTP/1.1 101")
        assert server.send("POST", "/ui/logout", token).status == 204
        assert terminal.recv(1) == b""


def test_local_logout_ends_only_its_own_streams_and_tickets(server: Server) -> None:
    task = create_task(server)
    server.start_locally()
    tokens = server.sign_in(), server.sign_in()
    tickets = [server.send("POST", "/ui/shell", each, {"task": task}).body["ticket"] for each in tokens]
    with ExitStack() as stack:
        ended, kept = (
            stack.enter_context(closing(HTTPConnection("127.0.0.1", server.port, scaled(10)))) for _ in tokens
        )
        kept.request("GET", "/events", headers={"Authorization": f"Bearer {tokens[1]}"})
        assert stack.enter_context(kept.getresponse()).status == 200
        ended.request("GET", "/events", headers={"Authorization": f"Bearer {tokens[0]}"})
        stream = stack.enter_context(ended.getresponse())
        assert server.send("POST", "/ui/logout", tokens[0]).status == 204
        with pytest.raises((IncompleteRead, ConnectionResetError)):
            stream.read()
        assert not select.select([kept.sock], [], [], 0)[0]
    # A valid ticket fails later, because the request isn't a WebSocket handshake.
    assert [server.send("GET", f"/ui/shell/{each}").status for each in tickets] == [404, 400]
