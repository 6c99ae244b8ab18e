"""Tests HTTP ports through a real data plane: requests, bodies, protocol upgrades, and malicious clients."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import h11
import pytest

from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from tests.process.data_plane.test_mesh import two_nodes
from tests.support.hosts import netns
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, Plane, PlaneClient, Server, backend, plane, route, serving
from tests.support.running import run_async
from tests.support.seeds import SEED
from tests.support.waiting import eventually, scaled

HTTP = IngressConfig(http=HttpConfig(head_timeout_s=scaled(0.5), upgrades=("echo",)))


class HttpTask(Server):
    """An HTTP task that responds with its name, the request head, and the body's digest.

    After an ``echo`` upgrade, it echoes lines.
    """

    def __init__(self, name: str) -> None:
        super().__init__(self._serve_unless_broken)
        self.name = name
        self.requests = 0
        self.closes_after: int | None = None
        """Number of requests on a connection after which the next one gets no response."""

    async def _serve_unless_broken(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(h11.RemoteProtocolError):
            await self._serve_all(reader, writer)

    async def _serve_all(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        http = h11.Connection(h11.SERVER)
        count = 0
        while True:
            request = await self._event(http, reader)
            if not isinstance(request, h11.Request):
                return
            digest = hashlib.sha256()
            while not isinstance(event := await self._event(http, reader), h11.EndOfMessage):
                if not isinstance(event, h11.Data):
                    return
                digest.update(event.data)
            count += 1
            if self.closes_after is not None and count > self.closes_after:
                return
            self.requests += 1
            if (b"upgrade", b"echo") in list(request.headers):
                await self._echo(http, reader, writer)
                return
            if request.target == b"/early":
                writer.write(http.send(h11.InformationalResponse(status_code=103, headers=[])) or b"")
            head = "\n".join(f"{name.decode()}: {value.decode('latin-1')}" for name, value in request.headers)
            if request.method == b"HEAD":
                await self._respond(http, writer, b"")
                return
            body = f"{self.name}\n{request.method.decode()} {request.target.decode()}\n{digest.hexdigest()}\n{head}"
            await self._respond(http, writer, body.encode() + b"x" * _requested_size(request.target))
            if http.our_state is not h11.DONE:
                return
            http.start_next_cycle()

    async def _respond(self, http: h11.Connection, writer: asyncio.StreamWriter, body: bytes) -> None:
        writer.write(http.send(h11.Response(status_code=200, headers=[("x-task", self.name)])) or b"")
        if body:
            writer.write(http.send(h11.Data(data=body)) or b"")
        writer.write(http.send(h11.EndOfMessage()) or b"")
        await writer.drain()

    async def _echo(self, http: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        headers = [("connection", "upgrade"), ("upgrade", "echo")]
        writer.write(http.send(h11.InformationalResponse(status_code=101, headers=headers)) or b"")
        writer.write(http.trailing_data[0])
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()

    async def _event(self, http: h11.Connection, reader: asyncio.StreamReader) -> object:
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await reader.read(1 << 16))
        return event


def _requested_size(target: bytes) -> int:
    """Return the number of extra response bytes that the query string requests."""
    number = target.partition(b"?")[2]
    return int(number) if number.isdigit() else 0


@asynccontextmanager
async def http_tasks(*names: str) -> AsyncIterator[list[HttpTask]]:
    """Run one HTTP task for each name."""
    running = [HttpTask(name) for name in names]
    for task in running:
        await task.open()
    try:
        yield running
    finally:
        for task in running:
            await task.close()


async def show(running: Plane, port: int, *tasks_: HttpTask, draining: str = "", ingress: IngressConfig = HTTP) -> None:
    backends = [backend(task.name, task.port, draining=task.name == draining) for task in tasks_]
    await running.show(route(port, *backends, ingress=ingress))


class Browser:
    """A client with one connection."""

    def __init__(self, visitor: PlaneClient) -> None:
        self.visitor = visitor
        self.host = "shop"
        self.http = h11.Connection(h11.CLIENT)

    @classmethod
    async def open(cls, port: int) -> Browser:
        """Open a connection to the port."""
        return cls(await PlaneClient.connect(port))

    async def request(
        self, target: str = "/", method: str = "GET", body: bytes = b"", *headers: tuple[str, str]
    ) -> tuple[int, list[str]]:
        """Send a request, and return the response's status and body lines."""
        if self.http.our_state is h11.DONE:
            self.http.start_next_cycle()
        length = [("content-length", str(len(body)))] if body else []
        request = h11.Request(method=method, target=target, headers=[("host", self.host), *length, *headers])
        for part in (request, *([h11.Data(data=body)] if body else []), h11.EndOfMessage()):
            self.visitor.writer.write(self.http.send(part) or b"")
        await self.visitor.writer.drain()
        status, content = 0, b""
        while not isinstance(event := await self._event(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
            else:
                assert isinstance(event, h11.Data), f"connection closed: {event!r}"
                content += bytes(event.data)
        return status, content.decode().splitlines()

    async def leave(self) -> None:
        """Close the connection."""
        await self.visitor.disconnect()

    async def _event(self) -> object:
        while (event := self.http.next_event()) is h11.NEED_DATA:
            self.http.receive_data(await self.visitor.reader.read(1 << 16))
        return event


async def send_raw(port: int, *chunks: bytes) -> bytes:
    """Send raw bytes, and return everything that is received until the connection closes."""
    visitor = await PlaneClient.connect(port)
    try:
        for chunk in chunks:
            visitor.writer.write(chunk)
        with contextlib.suppress(ConnectionResetError):
            return await visitor.reader.read()
        return b"reset"
    finally:
        await visitor.disconnect()


def test_requests_on_one_connection_are_balanced_and_carry_client_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            browser = await Browser.open(port)
            for number in range(5):
                status, lines = await browser.request(f"/page{number}")
                assert status == 200
                assert lines[:2] == ["a", f"GET /page{number}"]
                assert f"x-forwarded-for: {HOST}" in lines
            await browser.leave()
            assert task.requests == 5
            (counts,) = await running.plane.collect_counters()
            assert sum(counts.answers[f"a@{port}/tcp"][1:]) == 5
            assert sum(counts.connects[f"a@{port}/tcp"][1:]) == counts.tasks[f"a@{port}/tcp"]["connections"] == 1

    run_async(scenario())


def test_untrusted_client_cannot_spoof_forwarded_headers_or_bypass_port_rules(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            forged = "X-Real-IP X_Real_IP X-Forwarded-User X_Forwarded_For True-Client-IP X-Original-URL X-Rewrite-Url"
            lines = "".join(f"{name}: forged\r\n" for name in forged.split())
            switch = "Connection: upgrade, close\r\nUpgrade: h2c\r\n"
            received = (await send_raw(port, f"GET / HTTP/1.1\r\nHost: x\r\n{lines}{switch}\r\n".encode())).decode()
            assert f"x-real-ip: {HOST}" in received.splitlines()
            assert "forged" not in received
            assert "h2c" not in received

    run_async(scenario())


@pytest.mark.parametrize("size", [1, 70_000, 3_000_000])
def test_bodies_of_any_size_are_forwarded_in_both_directions(tmp_path: Path, size: int) -> None:
    body = random.Random(size).randbytes(size)

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            browser = await Browser.open(port)
            for _ in range(2):
                status, lines = await browser.request(f"/up?{size}", "POST", body)
                assert status == 200
                assert lines[2] == hashlib.sha256(body).hexdigest()
                assert len(lines[-1]) >= size
            await browser.leave()

    run_async(scenario())


def test_chunked_body_is_forwarded(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            response = await send_raw(
                port,
                b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n",
                b"3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
            )
            assert hashlib.sha256(b"abcde").hexdigest().encode() in response

    run_async(scenario())


def test_keep_alive_connection_switches_task_when_task_drains(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("old", "new") as (old, new):
            await show(running, port, old)
            browser = await Browser.open(port)
            assert (await browser.request())[1][0] == "old"
            await show(running, port, old, new, draining="old")
            assert (await browser.request())[1][0] == "new"
            await eventually(lambda: not old._open)
            await browser.leave()

    run_async(scenario())


def test_task_closing_connection_between_requests_causes_no_client_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            task.closes_after = 1
            await show(running, port, task)
            browser = await Browser.open(port)
            for _ in range(5):
                assert (await browser.request())[0] == 200
            await browser.leave()

    run_async(scenario())


def test_request_fails_over_from_dead_task_and_gets_503_when_no_task_is_left(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("dead", "well") as (dead, well):
            await dead.close()
            await show(running, port, dead, well)
            for _ in range(10):
                browser = await Browser.open(port)
                assert (await browser.request())[1][0] == "well"
                await browser.leave()
            await show(running, port, dead)
            browser = await Browser.open(port)
            assert (await browser.request())[0] == 503
            await browser.leave()
            await dead.open()

    run_async(scenario())


def nft(*args: str) -> None:
    """Run nft in the current network namespace."""
    subprocess.run(["nft", *args], check=True)


@pytest.mark.system
def test_host_failure_between_requests_causes_no_client_error(tmp_path: Path) -> None:
    """The task's host stops responding without closing the connection."""
    if reason := netns.unavailable_reason() or ("" if shutil.which("nft") else "needs nft"):
        pytest.skip(reason)

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("dead", "well") as (dead, well):
            await show(running, port, dead)
            browser = await Browser.open(port)
            assert (await browser.request())[1][0] == "dead"
            await show(running, port, dead, well)
            rule = f"tcp dport {dead.port} drop"
            nft(f"table inet cut {{ chain i {{ type filter hook input priority 0; {rule}; }}; }}")
            assert (await browser.request())[1][0] == "well"
            await browser.leave()
            nft("delete", "table", "inet", "cut")

    with BridgedHosts(1) as cables:
        in_network(cables.wrapper(0)[3], lambda: run_async(scenario()))


@pytest.mark.parametrize("early", [b"early", b""])
def test_upgraded_connection_forwards_bytes_in_both_directions(tmp_path: Path, early: bytes) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            visitor = await PlaneClient.connect(port)
            visitor.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n" + early)
            head = await visitor.reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 101 ")
            assert b"upgrade: echo" in head.lower()
            assert await visitor.reader.readexactly(len(early)) == early
            for _ in range(3):
                visitor.writer.write(b"z" * 100_000)
                assert await visitor.reader.readexactly(100_000) == b"z" * 100_000
            await visitor.disconnect()
            await eventually(lambda: not task._open)

    run_async(scenario())


def test_data_sent_together_with_upgrade_request_is_fully_forwarded(tmp_path: Path) -> None:
    data = b"z" * 100_000  # more than one read returns

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            visitor = await PlaneClient.connect(port)
            head = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"
            visitor.writer.write(head + data)
            visitor.writer.write_eof()
            assert (await visitor.reader.read()).endswith(b"\r\n\r\n" + data)
            await visitor.disconnect()
            await eventually(lambda: not task._open)

    run_async(scenario())


@pytest.mark.parametrize(
    "request_",
    [
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
        b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: x, chunked\r\n\r\n0\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost : a\r\n\r\n",
        b"\x16\x03\x01\x02\x00garbage\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET http:///x HTTP/1.1\r\nHost: a\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n\r\n",
    ],
)
def test_ambiguous_http_requests_are_rejected_before_reaching_task(tmp_path: Path, request_: bytes) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            smuggled = b"GET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n"
            response = await send_raw(port, request_ + smuggled)
            if request_.startswith(b"PRI "):
                assert response.endswith(b"\x07" + bytes(12) + b"\x06"), "expected GOAWAY with FRAME_SIZE_ERROR"
            else:
                assert response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.1 501 "))
                assert response.count(b"HTTP/1.1 ") == 1
            assert task.requests == 0

    run_async(scenario())


def test_oversized_or_slow_request_headers_are_rejected_without_affecting_other_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            slow = [await PlaneClient.connect(port) for _ in range(20)]
            for visitor in slow:
                visitor.writer.write(b"GET / HTTP/1.1\r\nHost: ")
            response = await send_raw(port, b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 100_000 + b"\r\n\r\n")
            assert response.startswith(b"HTTP/1.1 431 ") or response == b"reset"
            whole = b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"y" * HTTP.http.head_bytes_max + b"\r\n\r\n"
            assert (await send_raw(port, whole)).startswith(b"HTTP/1.1 431 "), (
                "an oversized head must also be rejected when sent in one write"
            )
            assert task.requests == 0
            browser = await Browser.open(port)
            assert (await browser.request())[0] == 200
            for visitor in slow:
                assert (await visitor.reader.read()).startswith(b"HTTP/1.1 408 ")
                await visitor.disconnect()
            assert (await browser.request())[0] == 200, "an idle keep-alive connection must not count as a slow head"
            await browser.leave()

    run_async(scenario())


def test_http_1_0_response_is_delimited_by_connection_close(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a") as (task,):
            await show(running, port, task)
            response = await send_raw(port, b"GET /?5000 HTTP/1.0\r\n\r\n")
            assert response.startswith(b"HTTP/1.1 200 ")
            assert f"host: {HOST}:{port}".encode() in response
            assert response.endswith(b"x" * 5000)
            assert (await send_raw(port, b"GET /early HTTP/1.0\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
            close = b"Host: x\r\nConnection: close\r\n\r\n"
            assert (await send_raw(port, b"GET /early HTTP/1.1\r\n" + close)).startswith(b"HTTP/1.1 103 ")
            response = await send_raw(port, b"GET http://other.example/x HTTP/1.1\r\n" + close)
            assert b"\nGET /x\n" in response
            assert b"\nhost: other.example\n" in response

    run_async(scenario())


FRAGMENTS = (
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nabcde",
    b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\nab",
    b"GET / HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nzz",
    b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\n",
    b"OPTIONS * HTTP/1.1\r\nHost: x\r\nX: \xff\r\n\r\n",
    b"\x00\xff" * 40,
)


def test_fuzzed_requests_do_not_crash_worker(tmp_path: Path) -> None:
    rng = random.Random(SEED)

    def fuzzed_request() -> bytes:
        data = bytearray(b"".join(rng.choice(FRAGMENTS) for _ in range(rng.randrange(1, 4))))
        for _ in range(rng.randrange(4)):
            position = rng.randrange(len(data))
            data[position : position + rng.randrange(3)] = rng.choice(
                (b"", b"\r\n", b":", b" ", b"\0", rng.randbytes(2))
            )
        return bytes(data)

    async def talk(port: int, data: bytes) -> None:
        visitor = await PlaneClient.connect(port)
        with contextlib.suppress(ConnectionError):
            for start in range(0, len(data), 50):
                visitor.writer.write(data[start : start + 50])
                await visitor.writer.drain()
            if rng.random() < 0.7:
                with contextlib.suppress(OSError):  # the gateway may have closed the connection
                    visitor.writer.write_eof()
                async with asyncio.timeout(scaled(10.0)):
                    await visitor.reader.read()
        await visitor.disconnect()

    async def scenario() -> None:
        port = free_port()
        async with plane(tmp_path) as running, http_tasks("a", "b") as tasks_:
            await show(running, port, *tasks_)
            (pid,) = running.pids
            for _ in range(15):
                await asyncio.gather(*(talk(port, fuzzed_request()) for _ in range(20)))
            assert running.pids == [pid], f"seed {SEED}"
            browser = await Browser.open(port)
            assert (await browser.request())[0] == 200, f"seed {SEED}"
            await browser.leave()
            async with asyncio.timeout(scaled(10.0)):
                while (counts := (await running.plane.collect_counters())[0]).worker["open"]:
                    continue
            assert all(task["open"] == 0 for task in counts.tasks.values()), f"seed {SEED}: {counts.tasks}"

    run_async(scenario())


def test_gateway_routes_requests_away_from_stopping_node_before_its_connections_close(tmp_path: Path) -> None:
    async def serve_long_responses(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nf")
                await asyncio.sleep(0.3)
                writer.write(b"ar")

    async def scenario() -> None:
        port = free_port()
        async with (
            two_nodes(tmp_path) as nodes,
            http_tasks("near") as (near,),
            serving(serve_long_responses) as far_port,
        ):
            far = nodes.far_backend("far", far_port)
            await nodes.show(port, far, ingress=HTTP)
            browser = await Browser.open(port)
            assert await browser.request() == (200, ["far"])
            await nodes.near.show(route(port, far, backend("near", near.port), ingress=HTTP))
            stopping = asyncio.ensure_future(nodes.far.plane.drain(1.0))
            responses = [(await browser.request())[1][0]]
            while not stopping.done():
                responses.append((await browser.request())[1][0])
            assert responses[-1] == "near"
            await browser.leave()

    run_async(scenario())


def test_stopping_node_finishes_response_and_sends_connection_close(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        async with http_tasks("a") as (task,):
            leaving = Plane(tmp_path)
            await leaving.plane.start()
            await show(leaving, port, task)
            browser = await Browser.open(port)
            await browser.request()
            draining = asyncio.ensure_future(leaving.plane.drain(5.0))
            assert await browser.visitor.reader.read() == b"", "an idle connection must be closed gracefully"
            await browser.leave()
            await draining

    run_async(scenario())
