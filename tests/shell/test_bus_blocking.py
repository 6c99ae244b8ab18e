"""Blocking calls over a node's socket, without an event loop, succeed and fail in the same way as async calls."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
import zmq

from swarmbus.client.loop_thread import LoopThread
from swarmbus.kit.bus.api import Limits, Meta
from swarmbus.kit.bus.blocking import BlockingConnection
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from swarmbus.kit.runtime import lazy_event_loop
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import encode, encode_frame
from tests.support.buses import ECHO, FAIL, SLOW, Handlers, Word
from tests.support.waiting import scaled, wait_until

WELCOME = encode_frame(frames.Welcome(frames.VERSION))


class Node:
    """A gateway-like listener on its own thread."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.handlers = Handlers()
        self._thread = LoopThread()
        self._bus = self._thread.run(self._listen())

    async def _listen(self) -> ZmqBus:
        bus = ZmqBus(clock=SystemClock(), limits=Limits(frame_bytes_max=1 << 20))
        await bus.listen_local(self.path, self.handlers.table(trusted=True))
        return bus

    def leave(self) -> None:
        self._thread.run(self._bus.close())

    def close(self) -> None:
        self.leave()
        self._thread.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    listening = Node(tmp_path / "control.sock")
    yield listening
    listening.close()


def dial(path: str, *, timeout_s: float = 10.0) -> BlockingConnection:
    return BlockingConnection(path, clock=SystemClock(), timeout_s=timeout_s)


def test_sequential_blocking_calls_get_responses(node: Node) -> None:
    connection = dial(node.path)
    for text in ("one", "two" * 100_000):
        call = connection.call(ECHO, Word(text=text), timeout_s=10.0, meta=Meta(request_id="r"))
        assert lazy_event_loop.run(call).text == text
    assert node.handlers.contexts[0].meta.request_id == "r"
    assert not connection.is_lost()
    connection.close()
    assert connection.is_lost()


def test_errors_propagate_and_connection_stays_open(node: Node) -> None:
    connection = dial(node.path)
    with pytest.raises(NotFound, match="no such word"):
        lazy_event_loop.run(connection.call(FAIL, Word(text="not-found"), timeout_s=10.0))
    with pytest.raises(ResourceExhausted, match="larger than"):
        lazy_event_loop.run(connection.call(ECHO, Word(text="x" * (1 << 20)), timeout_s=10.0))
    assert lazy_event_loop.run(connection.call(ECHO, Word(text="still here"), timeout_s=10.0)).text == "still here"
    connection.close()


def test_timed_out_call_is_canceled_and_late_response_is_ignored(node: Node) -> None:
    connection = dial(node.path)
    with pytest.raises(DeadlineExceeded, match="took too long") as late:
        lazy_event_loop.run(connection.call(SLOW, Word(text="slow"), timeout_s=0.05))
    assert late.value.details.maybe_executed
    assert lazy_event_loop.run(connection.call(ECHO, Word(text="next"), timeout_s=10.0)).text == "next"
    connection.close()


def test_dial_fails_without_listener(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="no process is listening"):
        dial(str(tmp_path / "nothing.sock"))


def test_dial_times_out_on_unresponsive_listener(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "silent.sock"))
        silent.listen()
        with pytest.raises(DeadlineExceeded, match="did not respond"):
            dial(str(tmp_path / "silent.sock"), timeout_s=0.05)


def test_disconnect_between_calls_is_detected_before_next_call(node: Node) -> None:
    connection = dial(node.path)
    lazy_event_loop.run(connection.call(ECHO, Word(text="here"), timeout_s=10.0))
    node.leave()
    wait_until(connection.is_lost, "libzmq's thread reports the disconnect")


@contextmanager
def scripted_listener(path: Path, *script: list[bytes], stays: bool = False) -> Iterator[threading.Thread]:
    """Respond to each frame of one client with the next message of the script, and then disconnect unless ``stays``."""
    context = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.setsockopt(zmq.RCVTIMEO, int(scaled(10) * 1000))
    router.bind(f"ipc://{path}")

    def serve() -> None:
        for parts in script:
            peer, _ = router.recv_multipart()
            if parts:
                router.send_multipart([peer, *parts])
        if not stays:
            context.destroy(linger=int(scaled(10) * 1000))

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield thread
    finally:
        thread.join()
        context.destroy(linger=0)


@pytest.mark.parametrize(
    ("response", "stays"),
    [
        ([], False),
        ([encode_frame(frames.Goaway(14, "restarting"))], True),
        ([encode_frame(frames.Reply(1, encode(Word()))), b"more"], True),
        ([b"\xc1"], True),
        ([encode_frame(frames.Reply(1, bytes(Limits().frame_bytes_max)))], True),
    ],
    ids=["hangs up", "goes away", "breaks the protocol", "no frame", "oversized frame"],
)
def test_connection_loss_during_call_reports_that_call_may_have_executed(
    tmp_path: Path, response: list[bytes], stays: bool
) -> None:
    with scripted_listener(tmp_path / "rude.sock", [WELCOME], response, stays=stays):
        connection = dial(str(tmp_path / "rude.sock"))
        with pytest.raises(Unavailable) as broken:
            lazy_event_loop.run(connection.call(ECHO, Word(text="?"), timeout_s=10.0))
    assert broken.value.details.maybe_executed
    assert connection.is_lost()


def test_reply_is_delivered_when_listener_disconnects_right_after_it(tmp_path: Path) -> None:
    class SlowReader(SystemClock):
        """Delays the next read until the listener is gone."""

        reads_until_pause = -1

        def monotonic(self) -> float:
            self.reads_until_pause -= 1
            if self.reads_until_pause == 0:
                listener.join()
            return super().monotonic()

    clock = SlowReader()
    reply = encode_frame(frames.Reply(1, encode(Word(text="last"))))
    with (
        scripted_listener(tmp_path / "a.sock", [WELCOME], [reply]) as listener,
        closing(BlockingConnection(str(tmp_path / "a.sock"), clock=clock, timeout_s=scaled(10))) as connection,
    ):
        clock.reads_until_pause = 3  # a call reads the clock twice before it sends the request
        assert lazy_event_loop.run(connection.call(ECHO, Word(), timeout_s=scaled(10))).text == "last"


def test_dial_error_includes_reason_that_listener_gave_for_rejection(tmp_path: Path) -> None:
    with (
        scripted_listener(tmp_path / "a.sock", [encode_frame(frames.Goaway(PermissionDenied.code, "not you"))]),
        pytest.raises(PermissionDenied, match="not you"),
    ):
        dial(str(tmp_path / "a.sock"))


def test_dial_to_unusable_socket_path_reports_cause_and_leaks_nothing(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "stale.sock"))
    before = set(os.listdir("/proc/self/fd")), set(os.listdir("/proc/self/task"))
    for name, reason in (
        ("stale.sock", "no process is listening"),
        ("stale.sock/a", "Not a directory"),
        ("x" * 200, "too long"),
    ):
        with pytest.raises(Unavailable, match=reason):
            dial(str(tmp_path / name))
    assert set(os.listdir("/proc/self/fd")) <= before[0]
    wait_until(lambda: set(os.listdir("/proc/self/task")) <= before[1], "libzmq's threads exit")


@pytest.mark.parametrize("name", ["@control", "café", os.fsdecode(b"\xff")], ids=["at sign", "UTF-8", "not UTF-8"])
def test_dial_treats_socket_path_with_special_characters_as_file_name(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(name).symlink_to(node.path)
    with closing(dial(name)) as connection:
        assert not connection.is_lost()


def test_listener_with_another_protocol_is_rejected(tmp_path: Path) -> None:
    def serve() -> None:
        with listener.accept()[0] as peer, suppress(ConnectionError):
            peer.sendall(b"220 mail ready\r\n")
            while peer.recv(1 << 16):
                pass

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "a.sock"))
        listener.listen()
        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(InvalidArgument, match="ZeroMQ protocol"):
            dial(str(tmp_path / "a.sock"))
        thread.join()


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
@pytest.mark.parametrize("mode", [0o600, 0o666], ids=["private socket", "open socket"])
def test_listener_of_another_user_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int) -> None:
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o777)
    context = zmq.Context()
    try:
        os.seteuid(60001)
        router = context.socket(zmq.ROUTER)
        router.bind("ipc://other.sock")
        os.chmod("other.sock", mode)
        os.seteuid(0)
        os.seteuid(60002)
        with pytest.raises(PermissionDenied, match="belongs to another user"):
            dial("other.sock")
        assert not router.poll(0), "no frame was sent"
    finally:
        os.seteuid(0)
        context.destroy(linger=0)


def test_keyboard_interrupt_stops_blocking_call(node: Node) -> None:
    def interrupt() -> None:
        wait_until(lambda: node.handlers.slow, "the call arrives")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    thread = threading.Thread(target=interrupt)
    with closing(dial(node.path)) as connection, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        thread.start()
        lazy_event_loop.run(connection.call(SLOW, Word(text="slow"), timeout_s=scaled(10)))
    thread.join()
    signal.signal(signal.SIGUSR1, previous)
