"""Tests failures specific to the ZeroMQ bus: edge-triggered readiness, idle and misbehaving peers, address conflicts,
and leaks.
"""

from __future__ import annotations

import asyncio
import gc
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import zmq

from swarmbus.kit.bus import handshake, zmq_descriptors, zmq_dialer
from swarmbus.kit.bus.api import Limits, RemoteAddress
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.ports import HostPort, parse_address
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.bus.zmq_descriptors import PendingConnections, disconnect, get_inode, peer_uid
from swarmbus.kit.bus.zmq_listener import ZmqListener
from swarmbus.kit.bus.zmq_socket import SocketReader, new_context
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    ResourceExhausted,
    Unavailable,
)
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import encode, encode_frame
from tests.support.components.buses import COUNT, ECHO, NOTIFY, SLOW, Handlers, Word, count_connections, line
from tests.support.fakes.pki import Authority
from tests.support.running import open_descriptors, run_async
from tests.support.waiting import eventually, scaled


@asynccontextmanager
async def listening(
    limits: Limits | None = None, authority: Authority | None = None
) -> AsyncIterator[tuple[Authority, Identity, ZmqListener, Handlers]]:
    authority = authority or Authority()
    manager = authority.manager()
    bus = ZmqBus(manager, clock=SystemClock(), limits=limits)
    handlers = Handlers()
    try:
        yield authority, manager, await bus.listen_remote("127.0.0.1", 0, handlers.table()), handlers
    finally:
        await bus.close()


class RawPeer:
    """An authenticated DEALER socket that sends exactly what a test specifies."""

    def __init__(self, server: Identity, me: Identity, endpoint: str, routing_id: bytes = b"") -> None:
        self.context = new_context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RECONNECT_IVL, -1)
        self.socket.setsockopt(zmq.CURVE_SERVERKEY, server.public_key)
        self.socket.setsockopt(zmq.CURVE_PUBLICKEY, me.key.public)
        self.socket.setsockopt(zmq.CURVE_SECRETKEY, me.key.secret)
        if routing_id:
            self.socket.setsockopt(zmq.ROUTING_ID, routing_id)
        self.monitor = self.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self.socket.connect(f"tcp://{endpoint}")
        self.hello = encode_frame(frames.Hello(frames.VERSION, frames.VERSION, me.certificate))

    async def read(self) -> bytes:
        await eventually(lambda: self.socket.poll(0))
        return self.socket.recv()

    async def wait_closed(self) -> None:
        """Wait until the server closes the connection."""
        await eventually(lambda: self.monitor.poll(0))

    def close(self) -> None:
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.context.destroy(0)


def test_incoming_message_is_still_read_when_send_resets_edge_triggered_zmq_descriptor() -> None:
    """zmq.FD is edge-triggered and a send consumes the edge, so a naive reader always hangs here."""

    async def check() -> None:
        context = new_context()
        left, right = context.socket(zmq.DEALER), context.socket(zmq.DEALER)
        try:
            left.bind("inproc://edge")
            right.connect("inproc://edge")
            seen: list[bytes] = []
            drained = SocketReader(right, lambda: seen.append(right.recv(zmq.DONTWAIT)))
            for number in range(60):
                await eventually(lambda: not drained._scheduled)
                left.send(b"%d" % number)
                right.send(b"swallows the edge", zmq.DONTWAIT)
                right.getsockopt(zmq.EVENTS)
                drained.schedule_read()
                await eventually(lambda number=number: len(seen) == number + 1, 2)  # type: ignore[misc]
            drained.close()
        finally:
            context.destroy(0)

    run_async(check())


def test_calls_never_hang_under_bidirectional_load(tmp_path: Path) -> None:
    async def check() -> None:
        async with line("zmq-local", tmp_path) as on:

            async def many(count: int) -> None:
                for number in range(count):
                    assert (await on.connection.call(ECHO, Word(number=number))).number == number

            for concurrency in (1, 7, 64):
                async with asyncio.TaskGroup() as group:
                    for _ in range(concurrency):
                        group.create_task(many(600 // concurrency))

    run_async(check())


def test_connection_without_hello_is_closed_after_timeout() -> None:
    async def check() -> None:
        async with listening(Limits(hello_timeout_s=0.1)) as (_, _, listener, _):
            host, port = parse_address(listener.endpoint)
            reader, writer = await asyncio.open_connection(host, port)
            async with asyncio.timeout(scaled(5)):
                while await reader.read(100):
                    pass
            writer.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


def test_authenticated_peer_without_hello_is_closed_after_timeout() -> None:
    async def check() -> None:
        async with listening(Limits(hello_timeout_s=0.1)) as (authority, manager, listener, _):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            await peer.wait_closed()
            peer.close()

    run_async(check())


def test_handshake_timeout_does_not_close_new_connection_that_reuses_descriptor() -> None:
    async def check() -> None:
        near, far = socket.socketpair()
        has_caught_up = asyncio.Event()

        def catch_up() -> None:
            pending.add(near.fileno())
            has_caught_up.set()

        pending = PendingConnections(catch_up, timeout_s=0.01, limit=10)
        pending.add(near.fileno())
        await has_caught_up.wait()
        assert near.fileno() in pending, "the new connection was closed or is no longer pending"
        pending.clear()
        near.close()
        far.close()

    run_async(check())


def test_peer_that_is_blocked_in_a_write_notices_that_it_was_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_descriptors, "INPUT_BYTES_MAX", 1)

    async def check() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as peer:
            peer.setblocking(False)
            with server.accept()[0] as accepted:
                with suppress(BlockingIOError):
                    while True:
                        peer.send(bytes(1 << 20))
                pending = PendingConnections(lambda: None, timeout_s=math.inf, limit=10)
                pending.add(accepted.fileno())
                await eventually(lambda: not pending)
                with suppress(ConnectionError):
                    while accepted.recv(1 << 20):  # Like libzmq, read until EOF. Closing with unread input would reset.
                        pass
            peer.settimeout(scaled(5))
            with pytest.raises(ConnectionError):
                peer.sendall(bytes(32 << 20))

    run_async(check())


def test_socket_helpers_leak_nothing_when_descriptor_is_reused_for_regular_file(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w") as file:
        before = open_descriptors()
        for _ in range(5):
            disconnect(file.fileno(), get_inode(file.fileno()))
            assert peer_uid(file.fileno()) is None
        assert open_descriptors() <= before
        assert get_inode(file.fileno()) is not None


def test_disconnect_leaves_socket_alone_when_descriptor_number_was_reused() -> None:
    near, far = socket.socketpair()
    with near, far:
        disconnect(near.fileno(), get_inode(far.fileno()))
        assert near.send(b"x") == 1
        disconnect(near.fileno(), get_inode(near.fileno()))
        assert (far.recv(9), far.recv(9)) == (b"x", b"")


def test_idle_connections_do_not_block_valid_node() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            host, port = parse_address(listener.endpoint)
            idle = [socket.create_connection((host, port)) for _ in range(300)]
            bus = ZmqBus(authority.worker(), clock=SystemClock())
            address = RemoteAddress(host=host, port=port, certificate=manager.certificate)
            connection = await bus.dial(address, timeout_s=2)
            assert await connection.call(ECHO, Word(number=1)) == Word(number=1)
            for one in idle:
                one.close()
            await eventually(lambda: count_connections(listener) == 1)
            await bus.close()

    run_async(check())


@pytest.mark.parametrize(
    "first",
    [
        b"",
        b"\xc1",
        encode_frame(frames.Ping()),
        encode_frame(frames.Request(1, ECHO.name, 0, 0, b"", b"\x80")),
        encode_frame(frames.Welcome(1)),
        b"\x91" * 3000,
    ],
)
def test_first_frame_other_than_hello_closes_connection(first: bytes) -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, handlers):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(first)
            await peer.wait_closed()
            peer.close()
            await eventually(lambda: not count_connections(listener))
            assert not handlers.contexts

    run_async(check())


def test_unsupported_protocol_version_is_rejected() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(encode_frame(frames.Hello(7, 9, authority.worker().certificate)))
            assert b"no RPC protocol version in common" in await peer.read()
            await peer.wait_closed()
            peer.close()

    run_async(check())


@pytest.mark.parametrize("routing_id", [b"manager", b"\xff\xfe", b"x" * 200])
def test_peer_with_custom_routing_id_is_rejected(routing_id: bytes) -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            peer = RawPeer(manager, authority.worker(), listener.endpoint, routing_id)
            peer.socket.send(peer.hello)
            assert b"sets its own routing ID" in await peer.read()
            await peer.wait_closed()
            peer.close()

    run_async(check())


@pytest.mark.parametrize("parts", [[b"", b""], [b"x"] * 1000])
def test_multipart_message_closes_connection(parts: list[bytes]) -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            for greeted in (False, True):
                peer = RawPeer(manager, authority.worker(), listener.endpoint)
                if greeted:
                    peer.socket.send(peer.hello)
                    await peer.read()
                peer.socket.send_multipart(parts)
                await peer.wait_closed()
                peer.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


def test_oversized_frame_closes_connection() -> None:
    async def check() -> None:
        async with listening(Limits(frame_bytes_max=10_000)) as (authority, manager, listener, _):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(peer.hello)
            await peer.read()
            peer.socket.send(encode_frame(frames.Request(1, ECHO.name, 0, 0, b"", b"x" * 20_000)))
            await peer.wait_closed()
            peer.close()

    run_async(check())


def test_peer_that_never_reads_is_disconnected_at_outbox_limit() -> None:
    async def check() -> None:
        limits = Limits(outbox_bytes_max=200_000, calls_max=100_000)
        async with listening(limits) as (authority, manager, listener, handlers):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.setsockopt(zmq.SNDHWM, 0)
            peer.socket.send(peer.hello)
            await eventually(lambda: len(listener.connections) == 1)
            (end,) = listener.connections
            lost: list[object] = []
            end.on_lost = lost.append
            body = encode(Word(data=b"x" * 10_000))
            for number in range(1, 5000):
                if lost:
                    break
                peer.socket.send(encode_frame(frames.Request(number, ECHO.name, 0, 0, b"", body)), zmq.DONTWAIT)
                if number % 20 == 0:
                    await asyncio.sleep(0)
            await eventually(lambda: lost)
            assert isinstance(lost[0], ResourceExhausted)
            assert handlers.contexts
            peer.close()

    run_async(check())


def test_stream_buffers_at_most_one_flow_control_window_for_idle_reader() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, handlers):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(peer.hello)
            await peer.read()
            request = encode(Word(number=1_000_000, data=b"x" * 1000))
            peer.socket.send(encode_frame(frames.Request(1, COUNT.name, 0, 64 << 10, b"", request)))
            await eventually(lambda: handlers.produced >= 60)
            peer.socket.send(encode_frame(frames.Ping()))
            await eventually(lambda: handlers.produced <= 64 * 1024 // 1000 + 2)
            assert handlers.feeds_closed == 0
            peer.close()
            await eventually(lambda: handlers.feeds_closed == 1)

    run_async(check())


def test_vanished_peer_is_detected_immediately_and_its_calls_canceled() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, handlers):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(peer.hello)
            await peer.read()
            peer.socket.send(encode_frame(frames.Request(1, SLOW.name, 0, 0, b"", b"\x80")))
            await eventually(lambda: handlers.slow == 1)
            peer.close()
            await eventually(lambda: handlers.cancelled == 1, 2)
            await eventually(lambda: not (count_connections(listener) or listener.connections), 2)

    run_async(check())


def test_queued_messages_are_processed_even_when_peer_disconnect_is_detected_first() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, handlers):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(peer.hello)
            await peer.read()
            for number in range(500):
                peer.socket.send(encode_frame(frames.CastFrame(NOTIFY.name, b"", encode(Word(number=number)))))
            peer.socket.setsockopt(zmq.LINGER, 5000)
            peer.socket.disable_monitor()
            peer.monitor.close(0)
            peer.socket.close()
            peer.context.term()
            assert listener._monitor._socket.poll(5000), "both the messages and the disconnect must be pending"
            listener._monitor._reader.schedule_read()  # the test's own poll consumed the edge
            await eventually(lambda: not listener.connections)
            assert handlers.notified == list(range(500))
            assert not count_connections(listener)

    run_async(check())


def test_unresponsive_peer_is_disconnected_after_three_heartbeats() -> None:
    async def check() -> None:
        async with listening(Limits(heartbeat_interval_s=0.05)) as (authority, manager, listener, _):
            peer = RawPeer(manager, authority.worker(), listener.endpoint)
            peer.socket.send(peer.hello)
            await peer.wait_closed()
            peer.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


def test_dialer_disconnects_from_unresponsive_listener(tmp_path: Path) -> None:
    async def check() -> None:
        async with line("zmq-remote", tmp_path, Limits(heartbeat_interval_s=0.05)) as on:
            assert isinstance(on.listener, ZmqListener)
            (end,) = on.listener.connections
            end.feed = lambda data: None  # type: ignore[method-assign]  # receives frames but never responds
            async with asyncio.timeout(scaled(5)):
                assert "no heartbeat" in str(await on.connection.wait_lost())

    run_async(check())


@pytest.mark.parametrize("kind", ["zmq-local", "zmq-remote"])
def test_dial_fails_immediately_without_listener(kind: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with line(kind, tmp_path) as on:
            await on.listener.close()
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            with pytest.raises(Unavailable, match="no process is listening"):
                await on.client.dial(on.address, timeout_s=30)
            assert loop.time() - started_at < 5

    run_async(check())


def test_dial_to_unknown_or_unresponsive_host_times_out() -> None:
    async def check() -> None:
        authority = Authority()
        bus = ZmqBus(authority.worker(), clock=SystemClock())
        certificate = authority.manager().certificate
        mute = socket.create_server(("127.0.0.1", 0))
        try:
            with pytest.raises((Unavailable, DeadlineExceeded)):
                await bus.dial(RemoteAddress(host="no.such.invalid", port=1, certificate=certificate), timeout_s=2)
            address = RemoteAddress(host="127.0.0.1", port=mute.getsockname()[1], certificate=certificate)
            with pytest.raises(DeadlineExceeded):
                await bus.dial(address, timeout_s=0.1)
        finally:
            mute.close()
            await bus.close()

    run_async(check())


def test_canceled_dial_leaks_nothing() -> None:
    async def check() -> None:
        authority = Authority()
        bus = ZmqBus(authority.worker(), clock=SystemClock())
        mute = socket.create_server(("127.0.0.1", 0))
        certificate = authority.manager().certificate
        address = RemoteAddress(host="127.0.0.1", port=mute.getsockname()[1], certificate=certificate)
        await _expect_no_dial(bus, address)
        before = open_descriptors()
        for _ in range(10):
            await _expect_no_dial(bus, address)
        await eventually(lambda: open_descriptors() <= before)
        mute.close()
        await bus.close()

    run_async(check())


async def _expect_no_dial(bus: ZmqBus, address: RemoteAddress) -> None:
    dialing = asyncio.get_running_loop().create_task(bus.dial(address))
    await asyncio.wait([dialing], timeout=0.01)
    dialing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await dialing


@pytest.mark.parametrize("kind", ["zmq-local", "zmq-remote"])
def test_dial_leaks_no_descriptors_when_canceled_as_handshake_completes(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_welcome = handshake.read_welcome

    async def check() -> None:
        async with line(kind, tmp_path) as on:
            await on.connection.call(ECHO, Word())
            before = open_descriptors()
            dial = asyncio.ensure_future(on.client.dial(on.address))

            def read_and_cancel(data: bytes, address_label: str) -> frames.Welcome:
                asyncio.get_running_loop().call_soon(dial.cancel)  # before the task receives the response
                return read_welcome(data, address_label)

            monkeypatch.setattr(zmq_dialer, "read_welcome", read_and_cancel)
            with pytest.raises(asyncio.CancelledError):
                await dial
            await eventually(lambda: open_descriptors() <= before)

    run_async(check())


def test_port_in_use_is_rejected_with_short_error() -> None:
    async def check() -> None:
        taken = socket.create_server(("127.0.0.1", 0))
        bus = ZmqBus(Authority().manager(), clock=SystemClock())
        port = taken.getsockname()[1]
        with pytest.raises(FailedPrecondition, match=f"cannot listen on 127.0.0.1:{port}"):
            await bus.listen_remote("127.0.0.1", port, Handlers().table())
        with pytest.raises(FailedPrecondition, match=f"cannot listen on 127.0.0.1:{port}"):
            await bus.open_public_endpoint("127.0.0.1", port, b"")
        taken.close()
        await bus.close()

    run_async(check())


def test_ten_processes_of_one_node_can_connect_concurrently() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            host, port = parse_address(listener.endpoint)
            node = authority.worker()
            address = RemoteAddress(host=host, port=port, certificate=manager.certificate)
            buses = [ZmqBus(node, clock=SystemClock(), process=f"p{number}") for number in range(10)]
            connections = [await bus.dial(address) for bus in buses]
            assert [await connection.call(ECHO, Word()) for connection in connections] == [Word()] * 10
            listener.revoke(node.public_key)
            for connection in connections:
                await connection.wait_lost()
            for bus in buses:
                await bus.close()

    run_async(check())


def test_connection_churn_leaks_nothing_and_keeps_other_connections() -> None:
    async def check() -> None:
        async with listening() as (authority, manager, listener, _):
            host, port = parse_address(listener.endpoint)
            address = RemoteAddress(host=host, port=port, certificate=manager.certificate)
            stable = ZmqBus(authority.worker("stable"), clock=SystemClock())
            stable_connections = [await stable.dial(address) for _ in range(5)]
            before = open_descriptors()
            for round_number in range(6):
                bus = ZmqBus(authority.worker(f"w{round_number}"), clock=SystemClock())
                connections = await asyncio.gather(*(bus.dial(address) for _ in range(20)))
                await asyncio.gather(*(connection.call(ECHO, Word()) for connection in connections))
                if round_number % 2:
                    listener.revoke(bus.identity.public_key)
                    for connection in connections:
                        await connection.wait_lost()
                await bus.close()
            assert [await connection.call(ECHO, Word()) for connection in stable_connections] == [Word()] * 5
            await eventually(lambda: count_connections(listener) == len(listener.connections) == 5)
            gc.collect()
            await eventually(lambda: open_descriptors() <= before)
            await stable.close()

    run_async(check())


@pytest.mark.parametrize("kind", ["zmq-local", "zmq-remote"])
def test_closing_buses_leaks_no_descriptors_or_files(kind: str, tmp_path: Path) -> None:
    async def check() -> None:
        async def once() -> None:
            async with line(kind, tmp_path) as on:
                await on.connection.call(ECHO, Word())
                async with on.connection.open(COUNT, Word(number=10)) as items:
                    await anext(items)

        await once()
        before = open_descriptors()
        for _ in range(5):
            await once()
        await eventually(lambda: open_descriptors() <= before)

    run_async(check())
    assert list(tmp_path.iterdir()) == []


def test_unused_bus_opens_no_descriptors() -> None:
    async def check() -> None:
        before = open_descriptors()
        bus = ZmqBus(clock=SystemClock())
        assert open_descriptors() == before
        await bus.close()

    run_async(check())


def test_join_endpoint_returns_only_its_fixed_response() -> None:
    async def check() -> None:
        gateway, joiner = ZmqBus(clock=SystemClock()), ZmqBus(clock=SystemClock())
        endpoint = await gateway.open_public_endpoint("127.0.0.1", 0, b"first")
        address = parse_address(endpoint.endpoint)
        assert await joiner.fetch_public(*address) == b"first"
        endpoint.response = b"second" * 10_000
        assert await joiner.fetch_public(*address) == endpoint.response
        await _send_too_much(address)
        assert await joiner.fetch_public(*address) == endpoint.response
        await endpoint.close()
        with pytest.raises(Unavailable):
            await joiner.fetch_public(*address)
        await joiner.close()
        await gateway.close()

    run_async(check())


async def _send_too_much(address: HostPort) -> None:
    """Send a message that exceeds the join endpoint's request limit."""
    context = new_context()
    rude = context.socket(zmq.DEALER)
    rude.setsockopt(zmq.RECONNECT_IVL, -1)
    monitor = rude.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    rude.connect(f"tcp://{address}")
    rude.send(b"x" * 10_000)
    await eventually(lambda: monitor.poll(0))
    rude.disable_monitor()
    monitor.close(0)
    context.destroy(0)


def test_idle_connections_do_not_block_join_endpoint() -> None:
    async def check() -> None:
        gateway, joiner = ZmqBus(clock=SystemClock()), ZmqBus(clock=SystemClock())
        endpoint = await gateway.open_public_endpoint("127.0.0.1", 0, b"roots")
        address = parse_address(endpoint.endpoint)
        idle = [socket.create_connection(address) for _ in range(600)]
        assert await joiner.fetch_public(*address, timeout_s=2) == b"roots"
        await eventually(lambda: len(endpoint._pending) <= 512)
        for one in idle:
            one.close()
        await eventually(lambda: not endpoint._pending)
        await joiner.close()
        await gateway.close()

    run_async(check())
