"""Tests the dashboard's server on a user's computer and behind the edge: who can sign in, and what a caller can reach."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from swarmbus.client.blocking import LoopThread
from swarmbus.kit.bus.ports import HostPort
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.transaction import create
from swarmbus.web.core.local_sessions import LocalSessions
from swarmbus.web.shell.peer_users import find_peer_uid
from swarmbus.web.shell.standalone import serve_behind_edge, serve_locally
from tests.shell.web.test_signed_in_users import RECORD, TOKEN, UNKNOWN_TOKEN, USER_EXTENSION
from tests.shell.web.test_uploaded_stack_files import EVERY_PATH, PATH_KEYS
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_port
from tests.support.waiting import scaled

HOST = "dashboard.example.org"
READS = ("/ui/me", "/ui/rights", "/ui/pictures", "/services", "/v1.47/nodes", "/info", "/swarm", "/nowhere")


class Reply(NamedTuple):
    status: int
    body: Any
    headers: dict[str, str]


class Server:
    """Starts servers for a scripted cluster, and sends all requests over one connection, as the edge does."""

    def __init__(self, node: WebHarness) -> None:
        self.sessions = LocalSessions()
        self.port = 0
        self._socket, self._thread, self._stack = str(node.directory / "control.sock"), LoopThread(), AsyncExitStack()
        self._headers = {"Content-Type": "application/json"}

    def start_locally(self, uid: int = os.geteuid(), port: int = 0) -> None:
        self.port = self._thread.run(
            self._stack.enter_async_context(serve_locally(self._socket, port, self.sessions, frozenset({uid})))
        )
        self._connect()

    def start_behind_edge(self) -> None:
        self.port, self._headers["Host"] = free_port(), HOST
        server = serve_behind_edge(self._socket, HostPort("127.0.0.1", self.port), HOST)
        self._thread.run(self._stack.enter_async_context(server))
        self._connect()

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
    assert server.send("GET", f"/ui/login?code={code}").body == {"is_local": True, "has_node_token": False}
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
