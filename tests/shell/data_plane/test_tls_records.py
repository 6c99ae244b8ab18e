"""Tests that the data plane reads every TLS record, however the peer divides its data and however much is queued."""

from __future__ import annotations

import random
import select
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.framed_tls import BULK_READS_MAX, FRAME_BYTES_MAX, FramedTlsSocket
from swarmbus.gateway.plane.transport.tls_stream import create_server_tls_context
from tests.shell.data_plane.test_connection_closing import GET, RESPONSE, Scene
from tests.shell.data_plane.test_data_plane_worker import HTTP
from tests.support.fakes.pki import web_certificate
from tests.support.nodes.data_plane import HOST

END, LEAVING = b"\0\0", b"\xff\xff"
Pair = tuple[ssl.SSLSocket, FramedTlsSocket]


@contextmanager
def connect_over_tls(ours: socket.socket, theirs: socket.socket) -> Iterator[tuple[ssl.SSLSocket, ssl.SSLSocket]]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    server_context = create_server_tls_context(web_certificate("a").decode(), for_http=False)
    with (
        context.wrap_socket(theirs, do_handshake_on_connect=False) as writer,
        server_context.wrap_socket(ours, server_side=True, do_handshake_on_connect=False) as reader,
    ):
        for side in (writer, reader, writer, reader):
            side.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        yield writer, reader


@pytest.fixture
def pair() -> Iterator[Pair]:
    """A TLS socket that writes raw records, and the framed socket that reads them."""
    with connect_over_tls(*socket.socketpair()) as (writer, reader):
        yield writer, FramedTlsSocket(reader)


def frame(payload: bytes) -> bytes:
    return len(payload).to_bytes(2) + payload


def test_frames_are_read_intact_when_split_or_joined_across_records(pair: Pair) -> None:
    writer, framed = pair
    chance = random.Random(1)
    for _ in range(300):
        # Payloads of small numbers look like length prefixes.
        payloads = [bytes(chance.choices(range(3), k=chance.randint(1, 6))) for _ in range(4)]
        wire = b"".join(LEAVING * chance.randint(0, 1) + frame(payload) for payload in payloads) + END
        received, is_at_eof = b"", False
        while wire:
            wire = wire[writer.write(wire[: chance.randint(1, 9)]) :]
            with suppress(BlockingIOError):
                while not is_at_eof and framed.has_unread_data():
                    size = chance.choice((1, 3, 1 << 14))
                    data = framed.recv(size)
                    assert len(data) <= size
                    received, is_at_eof = received + data, not data
        assert (received, is_at_eof) == (b"".join(payloads), True)
        framed.reset_for_reuse(bytearray(1))
    assert framed.is_leaving


def test_read_stops_at_frame_boundary(pair: Pair) -> None:
    writer, framed = pair
    writer.write(frame(b"preface") + frame(b"data"))
    assert [framed.recv(1024), framed.recv(1024)] == [b"preface", b"data"]


@pytest.mark.parametrize("sent", [frame(b"whole"), frame(b"truncated")[:-1], b"\0"])
def test_close_without_final_frame_is_reset(pair: Pair, sent: bytes) -> None:
    writer, framed = pair
    writer.write(sent)
    writer.shutdown(socket.SHUT_WR)
    if len(sent) > 2:
        assert framed.recv(1024) == sent[2:]
    with pytest.raises(ConnectionResetError):
        framed.recv(1024)


def test_bulk_read_joins_frames_and_stops_at_final_frame(pair: Pair) -> None:
    writer, framed = pair
    for record in (frame(b"one"), LEAVING + frame(b"two"), frame(b"three") + END + frame(b"next preface")):
        writer.write(record)
    view = memoryview(bytearray(8))
    assert [bytes(view[: framed.recv_frames_into(view)]) for _ in range(3)] == [b"onetwoth", b"ree", b""]
    framed.reset_for_reuse(bytearray(1))
    assert framed.recv(1024) == b"next preface"


def test_bulk_read_of_tiny_frames_is_bounded(pair: Pair) -> None:
    writer, framed = pair
    writer.write(frame(b"x") * 1000)
    assert framed.recv_frames_into(memoryview(bytearray(1000))) == BULK_READS_MAX


@pytest.mark.parametrize("garbage", [b"", b"\x17\3\3\0\x20" + bytes(32)], ids=["closed", "corrupt record"])
def test_bulk_read_returns_intact_data_before_reporting_reset(pair: Pair, garbage: bytes) -> None:
    writer, framed = pair
    writer.write(frame(b"intact"))
    socket.socket.send(writer, garbage)
    writer.shutdown(socket.SHUT_WR)
    view = memoryview(bytearray(64))
    assert view[: framed.recv_frames_into(view)] == b"intact"
    with pytest.raises(ConnectionResetError):
        framed.recv_frames_into(view)


def test_bulk_send_resumes_after_full_socket_and_leaves_nothing_corked() -> None:
    data, received = random.Random(1).randbytes(1 << 20), bytearray()
    with socket.create_server((HOST, 0)) as listener:
        theirs = socket.create_connection(listener.getsockname())
        ours, _ = listener.accept()
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    with connect_over_tls(ours, theirs) as (writer, reader):
        sender, receiver, view = FramedTlsSocket(writer), FramedTlsSocket(reader), memoryview(bytearray(100_000))
        sent = sender.send(data)
        assert FRAME_BYTES_MAX < sent < len(data)
        sender.send_shutdown_notice()
        while len(received) < len(data):
            assert writer.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK) == 0
            assert any(select.select([reader], [writer] * (sent < len(data)), [], 10))
            with suppress(BlockingIOError):
                while True:
                    received += view[: receiver.recv_frames_into(view)]
            with suppress(BlockingIOError):
                sent += sender.send(data[sent:]) if sent < len(data) else 0
    assert received == data
    assert receiver.is_leaving


@pytest.fixture
def scene() -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(stack)


def route_to_far_task(scene: Scene, directory: Path, key: str, settings: PortSettings) -> None:
    scene.identify(directory)
    address, via = scene.task_listener.getsockname(), f"{HOST}:{scene.far.open_mesh()}"
    scene.far.ports.route(key, [BackendTarget("t", *address, local=True)], settings)
    scene.route(settings, BackendTarget("t", *address, node_id="n2", via=via))


def test_relay_forwards_all_records_that_arrive_with_one_event(scene: Scene, tmp_path: Path) -> None:
    route_to_far_task(scene, tmp_path, "1/tcp", PortSettings())
    client = scene.connect_client(b"hello")
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    task = scene.accept_task_connection()
    scene.receive_until(task, b"hello")
    scene.relay(task, client, b"hi")
    for message in (b"one", b"two", b"three"):
        client.sendall(message)
        scene.near.loop.turn(0.1)
    scene.receive_until(task, b"onetwothree")
    client.sendall(b"last")
    scene.near.loop.turn(0.1)
    client.shutdown(socket.SHUT_WR)
    scene.near.loop.turn(0.1)
    scene.receive_until(task, b"last")
    scene.wait_readable(task)
    assert task.recv(1) == b""
    scene.relay(task, client, b"still open")


def test_connection_is_not_pooled_when_stop_notice_precedes_response(scene: Scene, tmp_path: Path) -> None:
    route_to_far_task(scene, tmp_path, "1/tcp/web", HTTP)
    client = scene.connect_client(GET)
    task = scene.accept_task_connection()
    scene.receive_until(task, b"\r\n\r\n")
    scene.relay(task, client, RESPONSE, b"ok")
    assert scene.near.ports.connections.task_pool.count == 1
    scene.relay(client, task, GET, b"\r\n\r\n")
    for flow in scene.far.ports.connections.flows:
        flow._client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Both arrive together.
        flow.announce_shutdown()
    task.sendall(RESPONSE)
    scene.far.loop.turn(0.1)
    scene.receive_until(client, b"ok")
    assert scene.near.ports.connections.task_pool.count == 0
