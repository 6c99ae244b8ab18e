"""Tests that a client can't use one route, or an earlier request, to bypass the access controls of another route."""

from __future__ import annotations

import base64
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bcrypt
import pytest

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.parsing import port as parse_port
from tests.shell.data_plane.test_data_plane_worker import Nodes, get, nodes, send_tcp  # noqa: F401 - a fixture
from tests.support.components.stepped_plane import SteppedPlane, WebTask, stepped_plane
from tests.support.fakes.pki import web_certificate
from tests.support.nodes.data_plane import HOST

OFFICE, TRUSTED = "allow=192.0.2.1", "trusted-proxy=127.0.0.0/8"
FROM_OFFICE = "X-Forwarded-For: 192.0.2.1"
HASHES = {name: bcrypt.hashpw(name.encode(), bcrypt.gensalt(4)).decode() for name in ("ada", "bob")}


@pytest.fixture
def plane(tmp_path: Path) -> Iterator[SteppedPlane]:
    with stepped_plane(tmp_path) as running:
        yield running


def build_settings(options: str, **fields: Any) -> PortSettings:
    ingress = parse_port(f"target=80,{options}", "--publish").ingress
    return to_data_plane_route(Route(service_id="s", published_port=1, ingress=ingress, **fields), "n1", 1).settings


def publish(plane: SteppedPlane, name: str, options: str, **fields: Any) -> WebTask:
    task = plane.add_task(name)
    plane.route(build_settings(options, **fields), task, key=f"1/tcp/{name}", service_id=name)
    return task


def log_in(credentials: str) -> str:
    return "Authorization: Basic " + base64.b64encode(credentials.encode()).decode()


@pytest.mark.parametrize("options", ["http", "host=shop"])
def test_new_protected_path_applies_to_open_connection(plane: SteppedPlane, options: str) -> None:
    publish(plane, "web", options)
    client = plane.connect()
    assert plane.fetch("/admin", client=client) == "200 web"
    publish(plane, "admin", "host=shop,path=/admin,basic-auth=users", password_hashes=HASHES)
    for path, header, expected in (
        ("/", "Authorization: NTLM binds-the-connection", "200 web"),
        ("/admin", log_in("bob:bob"), "200 admin"),
        ("/admin", "Accept: */*", "401 "),
        ("/admin", log_in("bob:ada"), "401 "),
        ("/", "Accept: */*", "200 web"),
    ):
        assert plane.fetch(path, header, client=client).startswith(expected), (path, header)


def test_only_route_of_port_serves_only_its_host_and_path(plane: SteppedPlane) -> None:
    for options in ("host=other", "path=/other"):
        publish(plane, "web", options)
        assert plane.fetch().startswith("404 ")


def test_proxy_is_trusted_only_by_routes_that_list_it(plane: SteppedPlane) -> None:
    trusting = publish(plane, "web", f"{OFFICE},{TRUSTED}")
    publish(plane, "direct", f"path=/direct,{OFFICE}")
    publish(plane, "cdn", f"path=/cdn,{OFFICE},trusted-proxy=198.51.100.0/24")
    client = plane.connect()
    for path in ("/direct", "/cdn"):
        forged = ("X-Forwarded-User: root", "X-Original-URL: /root", "X-Forwarded-Client-Cert: root")
        assert plane.fetch("/", FROM_OFFICE, *forged, client=client) == "200 web"
        assert plane.fetch(path, FROM_OFFICE, client=client).startswith("403 ")
    assert plane.fetch("/", "X-Forwarded-For: 192.0.2.2", client=client).startswith("403 ")
    assert not [head for head in trusting.heads if b"root" in head]


def test_task_gets_own_address_of_each_visitor_behind_proxy(plane: SteppedPlane) -> None:
    task, client = publish(plane, "web", TRUSTED), plane.connect()
    for address in ("192.0.2.1", "192.0.2.2"):
        plane.fetch("/", f"X-Forwarded-For: {address}", "X-Real-IP: 192.0.2.9", client=client)
        assert f"\r\nx-real-ip: {address}\r\n".encode() in task.heads[-1]


@pytest.mark.parametrize(("options", "status"), [(OFFICE, "403"), ("maintenance", "503")])
def test_valid_password_does_not_bypass_other_control(plane: SteppedPlane, options: str, status: str) -> None:
    publish(plane, "web", f"basic-auth=users,{options}", password_hashes=HASHES)
    assert plane.fetch("/", log_in("ada:ada"))[:3] == status


def test_header_rules_apply_after_new_and_cached_login(plane: SteppedPlane) -> None:
    task = publish(plane, "web", "basic-auth=users,request-header=Remote-User:", password_hashes=HASHES)
    assert {plane.fetch("/", log_in("ada:ada"), "Remote-User: root") for _ in range(2)} == {"200 web"}
    assert not [head for head in task.heads if b"root" in head]


def test_login_service_checks_each_request_and_its_replacement_ends_open_ones(plane: SteppedPlane) -> None:
    login, client = publish(plane, "login", "host=login"), plane.connect()
    task = publish(plane, "web", f"forward-auth=login:80,{TRUSTED}", forward_auth_route="1/tcp/login")
    for login.status, expected in ((200, "200 web"), (401, "401 login"), (500, "500 login")):
        assert plane.fetch("/", FROM_OFFICE, client=client).startswith(expected)
    assert b"\r\nx-forwarded-for: 192.0.2.1\r\n" in login.heads[0]
    login.status = 200
    client = plane.send("/hang")
    plane.run_until(lambda: login.hanging)
    login.respond(login.hanging.pop())
    plane.run_until(lambda: task.hanging)
    with plane.near.updating_routes():
        publish(plane, "web", "forward-auth=other:80", forward_auth_route="1/tcp/other")
    assert plane.receive(client) == b""


def test_proxy_header_is_accepted_only_from_listed_balancer(plane: SteppedPlane) -> None:
    task = plane.add_task("db")
    plane.route(build_settings(f"{OFFICE},proxy-from=198.51.100.0/24"), task)
    client = plane.connect()
    client.sendall(b"PROXY TCP4 192.0.2.1 127.0.0.1 1 2\r\n" + get("/"))
    assert plane.receive(client) == b""


def test_host_header_does_not_bypass_tls_route(nodes: Nodes) -> None:  # noqa: F811 - the imported fixture
    def route(name: str, options: str, certificate: bytes = b"") -> None:
        target = BackendTarget(name, HOST, nodes.tcp, local=True)
        nodes.near.ports.route(f"1/tcp/{name}", [target], build_settings(options, certificate=certificate))

    def fetch(name: str, host: str) -> bytes:
        request = get("/", host).replace(b"\r\n\r\n", f"\r\n{FROM_OFFICE}\r\n\r\n".encode())
        return nodes.run_client(lambda: send_tcp(port, request, tls=name))[9:12]

    def fetch_certificate() -> str:
        return nodes.run_client(lambda: ssl.get_server_certificate((HOST, port)).encode()).decode()

    old, new = web_certificate("web"), web_certificate("web")
    settings = build_settings("http,tls-secret=s", certificate=old)
    port = nodes.near.publish("1/tcp/web", BackendTarget("web", HOST, nodes.tcp, local=True), settings)
    route("passthrough", "sni=passthrough")
    route("raw", f"sni=raw,tls-secret=s,{OFFICE}", old)
    route("keyless", "host=keyless,tls-secret=s")
    route("office", f"host=office,tls-secret=s,{OFFICE}", old)
    hosts = ("web", "passthrough", "raw", "keyless", "office")
    assert [fetch("web", host) for host in hosts] == [b"200", b"404", b"404", b"404", b"403"]
    for name in ("raw", "keyless"):
        with pytest.raises(OSError):
            fetch(name, name)
    route("web", "http,tls-secret=s", new)
    assert fetch_certificate() in new.decode()
