"""Tests one end of a connection, over a fake pipe."""

from __future__ import annotations

import asyncio

import msgpack
import pytest

from swarmbus.kit.bus.accepted_connections import WORKERS_PER_S, AcceptedConnections
from swarmbus.kit.bus.api import Caller, Limits
from swarmbus.kit.bus.channel import Channel
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.server_connection import ServerConnection
from swarmbus.kit.errors import InvalidArgument, ResourceExhausted, Unavailable
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import decode, decode_frame, encode_frame
from tests.support.running import run_async

PING, PONG = encode_frame(frames.Ping()), encode_frame(frames.Pong())


class Pipe:
    """A fake pipe that accepts frames while it has capacity."""

    def __init__(self) -> None:
        self.has_capacity = False
        self.sent: list[bytes] = []

    def send(self, data: bytes) -> bool:
        if self.has_capacity:
            self.sent.append(data)
        return self.has_capacity

    def close(self) -> None:
        self.has_capacity = False


def test_slow_peer_is_disconnected_only_when_send_buffer_overflows() -> None:
    async def check() -> None:
        pipe = Pipe()
        limits = Limits(outbox_bytes_max=3 * len(PONG))
        channel = Channel(pipe, peer=Caller(), limits=limits, heartbeat_s=60.0, pings=False)
        for _ in range(3):
            channel.feed(PING)
        assert (pipe.sent, channel._gone) == ([], None)
        pipe.has_capacity = True
        channel.feed(PING)
        assert (pipe.sent, channel._gone) == ([PONG] * 4, None)
        pipe.has_capacity = False
        for _ in range(4):
            channel.feed(PING)
        assert isinstance(channel._gone, ResourceExhausted)

    run_async(check())


def batch(*parts: bytes) -> bytes:
    return encode_frame(frames.Batch(msgpack.packb([parts])))


def unpack_batches(sent: list[bytes]) -> list[bytes]:
    result = []
    for data in sent:
        frame = decode_frame(data)
        result += decode(frames.BatchBody, frame.body).frames if isinstance(frame, frames.Batch) else [data]
    return result


def open_channel(limits: Limits | None = None) -> tuple[Channel, Pipe]:
    """Stop the loop's clock, so that all frames follow each other closely."""
    asyncio.get_running_loop().time = lambda: 1.0  # type: ignore[method-assign]
    pipe = Pipe()
    pipe.has_capacity = True
    return Channel(pipe, peer=Caller(), limits=limits or Limits(), heartbeat_s=60.0, pings=False), pipe


def test_frames_are_batched_only_after_peer_shows_batch_support() -> None:
    async def check() -> None:
        channel, pipe = open_channel()
        channel.accept_batches()
        for _ in range(3):
            channel.feed(PING)
        assert pipe.sent == [batch(), PONG, PONG, PONG]
        pipe.sent.clear()
        channel.feed(batch(PING, PING))
        channel.feed(PING)
        await asyncio.sleep(0)
        assert pipe.sent == [batch(PONG, PONG, PONG)]

    asyncio.run(check())


def test_frame_is_sent_immediately_when_link_is_idle() -> None:
    async def check() -> None:
        channel, pipe = open_channel()
        channel.feed(batch())
        asyncio.get_running_loop().time = lambda: 2.0  # type: ignore[method-assign]
        channel.feed(PING)
        assert pipe.sent == [batch(), PONG]

    asyncio.run(check())


@pytest.mark.parametrize("is_pipe_full", [False, True])
def test_batches_keep_order_and_limits_and_are_sent_before_close(is_pipe_full: bool) -> None:
    async def check() -> None:
        channel, pipe = open_channel(Limits(frame_bytes_max=3000))
        channel.feed(batch())
        pipe.has_capacity = not is_pipe_full
        items = [frames.Item(1 + number, bytes(size)) for number, size in enumerate([0] * 200 + [700, 2900, 9] * 20)]
        for item in items:
            channel._send(item)
        pipe.has_capacity = True
        channel.kill(Unavailable("done"))
        assert unpack_batches(pipe.sent) == [*map(encode_frame, [*items, frames.Goaway(Unavailable.code, "done")])]
        assert max(map(len, pipe.sent)) <= 3000
        assert len(pipe.sent) < 60

    asyncio.run(check())


@pytest.mark.parametrize(
    "data",
    [batch(batch(), PING), batch(b"\xc1", PING), batch(*[PING] * 65), encode_frame(frames.Batch(b""))],
    ids=["nested", "malformed", "too long", "no body"],
)
def test_invalid_batch_closes_connection(data: bytes) -> None:
    async def check() -> None:
        channel, pipe = open_channel()
        channel.feed(data)
        assert isinstance(channel._gone, InvalidArgument)
        assert PONG not in unpack_batches(pipe.sent)

    asyncio.run(check())


def test_listener_with_many_workers_lengthens_only_the_wait_before_the_next_ping() -> None:
    async def check() -> None:
        accepted, limits, ends = AcceptedConnections(Limits()), Limits(), {}
        workers = [*range(20 * WORKERS_PER_S), *[0] * 500]  # One worker's many connections count once.
        for role, number in (*((WORKER, each) for each in workers), (MANAGER, -1)):
            pipe = Pipe()
            pipe.has_capacity = True
            end = ServerConnection(
                pipe,
                Table(),
                peer=Caller(role=role, node_id=f"n{number}"),
                limits=limits,
                inside=False,
                on_broken=print,
            )
            accepted.add(end)
            ends[role] = end, pipe
        for end, _ in ends.values():
            end.feed(PING)
        assert [decode_frame(pipe.sent[0]).pause_ms for _, pipe in ends.values()] == [pytest.approx(14_875, abs=126), 0]

        client = Channel(Pipe(), peer=Caller(), limits=limits, heartbeat_s=5.0, pings=True)
        client.feed(ends[WORKER][1].sent[0])
        now = asyncio.get_running_loop().time()
        assert [round(each._beat_timer.when() - now) for each in (client, ends[WORKER][0])] == pytest.approx(
            [20, 20], abs=2
        )
        client._on_heartbeat_timer()
        assert client._beat_timer.when() < now + 10

    run_async(check())
