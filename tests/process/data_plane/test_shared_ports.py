"""Tests services that share a port by host name and path, with TLS termination at the gateway or SNI passthrough."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import os
import random
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.proxy_protocol import Address, encode
from swarmbus.kit import portable
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import ProxyVersion
from tests.process.data_plane.test_http_ports import Browser, HttpTask, http_tasks, send_raw
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, PlaneClient, backend, descriptors, plane, serving, tasks
from tests.support.running import run_async, tls_server
from tests.support.seeds import SEED
from tests.support.waiting import eventually, scaled


@dataclass(frozen=True)
class Part:
    """One service's route on a shared port."""

    service: str
    backend: Backend
    ingress: IngressConfig
    certificate: bytes = b""

    def on(self, port: int) -> Route:
        """Return the route for a port."""
        return Route(
            service_id=ServiceId(self.service),
            service_name=self.service,
            published_port=port,
            ingress=self.ingress,
            backends=(self.backend,),
            certificate=self.certificate,
        )


def http_part(task: HttpTask, *hosts: str, paths: tuple[str, ...] = ()) -> Part:
    http = HttpConfig(hosts=hosts, paths=paths, head_timeout_s=scaled(2.0))
    return Part(task.name, backend(task.name, task.port), IngressConfig(http=http))


def https_part(task: HttpTask, *hosts: str, head_timeout_s: float = 10.0) -> Part:
    http = HttpConfig(hosts=hosts, head_timeout_s=head_timeout_s)
    ingress = IngressConfig(http=http, tls_secret="site")
    return Part(task.name, backend(task.name, task.port), ingress, web_certificate(*hosts))


@asynccontextmanager
async def tls_echo(name: str) -> AsyncIterator[int]:
    """Run a task that terminates TLS itself, and echoes each line with its name."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            writer.write(name.encode() + b":" + line)
            await writer.drain()
        writer.close()

    async with tls_server(echo, server_context(name)) as port:
        yield port


def server_context(name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    memory = portable.memfd_create("certificate")
    os.write(memory, web_certificate(name))
    context.load_cert_chain(f"/proc/self/fd/{memory}")
    os.close(memory)
    return context


def client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def tls_visitor(port: int, name: str | None) -> PlaneClient:
    return PlaneClient(*await asyncio.open_connection(HOST, port, ssl=client_context(), server_hostname=name or ""))


def certificate_names(visitor: PlaneClient) -> str:
    """Return the DNS names in the server's certificate."""
    from cryptography import x509

    data = visitor.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    names = x509.load_der_x509_certificate(data).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return ",".join(names.get_values_for_type(x509.DNSName))


async def request(browser: Browser, host: str, target: str = "/") -> tuple[int, str]:
    """Send a request, and return the status and the name of the task that responded."""
    browser.host = host
    status, lines = await browser.request(target)
    return status, lines[0]


def test_services_share_port_by_host_and_path_on_one_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("shop", "api", "rest") as (shop, api, rest):
            parts = (http_part(shop, "shop.example"), http_part(api, "shop.example", paths=("/api",)), http_part(rest))
            await running.show(*(part.on(port) for part in parts))
            browser = await Browser.open(port)
            assert await request(browser, "shop.example") == (200, "shop")
            assert await request(browser, "shop.example:80", "/api/1") == (200, "api")
            assert await request(browser, "shop.example", "/apiary") == (200, "shop")
            assert await request(browser, "other.example", "/api") == (200, "rest")
            await browser.leave()

    run_async(scenario())


def test_shared_port_returns_404_for_unknown_host_as_services_are_added_and_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b") as (a, b):
            await running.show(http_part(a, "a.example").on(port))
            browser, persistent = await Browser.open(port), await Browser.open(port)
            assert await request(persistent, "a.example") == (200, "a")
            assert (await request(browser, "b.example"))[0] == 404
            await browser.leave()
            await running.show(http_part(a, "a.example").on(port), http_part(b, "b.example").on(port))
            assert await request(persistent, "b.example") == (200, "b")
            await running.show(http_part(b, "b.example").on(port))
            assert (await request(persistent, "a.example"))[0] == 404
            await persistent.leave()
            await running.show()
            with pytest.raises(ConnectionRefusedError):
                await PlaneClient.connect(port)

    run_async(scenario())


def test_port_can_switch_between_serving_one_service_and_routing_by_hostname(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,), tasks("plain") as (plain,):
            for _ in range(2):
                await running.show(Part("plain", plain.backend(), IngressConfig()).on(port))
                visitor = await PlaneClient.connect(port)
                assert await visitor.send_line() == "plain"
                await visitor.disconnect()
                await running.show(http_part(task, "a.example").on(port))
                browser = await Browser.open(port)
                assert await request(browser, "a.example") == (200, "a")
                await browser.leave()

    run_async(scenario())


def test_gateway_terminates_tls_with_certificate_for_server_name(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b") as (a, b):
            await running.show(https_part(a, "a.example").on(port), https_part(b, "b.example").on(port))
            for name in ("a", "b"):
                visitor = await tls_visitor(port, f"{name}.example")
                assert certificate_names(visitor) == f"{name}.example"
                browser = Browser(visitor)
                browser.host = f"{name}.example"
                for _ in range(3):
                    status, lines = await browser.request("/x", "POST", b"z" * 100_000)
                    assert (status, lines[0]) == (200, name)
                    assert "x-forwarded-proto: https" in lines
                    assert f"x-forwarded-for: {HOST}" in lines
                await browser.leave()
            with pytest.raises(OSError, match=r"."):
                await tls_visitor(port, "c.example")

    run_async(scenario())


@pytest.mark.parametrize("size", [1, 300_000, 5_000_000])
def test_data_arrives_intact_through_tls_termination(tmp_path: Path, size: int) -> None:
    body = random.Random(size).randbytes(size)

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await running.show(https_part(task, "a.example").on(port))
            browser = Browser(await tls_visitor(port, "a.example"))
            browser.host = "a.example"
            status, lines = await browser.request(f"/up?{size}", "POST", body)
            assert status == 200
            assert lines[2] == hashlib.sha256(body).hexdigest()
            assert len(lines[-1]) >= size
            await browser.leave()

    run_async(scenario(), timeout_s=60)


def test_tls_termination_works_for_non_http_protocol(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, tasks("db") as (task,):
            ingress = IngressConfig(tls_secret="site")
            await running.show(Part("db", task.backend(), ingress, web_certificate("db.example")).on(port))
            (pid,) = running.pids
            await running.plane.collect_counters()  # The worker receives its listener after it confirms the table.
            before = descriptors(pid)
            for _ in range(5):
                visitor = await tls_visitor(port, None)
                assert await visitor.send_line() == "db"
                await visitor.disconnect()
            await eventually(lambda: descriptors(pid) <= before)

    run_async(scenario())


def test_new_certificate_applies_to_new_connections_only(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            part = https_part(task, "a.example")
            await running.show(part.on(port))
            old = await tls_visitor(port, "a.example")
            browser = Browser(old)
            browser.host = "a.example"
            assert (await browser.request())[0] == 200
            await running.show(
                Part("a", part.backend, part.ingress, web_certificate("a.example", "new.example")).on(port)
            )
            new = await tls_visitor(port, "a.example")
            assert certificate_names(new) == "a.example,new.example"
            assert (await browser.request())[0] == 200
            await new.disconnect()
            await browser.leave()

    run_async(scenario())


@pytest.mark.parametrize("certificate", [b"", b"-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n"])
def test_missing_certificate_rejects_new_clients_without_affecting_other_services(
    tmp_path: Path, certificate: bytes
) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b") as (a, b):
            part = https_part(a, "a.example")
            broken = Part("a", part.backend, part.ingress, certificate)
            await running.show(broken.on(port), https_part(b, "b.example").on(port))
            with pytest.raises(OSError, match=r"."):
                await tls_visitor(port, "a.example")
            browser = Browser(await tls_visitor(port, "b.example"))
            assert await request(browser, "b.example") == (200, "b")
            assert (await request(browser, "a.example"))[0] == 404
            await browser.leave()

    run_async(scenario())


def test_sni_passthrough_coexists_with_tls_termination(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with (
            plane(tmp_path) as running,
            tls_echo("one.example") as one,
            tls_echo("rest.example") as rest,
            http_tasks("web") as (web,),
        ):
            await running.show(
                Part("one", backend("one", one), IngressConfig(sni=("one.example",))).on(port),
                Part("rest", backend("rest", rest), IngressConfig(sni=("*",))).on(port),
                https_part(web, "web.example").on(port),
            )
            for requested, served in (
                ("one.example", "one.example"),
                ("x.example", "rest.example"),
                (None, "rest.example"),
            ):
                visitor = await tls_visitor(port, requested)
                assert certificate_names(visitor) == served
                assert await visitor.send_line() == served
                await visitor.disconnect()
            browser = Browser(await tls_visitor(port, "web.example"))
            assert await request(browser, "web.example") == (200, "web")
            await browser.leave()

    run_async(scenario())


def test_passthrough_forwards_client_address_from_trusted_balancer(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        client = Address("203.0.113.9", 50123)
        received = asyncio.get_running_loop().create_future()

        async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            received.set_result(await reader.readuntil(b"\r\n"))

        async with plane(tmp_path) as running, serving(receive) as task_port:
            ingress = IngressConfig(sni=("a.example",), proxy_from=("127.0.0.0/8",), proxy_to=ProxyVersion.V1)
            await running.show(Part("a", backend("a", task_port), ingress).on(port))
            visitor = await PlaneClient.connect(port)
            hello = _hello("a.example")
            for chunk in (encode("v1", client, Address("198.51.100.1", 443)), hello[:40], hello[40:]):
                visitor.writer.write(chunk)
                await visitor.writer.drain()
            assert b" 203.0.113.9 " in await asyncio.wait_for(received, scaled(10.0))
            await visitor.disconnect()

    run_async(scenario())


def _hello(name: str) -> bytes:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        client_context().wrap_bio(incoming, outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


def test_fuzzed_client_hello_does_not_crash_worker_or_leak_connection(tmp_path: Path) -> None:
    rng = random.Random(SEED)

    def fuzzed_hello() -> bytes:
        data = bytearray(_hello("a.example"))
        for _ in range(rng.randrange(4)):
            data[rng.randrange(min(len(data), 60))] = rng.randrange(256)
        return bytes(data[: rng.randrange(len(data) + 1)]) + rng.randbytes(rng.randrange(30))

    async def talk(port: int, data: bytes) -> None:
        visitor = await PlaneClient.connect(port)
        with contextlib.suppress(OSError):  # the gateway may have closed the connection
            visitor.writer.write(data)
            visitor.writer.write_eof()
            async with asyncio.timeout(scaled(20.0)):
                await visitor.reader.read()
        await visitor.disconnect()

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await running.show(https_part(task, "a.example").on(port))
            (pid,) = running.pids
            for _ in range(10):
                await asyncio.gather(*(talk(port, fuzzed_hello()) for _ in range(20)))
            assert running.pids == [pid], f"seed {SEED}"
            browser = Browser(await tls_visitor(port, "a.example"))
            assert await request(browser, "a.example") == (200, "a"), f"seed {SEED}"
            await browser.leave()
            async with asyncio.timeout(scaled(20.0)):
                while (await running.plane.collect_counters())[0].worker["open"]:
                    continue

    run_async(scenario(), timeout_s=60)


def test_partial_client_hello_times_out_without_affecting_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await running.show(https_part(task, "a.example", head_timeout_s=scaled(1.0)).on(port))
            slow = [await PlaneClient.connect(port) for _ in range(50)]
            for visitor in slow:
                visitor.writer.write(_hello("a.example")[:30])
            browser = Browser(await tls_visitor(port, "a.example"))
            assert await request(browser, "a.example") == (200, "a")
            await browser.leave()
            async with asyncio.timeout(scaled(25.0)):
                for visitor in slow:
                    with contextlib.suppress(ConnectionError):
                        assert await visitor.reader.read() == b""
                    await visitor.disconnect()

    run_async(scenario(), timeout_s=60)


# -- WebSocket (RFC 6455)


def _frame(opcode: int, payload: bytes, mask: bytes) -> bytes:
    length = len(payload)
    head = bytes([0x80 | opcode])
    size = bytes([0x80 | length]) if length < 126 else bytes([0x80 | 126]) + struct.pack("!H", length)
    masked = bytes(byte ^ mask[index % 4] for index, byte in enumerate(payload))
    return head + size + mask + masked


async def _read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    first, second = await reader.readexactly(2)
    length = second & 0x7F
    if length == 126:
        (length,) = struct.unpack("!H", await reader.readexactly(2))
    mask = await reader.readexactly(4) if second & 0x80 else b"\0\0\0\0"
    data = await reader.readexactly(length)
    return first & 0x0F, bytes(byte ^ mask[index % 4] for index, byte in enumerate(data))


async def _web_socket_task(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in head.split("\r\n"))}
    accept = base64.b64encode(
        hashlib.sha1(headers["sec-websocket-key"].encode() + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest()
    )
    writer.write(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n")
    writer.write(b"Sec-WebSocket-Protocol: chat\r\nSec-WebSocket-Accept: " + accept + b"\r\n\r\n")
    while True:
        opcode, payload = await _read_frame(reader)
        if opcode == 8:
            writer.write(bytes([0x88, len(payload)]) + payload)
            return
        size = bytes([len(payload)]) if len(payload) < 126 else bytes([126]) + struct.pack("!H", len(payload))
        writer.write(bytes([0x80 | opcode]) + size + payload)


@pytest.mark.parametrize("encrypted", [False, True])
def test_websockets_are_forwarded(tmp_path: Path, encrypted: bool) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, serving(_web_socket_task) as task_port:
            http = HttpConfig(hosts=("chat.example",))
            ingress = IngressConfig(http=http, tls_secret="site" if encrypted else "")
            certificate = web_certificate("chat.example") if encrypted else b""
            await running.show(Part("chat", backend("chat", task_port), ingress, certificate).on(port))
            visitor = await (tls_visitor(port, "chat.example") if encrypted else PlaneClient.connect(port))
            key = base64.b64encode(os.urandom(16))
            visitor.writer.write(
                b"GET /room HTTP/1.1\r\nHost: chat.example\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n"
                b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: chat\r\nSec-WebSocket-Key: " + key + b"\r\n\r\n"
            )
            head = (await visitor.reader.readuntil(b"\r\n\r\n")).lower()
            accept = base64.b64encode(hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
            assert b" 101 " in head
            assert b"sec-websocket-accept: " + accept.lower() in head
            assert b"sec-websocket-protocol: chat" in head
            for size in (1, 200, 60_000):
                data = random.Random(size).randbytes(size)
                visitor.writer.write(_frame(2, data, b"mask"))
                assert await _read_frame(visitor.reader) == (2, data)
            visitor.writer.write(_frame(8, struct.pack("!H", 1000), b"mask"))
            assert await _read_frame(visitor.reader) == (8, struct.pack("!H", 1000))
            assert await visitor.reader.read() == b""
            await visitor.disconnect()

    run_async(scenario())


def test_absolute_request_target_overrides_host_header(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b") as (a, b):
            await running.show(http_part(a, "a.example").on(port), http_part(b, "b.example").on(port))
            response = await send_raw(
                port, b"GET http://b.example/x HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n"
            )
            assert b"x-task: b" in response.lower()

    run_async(scenario())
