"""Tests allow lists, logins, and request rewriting through a real data plane."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import socket
from pathlib import Path
from typing import Any

import bcrypt
import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.load_balancing.route_table import RouteTableChange
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.states import Protocol
from tests.process.data_plane.test_http_ports import http_tasks, send_raw
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, Server, backend, plane, route, serving
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci


def build_route(port: int, options: str, *tasks: Any, **fields: Any) -> Route:
    ingress = parse_port(f"target=80,{options}", "--publish").ingress
    return replace(route(port, *(backend(task.name, task.port) for task in tasks), ingress=ingress), **fields)


def hash_password(password: str) -> str:
    return bcrypt.hashpw(password.encode(), bcrypt.gensalt(4)).decode().replace("$2b$", "$2y$", 1)


def log_in(credentials: str) -> str:
    return "Authorization: Basic " + base64.b64encode(credentials.encode()).decode()


async def send(port: int, *headers: str, target: str = "/", body: str = "") -> tuple[int, str]:
    """Send one request, and return the response's status and text."""
    lines = [f"{'POST' if body else 'GET'} {target} HTTP/1.1", "Host: shop", "Connection: close", *headers]
    request = "\r\n".join([*lines, f"Content-Length: {len(body)}", "", body])
    response = (await send_raw(port, request.encode())).decode()
    return int(response.split()[1]), response


class LoginTask(Server):
    """Admits requests that have the session cookie, and redirects all others."""

    name = "login"

    def __init__(self) -> None:
        super().__init__(self._respond)
        self.requests: list[str] = []

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = (await reader.readuntil(b"\r\n\r\n")).decode()
        self.requests.append(request)
        if "session=valid" in request:
            writer.write(b"HTTP/1.1 202 Accepted\r\nRemote-User: ada\r\nX-Other: 1\r\nContent-Length: 0\r\n\r\n")
        elif "session=truncated" in request:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nabc")
        else:
            writer.write(b"HTTP/1.1 302 Found\r\nLocation: /login\r\nSet-Cookie: state=1\r\n\r\nlog in first")
        await writer.drain()


def test_basic_auth_admits_only_current_passwords(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            protected = build_route(port, "basic-auth=users", task, password_hashes={"ada": hash_password("one")})
            await running.show(protected)
            status, text = await send(port)
            assert status == 401
            assert "www-authenticate: Basic" in text
            for _ in range(2):  # The second round uses the cached results.
                assert (await send(port, log_in("ada:two")))[0] == 401
                assert (await send(port, log_in("eve:one")))[0] == 401
            assert task.requests == 0
            logins = (send(port, log_in("ada:one"), "X-Forwarded-User: root", body="data") for _ in range(5))
            for status, text in (*await asyncio.gather(*logins), await send(port, log_in("ada:one"))):
                assert status == 200
                assert "x-forwarded-user: ada" in text
                assert "root" not in text
                assert "authorization" not in text

            await running.show(replace(protected, password_hashes={"ada": hash_password("two")}))
            assert (await send(port, log_in("ada:one")))[0] == 401
            assert (await send(port, log_in("ada:two")))[0] == 200
            await running.show(replace(protected, password_hashes={}, error_page=b"<p>sorry"))
            status, text = await send(port, log_in("ada:two"))
            assert (status, text.endswith("<p>sorry")) == (503, True)

    run_async(scenario())


def test_forward_auth_admits_request_only_after_complete_2xx_response_from_auth_service(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, login = free_port(), LoginTask()
        await login.open()
        async with plane(tmp_path) as running, http_tasks("a") as (task,), contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(login.close)
            login_route = build_route(free_port(), "drain=0s", login, service_id=ServiceId("login"))
            options = "forward-auth=login:80/verify,forward-auth-header=Remote-User,path=/app,strip-prefix"
            protected = build_route(port, options, task, forward_auth_route=login_route.key)
            await running.show(protected, login_route)

            status, text = await send(port, target="/app/x?y=1")
            assert status == 302
            assert "Location: /login\r\nSet-Cookie: state=1" in text
            assert text.endswith("log in first")
            assert login.requests[0].startswith("GET /verify HTTP/1.1\r\n")
            assert "x-forwarded-uri: /app/x?y=1\r\n" in login.requests[0]
            assert (await send(port, "Cookie: session=truncated", target="/app"))[0] == 503
            assert task.requests == 0

            status, text = await send(port, "Cookie: session=valid", "Remote_User: root", target="/app/x", body="data")
            assert status == 200
            assert "POST /x\n3a6eb0790f39ac87c94f3856b2dd2c5d110e6811602261a9a923d3bb23adc8b7\n" in text
            assert "remote-user: ada" in text
            assert "root" not in text
            assert "x-other" not in text

            await running.show(protected)
            assert (await send(port, "Cookie: session=valid", target="/app"))[0] == 503
            assert task.requests == 1

    run_async(scenario())


def test_sticky_cookie_routes_client_to_same_task_until_that_task_is_gone(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b", "c") as tasks:
            await running.show(build_route(port, "balance=cookie", *tasks))
            cookie = (await send(port))[1].partition("set-cookie: ")[2].partition(";")[0]
            for _ in range(15):
                assert "set-cookie" not in (await send(port, f"Cookie: a=b; {cookie}"))[1]
            assert sorted(task.requests for task in tasks) == [0, 0, 16]
            await running.show(build_route(port, "balance=cookie", *(task for task in tasks if not task.requests)))
            status, text = await send(port, f"Cookie: {cookie}")
            assert (status, "set-cookie" in text, f"set-cookie: {cookie}" in text) == (200, True, False)

    run_async(scenario())


def test_allow_list_rejects_other_http_and_tcp_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, tcp_port = free_port(), free_port()
        request = b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n"

        async def send_over_tcp(data: bytes) -> bytes:
            return (await send_raw(tcp_port, data)).removeprefix(b"reset")

        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await running.show(
                build_route(port, "http,allow=192.0.2.0/24", task), build_route(tcp_port, "allow=192.0.2.0/24", task)
            )
            assert (await send(port, "X-Forwarded-For: 192.0.2.7"))[0] == 403
            assert await send_over_tcp(request) == b""
            await running.show(
                build_route(port, "allow=192.0.2.0/24,trusted-proxy=127.0.0.0/8", task),
                build_route(tcp_port, "allow=192.0.2.0/24,proxy-from=127.0.0.0/8", task),
            )
            assert (await send(port, "X-Forwarded-For: 192.0.2.7, 198.51.100.1"))[0] == 403
            assert await send_over_tcp(b"PROXY TCP4 198.51.100.1 127.0.0.1 1 2\r\n" + request) == b""
            assert task.requests == 0
            assert (await send(port, "X-Forwarded-For: 192.0.2.7"))[0] == 200
            assert b" 200 " in await send_over_tcp(b"PROXY TCP4 192.0.2.7 127.0.0.1 1 2\r\n" + request)

            assert await send_over_tcp(request) == b""
            problems = running.plane.problems
            await eventually(lambda: any("sent no PROXY protocol header" in each.cause for each in problems.found))

    run_async(scenario())


def test_allow_list_applies_to_udp_and_to_tls_passthrough(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, loop, connections = free_port(), asyncio.get_running_loop(), []

        async def record_connection(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connections.append(writer)

        with socket.socket(type=socket.SOCK_DGRAM) as udp_task:
            udp_task.bind((HOST, 0))
            udp_task.setblocking(False)
            async with plane(tmp_path) as running, serving(record_connection) as tls_port:
                udp = build_route(port, "allow=127.0.0.3", backends=(backend("a", udp_task.getsockname()[1]),))
                tls = build_route(port, "allow=127.0.0.3,sni=db", backends=(backend("b", tls_port),))
                await running.show(replace(udp, protocol=Protocol.UDP), tls)
                for source, expected in (("127.0.0.2", 0), ("127.0.0.3", 1)):
                    with socket.socket(type=socket.SOCK_DGRAM) as client:
                        client.bind((source, 0))
                        client.sendto(source.encode(), (HOST, port))
                    with pytest.raises(OSError):
                        await asyncio.open_connection(
                            HOST, port, ssl=True, server_hostname="db", local_addr=(source, 0)
                        )
                    assert len(connections) == expected
                assert await loop.sock_recv(udp_task, 100) == b"127.0.0.3"

    run_async(scenario())


def test_basic_auth_limits_pending_checks_of_one_client(tmp_path: Path) -> None:
    async def scenario() -> None:
        port, slow_hash = free_port(), hash_password("one").replace("$04$", "$10$", 1)
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await running.show(build_route(port, "basic-auth=users", task, password_hashes={"ada": slow_hash}))
            responses = await asyncio.gather(*(send(port, log_in(f"ada:{number}")) for number in range(20)))
            assert {status for status, _ in responses} == {401, 429}

    run_async(scenario())


def test_port_listens_only_on_its_addresses_and_nodes_until_it_is_removed(tmp_path: Path) -> None:
    def list_open_addresses(port: int) -> list[str]:
        found = []
        for host in (HOST, "127.0.0.2"):
            with contextlib.suppress(ConnectionError), socket.create_connection((host, port)):
                found.append(host)
        return found

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running:
            public = route(port)
            for current, expected in (
                (public, [HOST]),
                (build_route(port, "address=127.0.0.2"), ["127.0.0.2"]),
                (replace(public, nodes=("n2",)), []),
                (public, [HOST]),
            ):
                await running.show(current)
                await eventually(lambda expected=expected: list_open_addresses(port) == expected)
            running.plane.apply(RouteTableChange(epoch=9, full=False, routes=(), removed=(public.key,)))
            await eventually(lambda: not list_open_addresses(port))

    run_async(scenario())
