"""Tests path routing, draining, and backpressure of an HTTP/2 connection, on an event loop that the test advances."""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Callable, Iterator

import pytest

from swarmbus.gateway.core.http import http2_session as h2s
from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget, RandomSource
from swarmbus.gateway.core.load_balancing.proxy_protocol import Address
from swarmbus.gateway.plane.http.http2_flow import start_http2
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.ports import PublishedPortTable
from swarmbus.gateway.plane.transport.loop import EpollEventLoop
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.clients.http2_client import frame, split_frames
from tests.support.waiting import scaled

WITHOUT_HOST = b"\x82\x86\x84"
"""The header block of a request that the gateway responds to itself."""


class Harness:
    """A client of a port on which one service has the path /admin, and another has all other paths."""

    def __init__(self, client: socket.socket, accepted: socket.socket) -> None:
        self.loop = EpollEventLoop(SystemClock())
        self.client = client
        self.received = b""
        table = self.table = PublishedPortTable(self.loop, RandomSource(1), 100)
        for name, paths in (("site", []), ("admin", ["/admin"])):
            # The redirect to HTTPS shows that a request was routed, without the need for a task.
            settings = PortSettings(http_head_bytes_max=4096, paths=paths, https_port=443)
            table.route(f"80/tcp/{name}", [], settings)
        self.flows = table.connections.flows
        start_http2(table.connections, table._ports["80/tcp"], accepted, Address("127.0.0.1", 1), limits=settings)
        (self.flow,) = self.flows
        self.send(h2s.PREFACE + frame(h2s.SETTINGS, 0, 0))

    def send(self, data: bytes) -> None:
        self.client.sendall(data)
        for _ in range(3):
            self.loop.turn(0)

    def receive_until(self, condition: Callable[[], object]) -> None:
        deadline = self.loop.now + 20
        while not condition():
            assert self.loop.now < deadline
            self.loop.turn(0)
            with contextlib.suppress(BlockingIOError):
                self.received += self.client.recv(1 << 20)

    def receive_body(self) -> bytes:
        self.receive_until(lambda: self.received.endswith(b"\n"))
        kind, flags, _, body = split_frames(self.received)[-1]
        assert (kind, flags) == (h2s.DATA, h2s.END_STREAM)
        return body


@pytest.fixture
def harness() -> Iterator[Harness]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        for sock in client, accepted:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        harness = Harness(client, accepted)
        yield harness
        harness.flow.abort()
        harness.loop.stop()
        harness.loop.run()


@pytest.mark.parametrize(
    ("target", "is_routed"),
    [
        (b"/admin/a/../b", True),
        (b"/a%2Fb;v=1//..c?d=//../#", True),
        (b"/x/../admin//../y", False),
        (b"/x/../admin/%2e%2e/y", False),
        (b"/admin;x/../y", False),
        (b"/admin\\../y", False),
        (b"/x#/../admin", False),
        (b"/;%2Fx/admin", False),
    ],
)
def test_path_that_can_resolve_to_another_service_is_rejected(harness: Harness, target: bytes, is_routed: bool) -> None:
    harness.send(frame(h2s.HEADERS, 5, 1, b"\x82\x86\x01\x01x\x04%c%b" % (len(target), target)))
    assert harness.receive_body().startswith(b"redirecting" if is_routed else b"ambiguous path")


def test_graceful_close_waits_for_response_that_is_blocked_by_flow_control(harness: Harness) -> None:
    harness.send(frame(h2s.SETTINGS, 0, 0, struct.pack("!HI", 4, 0)) + frame(h2s.HEADERS, 5, 1, WITHOUT_HOST))
    harness.flow.close()
    harness.receive_until(lambda: frame(h2s.GOAWAY, 0, 0, struct.pack("!II", 1, h2s.NO_ERROR)) in harness.received)
    harness.send(frame(h2s.WINDOW_UPDATE, 0, 1, struct.pack("!I", 1000)))
    assert harness.receive_body() == b"the request must have exactly one Host header\n"
    harness.client.shutdown(socket.SHUT_WR)
    harness.receive_until(lambda: not harness.flows)


def test_proxy_stops_reading_requests_while_one_mebibyte_of_output_is_unsent(harness: Harness) -> None:
    harness.client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    harness.send(frame(h2s.WINDOW_UPDATE, 0, 0, struct.pack("!I", 1 << 30)))
    for first in range(1, 60_000, 1000):
        stream_ids = range(first, first + 1000, 2)
        harness.send(b"".join(frame(h2s.HEADERS, 5, each, WITHOUT_HOST) for each in stream_ids))
        if len(harness.flow._client.outbox) > 1 << 20:
            break
    harness.send(frame(h2s.HEADERS, 5, 99_999, WITHOUT_HOST))
    assert harness.flow.session.last_stream_id == stream_ids[-1]
    harness.receive_until(lambda: harness.flow.session.last_stream_id == 99_999)


def test_streams_that_paused_for_full_output_all_finish(harness: Harness) -> None:
    body, stream_ids = bytes(100_000), range(1, 11, 2)
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as stack:
        target = BackendTarget("task", *server.getsockname())
        harness.table.route("80/tcp/site", [target], PortSettings(http_head_bytes_max=4096))
        harness.send(frame(h2s.SETTINGS, 0, 0, struct.pack("!HI", 4, 1 << 20)))
        harness.send(frame(h2s.WINDOW_UPDATE, 0, 0, struct.pack("!I", 1 << 20)))
        harness.send(b"".join(frame(h2s.HEADERS, 5, each, WITHOUT_HOST + b"\x01\x01x") for each in stream_ids))
        server.settimeout(scaled(20))
        for _ in stream_ids:
            task = stack.enter_context(server.accept()[0])
            task.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            task.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))
        harness.receive_until(lambda: harness.flow._paused)
        harness.receive_until(lambda: len(harness.flows) == 1 and not harness.flow._client.outbox)
        harness.send(frame(h2s.PING, 0, 0, b"the end\n"))
        harness.receive_until(lambda: harness.received.endswith(b"the end\n"))
        for connection in list(target.idle):
            harness.table.connections.task_pool.discard(connection)
        harness.loop.turn(0)
    frames = [each for each in split_frames(harness.received) if each[0] == h2s.DATA]
    for stream_id in stream_ids:
        assert b"".join(payload for _, _, each, payload in frames if each == stream_id) == body
    assert not harness.flow._paused
