"""The bus handles any malformed input by returning an error or closing the connection, and never crashes."""

from __future__ import annotations

import asyncio
import base64

import msgpack
import pytest
from cryptography import x509
from hypothesis import given, note, settings
from hypothesis import strategies as st

from swarmbus.kit.bus.api import Caller, Limits, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.flow_control import Inbox, compute_credit_cost
from swarmbus.kit.bus.server_connection import ServerConnection
from swarmbus.kit.errors import InvalidArgument, PermissionDenied, SwarmError, Unauthenticated
from swarmbus.kit.messages.method import WORKER
from swarmbus.kit.messages.session import UpdateTaskStatus
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.wire import frames
from swarmbus.kit.wire.codec import decode, decode_frame, encode, encode_frame
from tests.support.components.buses import COUNT, ECHO, NOTIFY, SLOW, Handlers, Word
from tests.support.fakes.pki import Authority
from tests.support.running import run_async
from tests.support.seeds import limit_examples

KINDS = st.sampled_from([1, 2, 3, 4, 5, 6, 7, 15, 16, 17, 18, 19, 20, 21, 22, 23, 99])
NAMES = st.sampled_from([ECHO.name, SLOW.name, COUNT.name, NOTIFY.name, "nobody", ""])
BODIES = st.sampled_from([encode(Word(number=3)), encode(Word()), b"", b"\xc1", b"\x81\xa6number\xa1x"])
METAS = st.sampled_from([b"", encode(Meta(forwarded=True, caller=Caller(node_id="x"))), b"\x91", b"\x80"])
LEAVES = (
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text(max_size=8) | st.binary()
)
ANYTHING = st.recursive(
    LEAVES, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=4)
)
SMALL = st.integers(-2, 6)
FIELDS = SMALL | NAMES | BODIES | METAS | ANYTHING
PACKED = st.builds(lambda kind, fields: msgpack.packb([kind, *fields]), KINDS, st.lists(FIELDS, max_size=7))
REQUESTS = st.builds(
    lambda call, name, timeout, window, meta, body: encode_frame(
        frames.Request(call, name, timeout, window, meta, body)
    ),
    st.integers(1, 4),
    NAMES,
    st.sampled_from([0, 1, 60_000]),
    st.sampled_from([0, 100, 1 << 20]),
    METAS,
    BODIES,
)
FOLLOWING = st.builds(lambda kind, call: msgpack.packb([kind, call, 50]), st.sampled_from([20, 21, 22]), SMALL)
STREAMS = st.lists(st.binary(max_size=40) | PACKED | REQUESTS | FOLLOWING, max_size=12)


class RecordingLink:
    """A link that records the sent data."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []
        self.closed = False

    def send(self, data: bytes) -> bool:
        assert not self.closed, "nothing may be sent after the close"
        self.sent.append(data)
        return True

    def close(self) -> None:
        assert not self.closed, "the connection must be closed only once"
        self.closed = True


@given(st.binary(max_size=200) | PACKED)
def test_decode_frame_accepts_or_rejects_arbitrary_bytes(data: bytes) -> None:
    try:
        frame = decode_frame(data)
    except InvalidArgument:
        return
    if not isinstance(frame, frames.Unknown):
        assert decode_frame(encode_frame(frame)) == frame


@given(st.binary(max_size=300) | ANYTHING.map(msgpack.packb))
def test_decode_message_accepts_or_rejects_arbitrary_bytes(data: bytes) -> None:
    for kind in (Word, Meta, UpdateTaskStatus):
        try:
            value = decode(kind, data)
        except InvalidArgument:
            continue
        assert isinstance(value, kind)


@settings(max_examples=limit_examples(300, ci=100))
@given(STREAMS, st.booleans())
def test_listener_survives_arbitrary_frames_and_responds_at_most_once(stream: list[bytes], pausing: bool) -> None:
    note(f"frames: {stream}")

    async def check() -> None:
        handlers, link = Handlers(), RecordingLink()
        broken: list[BaseException] = []
        end = ServerConnection(
            link,
            handlers.table(),
            peer=Caller(node_id="w", role=WORKER, public_key=b"k"),
            limits=Limits(calls_max=3),
            inside=False,
            on_broken=broken.append,
        )
        for data in stream:
            end.feed(data)
            if pausing:
                await asyncio.sleep(0)
        handlers.released.set()
        tasks = end.tasks()
        if end._gone is None:
            end.kill(InvalidArgument("the test is over"))
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)
        assert not broken
        assert not end.tasks()
        assert link.closed
        _assert_at_most_one_response_each(stream, link.sent)

    run_async(check())


def _assert_at_most_one_response_each(received: list[bytes], sent: list[bytes]) -> None:
    requests = sum(msgpack_kind(data) >= frames.FIRST_CALL_KIND for data in received)
    finals = [
        frame for frame in map(decode_frame, sent) if isinstance(frame, frames.Reply | frames.ErrorFrame | frames.End)
    ]
    assert len(finals) <= requests


def msgpack_kind(data: bytes) -> int:
    """Return the kind of a frame, or -1."""
    try:
        frame = decode_frame(data)
    except InvalidArgument:
        return -1
    return frame.kind if isinstance(frame, frames.Unknown) else int(msgpack.unpackb(data)[0])


@settings(max_examples=limit_examples(200, ci=70))
@given(STREAMS)
def test_dialer_survives_arbitrary_frames_and_completes_all_calls(stream: list[bytes]) -> None:
    async def check() -> None:
        link = RecordingLink()
        connection = Connection(link, peer=Caller(), limits=Limits(), heartbeat_s=5)

        async def follow() -> None:
            async with connection.open(COUNT, Word(number=1)) as items:
                async for item in items:
                    assert isinstance(item, Word)

        loop = asyncio.get_running_loop()
        waiting = [loop.create_task(connection.call(ECHO, Word())), loop.create_task(follow())]
        await asyncio.sleep(0)
        for data in stream:
            connection.feed(data)
            await asyncio.sleep(0)
        await connection.close()
        for outcome in await asyncio.gather(*waiting, return_exceptions=True):
            assert outcome is None or isinstance(outcome, Word | SwarmError)
        assert connection.lost is not None

    run_async(check())


@given(st.lists(st.binary(max_size=300), max_size=40), st.integers(1, 2000))
def test_stream_receiver_returns_credit_only_for_consumed_items_and_never_starves_sender(
    bodies: list[bytes], window: int
) -> None:
    async def check() -> None:
        returned_credit: list[int] = []
        inbox: Inbox[bytes] = Inbox(window, returned_credit.append, bytes)
        left, consumed = window, 0
        waiting = list(bodies)
        while waiting:
            while waiting and left > 0:
                left -= compute_credit_cost(waiting[0])
                inbox.put(waiting.pop(0))
            before = sum(returned_credit)
            consumed += compute_credit_cost(await anext(inbox))
            left += sum(returned_credit) - before
            assert sum(returned_credit) <= consumed
            assert left > 0 or inbox._items, "the sender has no credit and the receiver nothing to read"

    run_async(check())


def test_stream_receiver_rejects_sender_that_exceeds_flow_control_credit() -> None:
    inbox: Inbox[bytes] = Inbox(1000, lambda credit: None, bytes)
    for _ in range(7):
        inbox.put(b"x" * 100)
    with pytest.raises(InvalidArgument, match="more items than its flow control credit"):
        inbox.put(b"x")


AUTHORITY = Authority()
ME = AUTHORITY.manager()
LEAF = AUTHORITY.worker("w1")
DER = base64.b64decode(b"".join(LEAF.certificate.splitlines()[1:-1]))
SIGNED = DER.index(tbs := x509.load_der_x509_certificate(DER).tbs_certificate_bytes) + len(tbs)


@settings(max_examples=limit_examples(500, ci=150))
@given(st.lists(st.tuples(st.integers(0, len(DER) - 1), st.integers(0, 255)), min_size=1, max_size=4))
def test_certificate_is_rejected_when_any_signed_byte_changes(changes: list[tuple[int, int]]) -> None:
    """One byte of the signature's encoding can change without effect if the signature's last bits are 0."""
    changed = bytearray(DER)
    for offset, byte in changes:
        changed[offset] = byte
    if bytes(changed[:SIGNED]) == DER[:SIGNED]:
        return
    text = base64.encodebytes(bytes(changed))
    pem = b"-----BEGIN CERTIFICATE-----\n" + text + b"-----END CERTIFICATE-----\n"
    with pytest.raises((Unauthenticated, PermissionDenied)):
        ME.check(pem, LEAF.public_key, now=SystemClock().wall())
