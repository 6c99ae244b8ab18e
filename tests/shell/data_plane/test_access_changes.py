"""Tests that a change of access controls closes the open connections that it wouldn't admit, and no others."""

from __future__ import annotations

import base64
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import bcrypt
import pytest

from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.messages import PortSettings, RouteScaling
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.specs import IngressConfig
from tests.shell.data_plane.test_data_plane_worker import HTTP, TIMEOUT_S, Nodes
from tests.support.nodes.data_plane import HOST

OLD, NEW = (bcrypt.hashpw(each, bcrypt.gensalt(4)).decode() for each in (b"old", b"new"))
SITE = HTTP._replace(upgrades=["websocket"], http2=True)
VISITOR = "192.0.2.7"
LOGIN = b"Basic " + base64.b64encode(b"ada:old")
HEAD = b"GET /%%b HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: %b\r\nAuthorization: %b\r\n%%b\r\n" % (
    VISITOR.encode(),
    LOGIN,
)
FIELDS = {b":method": b"GET", b":scheme": b"http", b":path": b"/never", b":authority": b"a"}
FIELDS |= {b"x-forwarded-for": VISITOR.encode(), b"authorization": LOGIN}
BLOCK = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in FIELDS.items())
OPENINGS = {
    "websocket": HEAD % (b"upgrade", b"Connection: upgrade\r\nUpgrade: websocket\r\n"),
    "stream": HEAD % (b"stream", b""),
    "http2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0" + b"\0\0%c\1\5\0\0\0\1%b" % (len(BLOCK), BLOCK),
}


def protect(**policy: object) -> PortSettings:
    return SITE._replace(policy=HttpPolicySettings(**policy))


PASSWORD = protect(password_hashes={"ada": OLD})
PROXIED = SITE._replace(trusted_proxies=[HOST], allow=[VISITOR])


class Site:
    """One service with one client."""

    def __init__(self, nodes: Nodes, stack: ExitStack) -> None:
        self.nodes, self._stack, self._key = nodes, stack, ""

    def connect(self, key: str, settings: PortSettings, opening: bytes) -> None:
        is_udp = key.endswith("udp")
        self._port = self.nodes.udp if is_udp else self.nodes.tcp
        self.target = BackendTarget("t", HOST, self._port, local=True)
        number = self.nodes.near.publish(key, self.target, settings)
        self.change(key, settings)
        client = self._stack.enter_context(socket.socket(type=socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM))
        client.settimeout(TIMEOUT_S)
        client.connect((HOST, number))
        client.sendall(opening)
        self.nodes.until(lambda: self.target.open == 1)
        if not opening.startswith(b"PRI"):
            assert self.nodes.run_client(lambda: client.recv(4096)).startswith(
                (b"echo", b"HTTP/1.1 101", b"HTTP/1.1 2")
            )

    def change(self, key: str, settings: PortSettings) -> None:
        table = self.nodes.near.ports
        with table.updating_routes():
            if key != self._key:
                table.unroute(self._key)
            table.route(key, [BackendTarget("t", HOST, self._port, local=True)], settings, RouteScaling("web"))
        self._key = key


@pytest.fixture
def site() -> Iterator[Site]:
    with ExitStack() as stack:
        nodes = Nodes(stack)
        yield Site(nodes, stack)
        nodes.end()


@pytest.mark.parametrize("kind", OPENINGS)
@pytest.mark.parametrize(
    ("before", "after", "stays"),
    [
        (SITE, PASSWORD, False),
        (SITE, protect(forward_auth_path="/", forward_auth_route="2/tcp"), False),
        (SITE, SITE._replace(allow=[VISITOR]), False),
        (SITE, SITE._replace(allow=[HOST]), True),
        (SITE, SITE._replace(local_addresses=[]), False),
        (SITE, SITE._replace(local_addresses=[VISITOR, "::"]), False),
        (SITE, SITE._replace(local_addresses=[VISITOR, HOST]), True),
        (SITE, PROXIED, True),
        (SITE, protect(response_headers=["a: b"]), True),
        (PROXIED, PROXIED._replace(trusted_proxies=[]), False),
        (PASSWORD, protect(password_hashes={"ada": NEW}), False),
        (PASSWORD, protect(password_hashes={"bob": OLD}), False),
        (PASSWORD, protect(password_hashes={"ada": OLD, "bob": NEW}), True),
        (PASSWORD, SITE, True),
    ],
)
def test_request_stays_only_if_admitted(
    site: Site, kind: str, before: PortSettings, after: PortSettings, stays: bool
) -> None:
    site.connect("1/tcp/web", before, OPENINGS[kind])
    site.change("1/tcp/web", after)
    assert site.target.open == stays


@pytest.mark.parametrize(
    ("key", "new_key", "after", "stays"),
    [
        ("1/tcp", "1/tcp", PortSettings(allow=[VISITOR]), False),
        ("1/tcp", "1/tcp", PortSettings(allow=[HOST]), True),
        ("1/tcp", "1/tcp", PortSettings(local_addresses=[]), False),
        ("1/tcp", "1/tcp", PortSettings(local_addresses=[VISITOR]), False),
        ("1/tcp", "1/tcp", PortSettings(local_addresses=["0.0.0.0"]), True),
        ("1/tcp", "1/tcp/web", PASSWORD, False),
        ("1/tcp", "1/tcp/web", SITE, True),
        ("1/tcp", "2/tcp/web", PASSWORD, False),
        ("1/tcp", "2/tcp", PortSettings(), True),
        ("1/udp", "1/udp", PortSettings(allow=[VISITOR]), False),
        ("1/udp", "1/udp", PortSettings(allow=[HOST]), True),
    ],
)
def test_connection_stays_only_if_admitted(
    site: Site, key: str, new_key: str, after: PortSettings, stays: bool
) -> None:
    site.connect(key, PortSettings(), b"hello")
    site.change(new_key, after)
    assert site.target.open == stays


@pytest.mark.parametrize(
    ("nodes", "addresses", "expected"), [(None, (), None), (("n1",), (HOST,), [HOST]), (("n2",), (HOST,), [])]
)
def test_worker_gets_addresses_of_its_node(nodes: tuple | None, addresses: tuple, expected: list | None) -> None:
    route = Route(service_id="web", published_port=1, nodes=nodes, ingress=IngressConfig(addresses=addresses))
    assert to_data_plane_route(route, "n1", 1).settings.local_addresses == expected


def test_connection_from_before_http_ends_only_with_login_of_its_own_service(site: Site) -> None:
    site.connect("1/tcp", PortSettings(), b"hello")
    site.change("1/tcp/web", SITE)
    with site.nodes.near.ports.updating_routes():
        site.nodes.near.ports.route("1/tcp/admin", [], PASSWORD._replace(hosts=["b"]), RouteScaling("admin"))
    assert site.target.open
    site.change("1/tcp/web", PASSWORD)
    assert not site.target.open


@pytest.mark.parametrize("kind", OPENINGS)
def test_maintenance_ends_request_after_grace_period(site: Site, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.gateway.plane.ports.MAINTENANCE_GRACE_S", 0.05)
    site.connect("1/tcp/web", SITE, OPENINGS[kind])
    site.change("1/tcp/web", protect(maintenance=True))
    assert site.target.open
    site.nodes.until(lambda: not site.target.open)
