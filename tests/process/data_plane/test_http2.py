"""Tests HTTP/2, the connection pool, compression, and trusted proxies through a real data plane."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import resource
import socket
import ssl
import struct
import zlib
from collections import Counter
from collections.abc import AsyncIterator
from compression import zstd
from pathlib import Path

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from msgspec.structs import replace

from swarmbus.gateway.core.http import http2_session as h2s
from swarmbus.gateway.plane.resources.compression_scheduler import load_codings
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from tests.process.data_plane.test_http_ports import Browser, http_tasks, send_raw, show
from tests.process.data_plane.test_mesh import two_nodes
from tests.process.data_plane.test_shared_ports import Part, client_context, https_part
from tests.support.clients.http2_client import frame, http2_client, split_frames
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, Plane, PlaneClient, Server, backend, plane, route, serving
from tests.support.running import run_async
from tests.support.seeds import SEED
from tests.support.waiting import eventually, scaled

TEXT = b"".join(b"line %d of a page\n" % number for number in range(20_000))


def ingress(**options: object) -> IngressConfig:
    return IngressConfig(http=HttpConfig(**options))


async def serve_files(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve text, an event stream that stays open, an endless download, and a truncated response."""
    with contextlib.suppress(asyncio.IncompleteReadError):
        while path := (await reader.readuntil(b"\r\n\r\n")).split()[1]:
            if path == b"/events":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
            elif path == b"/slow-text":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\nfirst part")
            elif path == b"/endless":
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + TEXT)
            elif path == b"/truncated":
                writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
                return
            elif path == b"/stalled-upload":
                writer.transport.pause_reading()
                await writer.wait_closed()
            else:
                body = TEXT if path == b"/text" else b"small"
                head = b'HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nETag: "1"\r\nContent-Length: %d\r\n\r\n'
                writer.write(head % len(body) + body)


@contextlib.asynccontextmanager
async def file_site(tmp_path: Path, **options: object) -> AsyncIterator[tuple[Plane, int, Server]]:
    port, task = free_port(), Server(serve_files)
    await task.open()
    with task._server.sockets[0].dup() as listener:
        listener.listen(4096)
    try:
        async with plane(tmp_path) as running:
            await running.show(route(port, backend("a", task.port), ingress=ingress(**options)))
            yield running, port, task
            await assert_nothing_is_open(running)
    finally:
        await task.close()
    assert_no_worker_errors(tmp_path)


async def assert_nothing_is_open(running: Plane) -> None:
    async with asyncio.timeout(scaled(10.0)):
        while (counts := (await running.plane.collect_counters())[0]).worker["open"]:
            continue
    assert all(task["open"] == 0 for task in counts.tasks.values()), counts.tasks


def assert_no_worker_errors(tmp_path: Path) -> None:
    assert not "".join(path.read_text() for path in tmp_path.rglob("plane*.log"))


def test_requests_are_balanced_individually_over_pooled_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b", "c") as tasks:
            round_robin = type(IngressConfig().algorithm)("round_robin")
            await show(running, port, *tasks, ingress=replace(ingress(), algorithm=round_robin))
            browsers = [await Browser.open(port) for _ in range(5)]
            served = Counter([(await browsers[0].request())[1][0] for _ in range(12)])
            async with http2_client(port) as client:
                served.update([(await client.get()).lines[0] for _ in range(12)])
            assert served == {"a": 8, "b": 8, "c": 8}
            for browser in browsers:
                await browser.request()
            assert [task.connections for task in tasks] == [1, 1, 1]
            await show(running, port, *tasks, draining="a", ingress=replace(ingress(), algorithm=round_robin))
            await eventually(lambda: not tasks[0].connections, 2.0)
            for browser in browsers:
                await browser.leave()

    run_async(scenario())


def test_http2_forwards_bodies_and_routes_each_stream_by_its_own_host(tmp_path: Path) -> None:
    body = random.Random(SEED).randbytes(3_000_000)

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("shop", "blog", "old") as (shop, blog, old):
            legacy = https_part(old, "old")
            legacy = Part(
                "old",
                legacy.backend,
                replace(legacy.ingress, http=HttpConfig(hosts=("old",), http2=False)),
                legacy.certificate,
            )
            passthrough = Part("raw", backend("raw", old.port), IngressConfig(sni=("raw",)))
            parts = (https_part(shop, "shop"), https_part(blog, "blog"), legacy, passthrough)
            await running.show(*(part.on(port) for part in parts))
            async with http2_client(port, tls_name="shop") as client:
                reply = await client.get("/café", ("cookie", "a=1"), ("cookie", "b=2"), ("x-real-ip", "forged"))
                assert reply.status == 502, "h11 rejects a raw UTF-8 target, so it must have reached the task"
                reply = await client.get("/", ("cookie", "a=1"), ("cookie", "b=2"), ("x-real-ip", "forged"))
                assert {"shop", "cookie: a=1; b=2", f"x-real-ip: {HOST}", "x-forwarded-proto: https"} <= set(
                    reply.lines
                )
                assert (await client.get(host="blog")).lines[0] == "blog"
                assert (await client.get(host="old")).reset_code == h2s.HTTP_1_1_REQUIRED
                assert (await client.get(host="raw")).status == 421
                missing = await client.get(host="missing")
                assert (missing.status, missing.headers["date"][-3:]) == (404, "GMT")
                assert old.requests == 0
                for headers in ((), (("content-length", str(len(body))),)):
                    reply = client.start(f"/?{len(body)}", *headers, method="POST")
                    await client.upload(reply, body)
                    assert reply.lines[2] == hashlib.sha256(body).hexdigest()
                    assert reply.body.endswith(b"x" * len(body))
            async with http2_client(port, tls_name="old") as client:
                assert client.writer.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"
            await assert_nothing_is_open(running)

    run_async(scenario())
    assert_no_worker_errors(tmp_path)


def test_event_streams_do_not_block_other_requests_and_end_with_their_client(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with file_site(tmp_path) as (_, port, task), http2_client(port) as client:
            streams = [client.start("/events") for _ in range(20)]
            await client.wait(lambda: all(stream.body for stream in streams))
            for stream in streams:
                client.h2.reset_stream(stream.stream_id, h2s.CANCEL)
            assert (await client.get("/text")).body == TEXT
            await eventually(lambda: task.connections <= 1)
            assert (await client.get("/truncated")).reset_code == h2s.INTERNAL_ERROR

    run_async(scenario())


def test_one_http2_client_causes_at_most_six_concurrent_connection_attempts_to_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        with socket.create_server((HOST, 0), backlog=1) as stalled:
            async with plane(tmp_path) as running:
                await running.show(route(port, backend("a", stalled.getsockname()[1]), ingress=ingress()))
                async with http2_client(port) as client:
                    for _ in range(100):
                        client.start()
                    client.flush()
                    while (await running.plane.collect_counters())[0].worker["open"] < 100:
                        continue
                    # Two connections fit in the backlog and stop being new.
                    assert (await running.counts("a", port))["open"] <= 6 + 2
                await assert_nothing_is_open(running)

    run_async(scenario())


def test_stopping_proxy_worker_serves_streams_opened_just_after_its_first_goaway(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with serving(serve_files) as task_port:
            leaving = Plane(tmp_path)
            await leaving.plane.start()
            await leaving.show(route(port, backend("a", task_port), ingress=ingress()))
            async with http2_client(port) as client:
                await client.get()
                draining = asyncio.ensure_future(leaving.plane.drain(scaled(5.0)))
                goaway, ping = split_frames(await client.reader.readexactly(34))
                assert goaway[3] == struct.pack("!II", (1 << 31) - 1, h2s.NO_ERROR)
                client.start()
                client.writer.write(client.h2.data_to_send() + frame(h2s.PING, h2s.ACK, 0, ping[3]))
                frames = split_frames(await client.reader.read())
                assert (h2s.GOAWAY, 0, 0, struct.pack("!II", 3, h2s.NO_ERROR)) in frames
                assert frames[-1] == (h2s.DATA, h2s.END_STREAM, 3, b"small")
            await draining

    run_async(scenario())


def test_incomplete_http2_request_headers_time_out(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with file_site(tmp_path, head_timeout_s=0.2) as (_, port, _task):
            async with asyncio.timeout(scaled(5.0)):
                await send_raw(port, h2s.PREFACE + frame(h2s.SETTINGS, 0, 0) + frame(h2s.HEADERS, 0, 1, b"\x82"))

    run_async(scenario())


def test_compression_prefers_zstd_and_never_delays_streams(tmp_path: Path) -> None:
    assert list(load_codings()) == [b"zstd", b"gzip"]

    async def scenario() -> None:
        async with file_site(tmp_path, compress=True) as (_, port, _task), http2_client(port) as client:
            both, gzip = ("accept-encoding", "gzip, br, zstd"), ("accept-encoding", "gzip, zstd;q=0")
            replies = [client.start("/text", gzip) for _ in range(8)]
            reply = await client.get("/text", both)
            assert zstd.decompress(reply.body) == TEXT
            assert (reply.headers["etag"], reply.headers["vary"]) == ('"1+zstd"', "accept-encoding")
            await client.wait(lambda: all(each.is_done for each in replies))
            assert {zlib.decompress(each.body, 31) for each in replies} == {TEXT}
            assert (await client.get("/text")).body == TEXT
            assert (await client.get("/small", both)).body == b"small"
            stream, page = client.start("/events", both), client.start("/slow-text", gzip)
            await client.wait(lambda: stream.body and page.body)
            assert stream.body == b"data: 1\n\n"
            assert zlib.decompressobj(31).decompress(page.body) == b"first part"

    run_async(scenario())


async def serve_h2c(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo each DATA frame as it arrives, and end with trailers, as a streaming gRPC method does."""
    server = H2Connection(H2Configuration(client_side=False))
    server.initiate_connection()
    while data := await reader.read(1 << 16):
        for event in server.receive_data(data):
            if isinstance(event, events.RequestReceived):
                path = dict(event.headers)[b":path"]
                if path == b"/reset":
                    server.reset_stream(event.stream_id, h2s.ENHANCE_YOUR_CALM)
                    break
                server.send_headers(event.stream_id, [(":status", "200")], end_stream=path == b"/fail")
            elif isinstance(event, events.DataReceived) and event.data:
                server.send_data(event.stream_id, event.data)
            elif isinstance(event, events.StreamEnded) and server.open_inbound_streams:
                server.send_headers(event.stream_id, [("grpc-status", "0")], end_stream=True)
        writer.write(server.data_to_send())


def test_h2c_proxying_to_remote_task_relays_bidirectional_streams_trailers_and_resets(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with two_nodes(tmp_path) as nodes, serving(serve_h2c) as task_port:
            await nodes.show(port, nodes.far_backend("far", task_port), ingress=ingress(h2c=True))
            async with http2_client(port) as client:
                for _ in range(2):
                    reply = client.start("/chat", method="POST")
                    client.h2.send_data(reply.stream_id, b"ping")
                    await client.wait(lambda reply=reply: reply.body == b"ping")
                    await client.upload(reply, b"pong")
                    assert (reply.body, reply.trailers) == (b"pingpong", {"grpc-status": "0"})
                assert (await nodes.near.counts("far", port))["connections"] == 1
                assert (await client.get("/fail")).status == 200
                reply = client.start("/reset", method="POST")
                await client.wait(lambda: reply.is_done)
                assert reply.reset_code == h2s.ENHANCE_YOUR_CALM
            request = b"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi"
            assert (await send_raw(port, request)).endswith(b"2\r\nhi\r\n0\r\ngrpc-status: 0\r\n\r\n")
            await assert_nothing_is_open(nodes.near)

    run_async(scenario())
    assert_no_worker_errors(tmp_path)


def test_forwarded_client_address_is_trusted_only_by_service_that_lists_proxy_as_trusted(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("shop", "blog") as (shop, blog):
            part = https_part(shop, "shop")
            http = HttpConfig(
                hosts=("shop",), trusted_proxies=("127.0.0.0/8",), rate_per_s=0.01, rate_burst=1, hsts_s=9
            )
            part = Part("shop", part.backend, replace(part.ingress, http=http), part.certificate)
            await running.show(part.on(port), https_part(blog, "blog").on(port))
            async with http2_client(port, tls_name="shop") as client:
                chain = ("x-forwarded-for", "198.51.100.1, 192.0.2.7, 127.0.0.9")
                reply = await client.get("/", chain, ("x-real-ip", "forged"), ("x-forwarded-user", "forged"))
                assert "x-real-ip: 192.0.2.7" in reply.lines
                assert b"forged" not in reply.body
                limited = await client.get("/", chain)
                assert (limited.status, limited.headers["strict-transport-security"]) == (429, "max-age=9")
                assert (await client.get("/", ("x-forwarded-for", "192.0.2.8"))).status == 200
                assert "strict-transport-security" not in (await client.get(host="missing")).headers
                assert b"192.0.2.7" not in (await client.get("/", chain, host="blog")).body

    run_async(scenario())


def test_tls_session_can_be_resumed_after_backend_tasks_change(tmp_path: Path) -> None:
    context = client_context()

    def connect(port: int, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool]:
        with context.wrap_socket(
            socket.create_connection((HOST, port)), server_hostname="shop", session=session
        ) as tls:
            tls.sendall(b"GET / HTTP/1.1\r\nHost: missing\r\n\r\n")
            assert tls.recv(100).startswith(b"HTTP/1.1 404 ")
            return tls.session, bool(tls.session_reused)

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("shop") as (shop,):
            first = https_part(shop, "shop").on(port)
            await running.show(first)
            session, _ = connect(port, None)
            await running.show(replace(first, backends=(backend("new", shop.port),)))
            assert connect(port, session)[1]

    run_async(scenario())


def read_memory_bytes(pid: int, field: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10


async def flood(port: int, frames: bytes) -> None:
    """Send frames until the gateway ends the connection for exceeding a limit."""
    client = await PlaneClient.connect(port)
    client.writer.write(h2s.PREFACE + frame(h2s.SETTINGS, 0, 0) + frames)
    async with asyncio.timeout(scaled(20.0)):
        kind, _, _, payload = split_frames(await client.reader.read())[-1]
    assert (kind, payload[-1]) == (h2s.GOAWAY, h2s.ENHANCE_YOUR_CALM)
    client.writer.transport.abort()
    await client.disconnect()


def cap_memory(pid: int) -> None:
    """Make allocations fail if a worker grows by more than 128 MiB."""
    cap = read_memory_bytes(pid, "VmData") + (128 << 20)
    resource.prlimit(pid, resource.RLIMIT_DATA, (cap, cap))


@pytest.mark.timeout(600)
def test_proxy_memory_stays_bounded_with_stalled_uploads_and_large_request_headers(tmp_path: Path) -> None:
    """Without the worker's limit, the uploads would need 200 MiB."""
    start, post = h2s.PREFACE + frame(h2s.SETTINGS, 0, 0), b"\x83\x86\x84\x01\x01x"
    uploads = b"".join(frame(h2s.HEADERS, 4, n, post) + frame(h2s.DATA, 0, n, bytes(1 << 14)) * 64 for n in (1, 3))
    large = b"\x40\x01x\x7f\xa1\x1e" + b"y" * 4000
    heads = b"".join(frame(h2s.HEADERS, 4, n, post + large * (n == 1) + b"\xbe" * 7) for n in range(1, 256, 2))

    async def scenario() -> None:
        port = free_port()
        with socket.create_server((HOST, 0), backlog=4096) as silent:
            async with plane(tmp_path) as running:
                await running.show(route(port, backend("a", silent.getsockname()[1]), ingress=ingress(h2c=True)))
                (pid,) = running.pids
                before = read_memory_bytes(pid, "RssAnon")
                cap_memory(pid)
                clients = [await PlaneClient.connect(port) for _ in range(100)]
                for client in clients:
                    client.writer.write(start + uploads)
                await eventually(lambda: read_memory_bytes(pid, "RssAnon") > before + (64 << 20), 60.0)
                for _ in range(
                    50
                ):  # Each call takes at least one event loop iteration, in which the worker could read on.
                    await running.plane.collect_counters()
                for client in clients:
                    # Send a reset. A FIN would wait behind the data that the worker has stopped reading.
                    connection = client.writer.get_extra_info("socket")
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    client.writer.transport.abort()
                    await client.disconnect()
                await assert_nothing_is_open(running)
                client = await PlaneClient.connect(port)
                client.writer.write(start + heads)
                await client.reader.readuntil(frame(h2s.RST_STREAM, 0, 255, struct.pack("!I", h2s.REFUSED_STREAM)))
                assert (await running.plane.collect_counters())[0].worker["open"] < 40
                await client.disconnect()

    run_async(scenario())
    assert_no_worker_errors(tmp_path)


@pytest.mark.timeout(600)
def test_proxy_memory_stays_bounded_under_http2_floods_and_stalled_downloads(tmp_path: Path) -> None:
    """Without the limits, the stalled downloads alone would need 190 MiB, and the header blocks 4 GiB."""
    get = b"\x82\x86\x84\x01\x01x"
    ids = range(1, 10_000, 2)
    bomb = b"\x40\x01x\x7f\xa1\x1e" + b"y" * 4000 + b"\xbe" * 12_000
    floods = (
        b"".join(frame(h2s.HEADERS, 5, n, get) + frame(h2s.RST_STREAM, 0, n, bytes(4)) for n in ids),
        b"".join(frame(h2s.HEADERS, 5, n, get) for n in ids),
        frame(h2s.PING, 0, 0, bytes(8)) * 5000,
        frame(h2s.SETTINGS, 0, 0) * 5000,
        frame(h2s.HEADERS, 4, 1, get) + frame(h2s.DATA, 0, 1) * 5000,
        frame(h2s.HEADERS, 0, 1, get) + frame(h2s.CONTINUATION, 0, 1) * 5000,
        b"".join(frame(h2s.HEADERS, 5, n, get + bomb) for n in ids[:90]),
    )

    async def scenario() -> None:
        async with file_site(tmp_path) as (running, port, task), contextlib.AsyncExitStack() as clients:
            visitor = await clients.enter_async_context(http2_client(port))
            await visitor.get()
            (pid,) = running.pids
            cap_memory(pid)
            for frames in floods:
                await flood(port, frames)
            async with contextlib.AsyncExitStack() as downloads:
                stalled = [await downloads.enter_async_context(http2_client(port, window=0)) for _ in range(24)]
                for client in stalled:
                    for _ in range(h2s.STREAMS_MAX):
                        client.start("/endless")
                    client.flush()
                readers = [asyncio.ensure_future(client.reader.read()) for client in stalled]
                async with asyncio.timeout(scaled(60.0)):
                    while sum(reader.done() for reader in readers) < 14:
                        assert (await visitor.get()).body == b"small"
                for reader in readers:
                    reader.cancel()
                await asyncio.gather(*readers, return_exceptions=True)
            await eventually(lambda: task.connections < 10, 30.0)
            post = frame(h2s.HEADERS, 4, 1, b"\x83\x86\x04\x0f/stalled-upload\x01\x01x")
            uploader = await PlaneClient.connect(port)
            uploader.writer.write(
                h2s.PREFACE + frame(h2s.SETTINGS, 0, 0) + post + frame(0, 0, 1, bytes(1 << 14)) * 2000
            )
            assert split_frames(await uploader.reader.read())[-1][3][-1] == h2s.FLOW_CONTROL_ERROR
            uploader.writer.transport.abort()
            await uploader.disconnect()
            assert (await visitor.get("/text")).body == TEXT
            assert running.pids == [pid]

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    run_async(scenario())
