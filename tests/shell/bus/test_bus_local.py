"""Tests failures specific to a node's local sockets: misbehaving and idle peers, other users, path conflicts, and
libzmq peers.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import resource
import socket
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

import pytest
import zmq

from swarmbus.kit.bus.api import Limits, LocalAddress
from swarmbus.kit.bus.local_connect import connect
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.bus.zmq_descriptors import SPARE_DESCRIPTORS
from swarmbus.kit.bus.zmq_listener import LocalListener
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
    from_wire,
)
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import decode_frame, encode, encode_frame
from swarmbus.supervisor.shell.fd_store import SocketStore
from tests.support.components.buses import COUNT, ECHO, NOTIFY, SLOW, Handlers, Word, count_connections
from tests.support.paths import ROOT
from tests.support.running import open_descriptors, run_async
from tests.support.waiting import DEADLINE_S, eventually, scaled

HELLO = encode_frame(frames.Hello(frames.VERSION, frames.VERSION, b"", "raw"))
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x04\x06\x05READY"
SERVER = """
import asyncio, os, resource, sys
from swarmbus.supervisor import fork_server as template
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.components.buses import Handlers
template.load()
bus = ZmqBus(clock=SystemClock())
assert len(os.listdir("/proc/self/task")) == 1, "a thread was started before the fork"
async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 256))
    await bus.listen_local(sys.argv[1], Handlers().table(trusted=True), keeper=sys.argv[2])
    print(flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


def message(data: bytes) -> bytes:
    """Return a ZMTP frame."""
    return b"\x02" + len(data).to_bytes(8, "big") + data


@asynccontextmanager
async def listening(path: Path, limits: Limits | None = None) -> AsyncIterator[tuple[LocalListener, Handlers]]:
    bus = ZmqBus(clock=SystemClock(), limits=limits)
    handlers = Handlers()
    try:
        yield await bus.listen_local(str(path), handlers.table(trusted=True)), handlers
    finally:
        await bus.close()


@asynccontextmanager
async def aclosing_bus() -> AsyncIterator[ZmqBus]:
    bus = ZmqBus(clock=SystemClock())
    try:
        yield bus
    finally:
        await bus.close()


class RawPeer:
    """A peer that sends exactly the bytes that a test specifies."""

    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        self.socket.connect(str(path))
        self._unread = b""

    async def greet(self) -> None:
        """Complete the handshake up to WELCOME."""
        self.send_raw(GREETING + READY)
        await self._take(len(GREETING))
        assert (await self.read()).startswith(b"\x05READY")
        self.send(HELLO)
        assert isinstance(decode_frame(await self.read()), frames.Welcome)

    def send_raw(self, data: bytes) -> None:
        self.socket.send(data)

    def send(self, data: bytes) -> None:
        self.send_raw(message(data))

    async def read(self) -> bytes:
        (flags,) = await self._take(1)
        return await self._take(int.from_bytes(await self._take(8 if flags & 2 else 1), "big"))

    async def _take(self, size: int) -> bytes:
        while len(self._unread) < size:
            data = await self._next()
            assert data, "the listener closed the connection"
            self._unread += data
        taken, self._unread = self._unread[:size], self._unread[size:]
        return taken

    async def wait_closed(self) -> None:
        """Wait until the listener closes the connection."""
        while await self._next():
            pass

    async def _next(self) -> bytes:
        async with asyncio.timeout(scaled(5)):
            try:
                return await asyncio.get_running_loop().sock_recv(self.socket, 1 << 16)
            except ConnectionResetError:
                return b""


@pytest.mark.parametrize(
    "junk",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01",
        b"\xff" + bytes(8) + b"\x00",
        b"\x01\x00",
        GREETING[:10] + b"\x01" + GREETING[11:],
        GREETING[:12] + b"CURVE".ljust(20, b"\0") + GREETING[32:],
        GREETING + message(HELLO),
        GREETING + READY + message(b""),
        GREETING + READY + message(b"") + message(HELLO),
        GREETING + READY + message(encode_frame(frames.Ping())),
        GREETING + READY + message(encode_frame(frames.Request(1, ECHO.name, 0, 0, b"", b"\x80"))),
        GREETING + READY + b"\x01\x01x" + message(HELLO),
        GREETING + READY + b"\x02" + b"\xff" * 8,
        GREETING + READY + READY,
        GREETING + b"\x04\x00",
        GREETING + b"\x04\x06\x05ERROR",
        GREETING + READY + b"\x04\x0a\x09SUBSCRIBE",
    ],
    ids=lambda junk: junk[-16:].hex(),
)
def test_peer_with_wrong_protocol_is_disconnected_without_affecting_others(junk: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path) as (listener, handlers):
            peer = RawPeer(path)
            peer.send_raw(junk)
            await peer.wait_closed()
            peer.socket.close()
            await eventually(lambda: not count_connections(listener))
            assert not handlers.contexts
            honest = RawPeer(path)
            await honest.greet()
            honest.socket.close()

    run_async(check())


@pytest.mark.parametrize(
    "first",
    [
        b"",
        GREETING[:20],
        GREETING,
        GREETING + READY,
        GREETING + READY + b"\x00\x40half",
        GREETING + READY + b"\x06" + (1000).to_bytes(8, "big"),
    ],
)
def test_peer_stalling_in_handshake_is_disconnected_after_timeout(first: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(hello_timeout_s=0.05)) as (listener, _):
            peer = RawPeer(path)
            peer.send_raw(first)
            await peer.wait_closed()
            peer.socket.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


def test_oldest_silent_peer_is_disconnected_when_handshake_limit_is_reached(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(pending_peers_max=3)) as (listener, _):
            silent = [RawPeer(path) for _ in range(4)]
            await silent[0].wait_closed()
            await eventually(lambda: count_connections(listener) == 3)
            honest = RawPeer(path)
            await honest.greet()
            for peer in (*silent, honest):
                peer.socket.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


@pytest.mark.parametrize(
    "rude",
    [b"\x01\x01x" + message(b"y"), message(bytes(10_001)), message(b"\xc1"), message(HELLO)],
    ids=lambda data: str(len(data)),
)
def test_protocol_violation_sends_goaway_and_cancels_calls_of_that_peer(rude: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(frame_bytes_max=10_000)) as (listener, handlers):
            peer = RawPeer(path)
            await peer.greet()
            peer.send(encode_frame(frames.Request(1, SLOW.name, 0, 0, b"", b"\x80")))
            await eventually(lambda: handlers.slow == 1)
            peer.send_raw(rude)
            last = decode_frame(await peer.read())
            assert isinstance(last, frames.Goaway)
            assert last.code == InvalidArgument.code
            await peer.wait_closed()
            await eventually(lambda: handlers.cancelled == 1 and not count_connections(listener))
            peer.socket.close()

    run_async(check())


def test_oversized_frame_closes_connection_before_its_body_is_read(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(frame_bytes_max=10_000)) as (listener, handlers):
            peer = RawPeer(path)
            await peer.greet()
            peer.send(encode_frame(frames.Request(1, SLOW.name, 0, 0, b"", b"\x80")))
            await eventually(lambda: handlers.slow == 1)
            peer.send_raw(b"\x02" + (20_000).to_bytes(8, "big"))
            await peer.wait_closed()
            await eventually(lambda: handlers.cancelled == 1 and not count_connections(listener))
            peer.socket.close()

    run_async(check())


@pytest.mark.parametrize(
    "command",
    [b"\x04\x03\x02XY", b"\x06" + (307).to_bytes(8, "big") + b"\x04PING\x00\x10" + bytes(300)],
    ids=lambda data: str(len(data)),
)
def test_invalid_zmtp_command_does_not_affect_listener(command: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path) as (listener, handlers):
            peer = RawPeer(path)
            await peer.greet()
            peer.send_raw(command)
            peer.socket.close()
            await eventually(lambda: not count_connections(listener))
            assert not handlers.contexts
            honest = RawPeer(path)
            await honest.greet()
            honest.socket.close()

    run_async(check())


def test_peer_that_never_reads_is_disconnected_at_outbox_limit(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(outbox_bytes_max=200_000, calls_max=100_000)) as (listener, handlers):
            peer = RawPeer(path)
            await peer.greet()
            (end,) = listener.connections
            lost: list[object] = []
            end.on_lost = lost.append
            body = encode(Word(data=b"x" * 40_000))
            with contextlib.suppress(BrokenPipeError):
                for number in range(1, 5000):
                    if lost:
                        break
                    request = message(encode_frame(frames.Request(number, ECHO.name, 0, 0, b"", body)))
                    await asyncio.get_running_loop().sock_sendall(peer.socket, request)
            await eventually(lambda: lost)
            assert isinstance(lost[0], ResourceExhausted)
            assert handlers.contexts
            peer.socket.close()
            await eventually(lambda: not count_connections(listener))

    run_async(check())


def test_frames_sent_before_disconnect_are_processed(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path) as (listener, handlers):
            peer = RawPeer(path)
            await peer.greet()
            peer.send(encode_frame(frames.Ping()))  # the reply can't be delivered
            body = encode(Word(number=7, data=b"x" * 60_000))
            for _ in range(2):
                peer.send(encode_frame(frames.CastFrame(NOTIFY.name, b"", body)))
            peer.socket.close()
            await eventually(lambda: not count_connections(listener))
            assert handlers.notified == [7, 7]

    run_async(check())


def test_zmtp_ping_gets_pong(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path):
            peer = RawPeer(path)
            await peer.greet()
            peer.send_raw(b"\x04\x0a\x04PING\x00\x10abc")
            assert await peer._next() == b"\x04\x08\x04PONGabc"
            peer.socket.close()

    run_async(check())


def test_listener_serves_libzmq_client(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path) as (_, handlers):
            context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
            dealer = context.socket(zmq.DEALER)
            dealer.connect(f"ipc://{path}")
            dealer.send(HELLO)
            large = encode(Word(number=5, data=b"x" * 300_000))
            dealer.send(encode_frame(frames.Request(1, ECHO.name, 0, 0, b"", large)))
            response = []
            for _ in range(2):
                await eventually(lambda: dealer.poll(0))
                response.append(decode_frame(dealer.recv()))
            assert isinstance(response[0], frames.Welcome)
            assert response[1] == frames.Reply(1, large)
            assert handlers.contexts[0].peer.addr == f"uid:{os.geteuid()}"
            context.destroy(0)

    run_async(check())


def test_dialer_connects_to_libzmq_listener(tmp_path: Path) -> None:
    async def check() -> None:
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        router = context.socket(zmq.ROUTER)
        router.bind(f"ipc://{tmp_path}/a.sock")
        bus = ZmqBus(clock=SystemClock())

        async def serve() -> None:
            for response in (frames.Welcome(frames.VERSION), frames.Reply(1, encode(Word(number=3)))):
                for _ in range(1 if isinstance(response, frames.Welcome) else 2):  # the request follows an empty batch
                    await eventually(lambda: router.poll(0))
                    peer, _ = router.recv_multipart()
                router.send_multipart((peer, encode_frame(response)))

        async with asyncio.TaskGroup() as group:
            group.create_task(serve())
            connection = await bus.dial(LocalAddress(path=f"{tmp_path}/a.sock"))
            assert await connection.call(ECHO, Word()) == Word(number=3)
        context.destroy(0)
        async with asyncio.timeout(scaled(5)):
            assert isinstance(await connection.wait_lost(), Unavailable)
        await bus.close()

    run_async(check())


def test_handler_timeout_error_tells_caller_that_call_may_have_executed(tmp_path: Path) -> None:
    """The caller's own timeout reports the same thing, but it may fire later."""

    async def check() -> None:
        async with listening(tmp_path / "a.sock"):
            peer = RawPeer(tmp_path / "a.sock")
            await peer.greet()
            peer.send(encode_frame(frames.Request(1, SLOW.name, 20, 0, b"", encode(Word()))))
            response = decode_frame(await peer.read())
            assert isinstance(response, frames.ErrorFrame)
            error = from_wire(response.code, response.message, response.details)
            assert isinstance(error, DeadlineExceeded)
            assert error.details.maybe_executed
            peer.socket.close()

    run_async(check())


@pytest.mark.parametrize("sent", [b"", GREETING, GREETING + READY])
def test_dial_times_out_when_listener_stalls_in_handshake(sent: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        with socket.socket(socket.AF_UNIX) as mute:
            mute.bind(str(path))
            mute.listen()
            bus = ZmqBus(clock=SystemClock())
            dialing = asyncio.gather(bus.dial(LocalAddress(path=str(path)), timeout_s=0.1), return_exceptions=True)
            await asyncio.sleep(0)
            accepted, _ = mute.accept()
            accepted.send(sent)
            (error,) = await dialing
            assert isinstance(error, DeadlineExceeded)
            accepted.close()
            await bus.close()

    run_async(check())


@pytest.mark.parametrize("sent", [b"", GREETING[:7], GREETING, GREETING + READY])
def test_disconnect_during_dial_is_reported_as_unavailable(sent: bytes, tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        with socket.socket(socket.AF_UNIX) as dying:
            dying.bind(str(path))
            dying.listen()
            bus = ZmqBus(clock=SystemClock())
            dialing = asyncio.gather(bus.dial(LocalAddress(path=str(path))), return_exceptions=True)
            await asyncio.sleep(0)
            accepted, _ = dying.accept()
            accepted.send(sent)
            accepted.close()
            (error,) = await dialing
            assert isinstance(error, Unavailable)
            assert not error.details.maybe_executed
            await bus.close()

    run_async(check())


def test_dialer_disconnects_from_unresponsive_listener(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        with socket.socket(socket.AF_UNIX) as mute:
            mute.bind(str(path))
            mute.listen()
            bus = ZmqBus(clock=SystemClock(), limits=Limits(heartbeat_interval_s=0.05))
            dialing = asyncio.get_running_loop().create_task(bus.dial(LocalAddress(path=str(path))))
            await asyncio.sleep(0)
            accepted, _ = mute.accept()
            accepted.setblocking(False)
            accepted.send(GREETING + READY)
            received = b""
            while b"Identity\0\0\0\0\0" not in received:  # the end of READY, and the start of HELLO
                received += await asyncio.get_running_loop().sock_recv(accepted, 1000)
            accepted.send(message(encode_frame(frames.Welcome(frames.VERSION))))
            async with asyncio.timeout(scaled(5)):
                assert "no heartbeat" in str(await (await dialing).wait_lost())
            accepted.close()
            await bus.close()

    run_async(check())


@asynccontextmanager
async def server_process(path: Path) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Run a listener in a process with a soft limit of 64 descriptors and a hard limit of 256."""
    command = (sys.executable, "-c", SERVER, str(path), str(path.with_name("keeper")))
    with await asyncio.to_thread(subprocess.Popen, command, stdout=subprocess.PIPE, cwd=ROOT) as server:
        try:
            assert server.stdout is not None
            assert await asyncio.to_thread(server.stdout.readline)
            yield server
        finally:
            server.kill()


def test_listener_closes_connections_near_descriptor_limit_and_recovers(tmp_path: Path) -> None:
    async def check() -> None:
        path, peers = tmp_path / "a.sock", []
        async with aclosing_bus() as bus, server_process(path) as server:
            connection = await bus.dial(LocalAddress(path=str(path)))
            for _ in range(300):
                peers.append(RawPeer(path))
                with contextlib.suppress(AssertionError, ConnectionError):
                    await peers[-1].greet()
            await eventually(lambda: 128 < len(os.listdir(f"/proc/{server.pid}/fd")) < 224)
            assert await connection.call(ECHO, Word(number=1)) == Word(number=1)
            for peer in peers:
                peer.socket.close()
            await eventually(lambda: len(os.listdir(f"/proc/{server.pid}/fd")) < 64)
            assert await (await bus.dial(LocalAddress(path=str(path)))).call(ECHO, Word()) == Word()

    run_async(check())


def test_listener_closes_idle_connection_immediately_near_descriptor_limit(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        Log("test").debug("a process has loaded its log before it lacks descriptors")
        async with listening(path, Limits(hello_timeout_s=3600)):
            with descriptors_left(4):
                rejected = RawPeer(path)
                await rejected.wait_closed()
            rejected.socket.close()
            peer = RawPeer(path)
            await peer.greet()
            peer.socket.close()

    run_async(check())


def test_listener_survives_idle_flood_and_restart(tmp_path: Path) -> None:
    async def check() -> None:
        path, keeper = tmp_path / "a.sock", SocketStore()
        address = LocalAddress(path=str(path))
        keeper.open(tmp_path / "keeper")
        async with aclosing_bus() as bus:
            async with server_process(path):
                connection, flood = await bus.dial(address), []
                for _ in range(10):
                    flood += [connect(str(path)) for _ in range(40)]
                    assert await (await bus.dial(address)).call(ECHO, Word()) == Word()
                assert await connection.call(ECHO, Word(number=1)) == Word(number=1)
            # The heartbeat timeout would give a different error.
            assert "closed by the other end" in str(await connection.wait_lost())
            flood += [connect(str(path)) for _ in range(150)]
            waiting = asyncio.ensure_future(bus.dial(address, timeout_s=scaled(DEADLINE_S)))
            async with server_process(path):  # starts with more waiting connections than its soft limit
                assert await (await waiting).call(ECHO, Word(number=2)) == Word(number=2)
            for each in flood:
                each.close()
        keeper.close()

    run_async(check())


@pytest.mark.parametrize("has_context", [False, True])
def test_dial_fails_cleanly_when_descriptors_are_exhausted(has_context: bool, tmp_path: Path) -> None:
    async def check() -> None:
        address = LocalAddress(path=str(tmp_path / "a.sock"))
        async with listening(tmp_path / "a.sock"), aclosing_bus() as warm:
            await warm.dial(address)
            before = open_descriptors()
            for free in range(4 if has_context else SPARE_DESCRIPTORS):
                async with aclosing_bus() as cold:
                    with descriptors_left(free), pytest.raises(Unavailable):
                        await (warm if has_context else cold).dial(address)
                await eventually(lambda: open_descriptors() <= before)
            assert await (await warm.dial(address)).call(ECHO, Word()) == Word()

    run_async(check())


@contextlib.contextmanager
def descriptors_left(count: int) -> Iterator[None]:
    gc.collect()  # A collection during the test would free more descriptors.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 32, hard))
    used: list[int] = []
    try:
        with contextlib.suppress(OSError):
            while True:
                used.append(os.eventfd(0))
        for _ in range(count):
            os.close(used.pop())
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in used:
            os.close(descriptor)


def test_reply_is_delivered_when_listener_exits_before_it_is_read(tmp_path: Path) -> None:
    def serve() -> None:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
            router.bind(f"ipc://{tmp_path}/a.sock")
            bound.set()
            peer, _ = router.recv_multipart()
            router.send_multipart((peer, encode_frame(frames.Welcome(frames.VERSION))))
            while not isinstance(decode_frame(router.recv_multipart()[1]), frames.Request):
                pass
            router.send_multipart((peer, encode_frame(frames.Reply(1, encode(Word(number=3))))))

    async def check() -> None:
        async with aclosing_bus() as bus:
            connection = await bus.dial(LocalAddress(path=f"{tmp_path}/a.sock"))
            replies: list[object] = []
            connection.start_call(ECHO, Word(), replies.append)
            server.join()
            assert connection._link._monitor._socket.poll(), "the disconnect has arrived too"
            connection._link._monitor.catch_up()
            assert replies == [Word(number=3)]
            assert connection.lost is not None

    bound, server = threading.Event(), threading.Thread(target=serve, daemon=True)
    server.start()
    bound.wait()
    run_async(check())


@pytest.mark.parametrize("name", ["@a.sock", "*", "caf\u00e9 \udcff"], ids=["at", "star", "bytes"])
def test_listener_treats_special_characters_in_socket_path_literally(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with listening(Path(name)), aclosing_bus() as bus:
            assert await (await bus.dial(LocalAddress(path=name))).call(ECHO, Word()) == Word()

    monkeypatch.chdir(tmp_path)
    run_async(check())


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_other_user_is_disconnected_despite_open_file_permissions() -> None:
    async def check(directory: Path) -> None:
        path = directory / "a.sock"
        async with listening(path) as (listener, _):
            directory.chmod(0o755)
            path.chmod(0o666)
            os.seteuid(65534)
            try:
                other_user = RawPeer(path)
            finally:
                os.seteuid(0)
            assert await other_user._next() == b"", "the other user must not receive a greeting"
            assert not count_connections(listener)
            other_user.socket.close()

    with tempfile.TemporaryDirectory() as directory:
        run_async(check(Path(directory)))


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_dialer_sends_nothing_to_listener_of_another_user() -> None:
    async def dial(path: Path) -> None:
        async with aclosing_bus() as bus:
            await bus.dial(LocalAddress(path=str(path)))

    import_module("swarmbus.kit.bus.zmq_dialer")  # the other user may be unable to read the source
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as theirs:
        path = Path(directory) / "a.sock"
        Path(directory).chmod(0o777)
        os.seteuid(65534)
        try:
            theirs.bind(str(path))
            theirs.listen()
            os.seteuid(0)
            os.chown(path, 1, -1)
            os.seteuid(1)
            with pytest.raises(PermissionDenied, match="another user"):
                connect(str(path))
            theirs.accept()[0].close()
            with pytest.raises(PermissionDenied, match="another user"):
                run_async(dial(path))
            with theirs.accept()[0] as accepted:
                assert GREETING[:1] + bytes(7) + b"\x01\x7f" == accepted.recv(1000), "only the ZMTP signature was sent"
        finally:
            os.seteuid(0)


def test_long_stream_reaches_intermittently_slow_reader(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        async with listening(path, Limits(window_bytes=8 << 20)):
            bus = ZmqBus(clock=SystemClock(), limits=Limits(window_bytes=8 << 20))
            connection = await bus.dial(LocalAddress(path=str(path)))
            seen = 0
            async with connection.open(COUNT, Word(number=300, data=b"x" * 100_000)) as items:
                async for item in items:
                    assert item.number == seen
                    seen += 1
            assert seen == 300
            await bus.close()

    run_async(check())


def test_socket_file_is_private_and_removed_on_close(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        bus = ZmqBus(clock=SystemClock())
        before = os.umask(0)
        try:
            listener = await bus.listen_local(str(path), Handlers().table(trusted=True))
        finally:
            os.umask(before)
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        await listener.close()
        assert not path.exists()
        await bus.close()

    run_async(check())


def test_listen_rejects_socket_path_in_use_and_replaces_stale_socket_file(tmp_path: Path) -> None:
    async def check() -> None:
        path = str(tmp_path / "a.sock")
        first, second = ZmqBus(clock=SystemClock()), ZmqBus(clock=SystemClock())
        dead = socket.socket(socket.AF_UNIX)
        dead.bind(path)
        dead.close()
        await first.listen_local(path, Handlers().table(trusted=True))
        with pytest.raises(FailedPrecondition, match="already listening"):
            await second.listen_local(path, Handlers().table(trusted=True))
        connection = await second.dial(LocalAddress(path=path))
        assert await connection.call(ECHO, Word(number=1)) == Word(number=1)
        await first.close()
        await second.listen_local(path, Handlers().table(trusted=True))
        await second.close()

    run_async(check())


def test_exactly_one_concurrent_listener_binds_socket_path(tmp_path: Path) -> None:
    async def check() -> None:
        path = str(tmp_path / "a.sock")
        bus = ZmqBus(clock=SystemClock())
        claims = (bus.listen_local(path, Handlers().table(trusted=True)) for _ in range(8))
        results = await asyncio.gather(*claims, return_exceptions=True)
        assert sum(isinstance(result, LocalListener) for result in results) == 1
        assert sum(isinstance(result, FailedPrecondition) for result in results) == 7
        await bus.close()

    run_async(check())


def test_closing_listener_does_not_delete_socket_file_of_newer_listener(tmp_path: Path) -> None:
    async def check() -> None:
        path = tmp_path / "a.sock"
        bus = ZmqBus(clock=SystemClock())
        listener = await bus.listen_local(str(path), Handlers().table(trusted=True))
        path.unlink()
        successor = socket.socket(socket.AF_UNIX)
        successor.bind(str(path))
        await listener.close()
        assert path.exists()
        successor.close()
        await bus.close()

    run_async(check())


@pytest.mark.parametrize("name", ["x" * 120, "no/such/directory/a.sock", "file"])
def test_invalid_socket_path_is_rejected_with_short_error(name: str, tmp_path: Path) -> None:
    async def check() -> None:
        (tmp_path / "file").write_text("precious")
        bus = ZmqBus(clock=SystemClock())
        with pytest.raises(InvalidArgument) as caught:
            await bus.listen_local(str(tmp_path / name), Handlers().table(trusted=True))
        assert "\n" not in str(caught.value)
        assert (tmp_path / "file").read_text() == "precious"
        await bus.close()

    run_async(check())
