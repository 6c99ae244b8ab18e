"""Tests the resource limits of HTTP/2 and compression, and the validation of HTTP/2 requests, without sockets."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from swarmbus.gateway.core.http import compression
from swarmbus.gateway.core.http import http2_session as h2s
from swarmbus.gateway.core.http.headers import BadRequest
from swarmbus.gateway.core.http.http2_messages import RequestHeadParser, StreamReader
from swarmbus.gateway.core.http.messages import MalformedMessage, Request, Response
from swarmbus.gateway.plane.resources import http2_memory
from swarmbus.gateway.plane.resources.compression_scheduler import TURN_S, CompressionScheduler
from swarmbus.gateway.plane.transport.loop import EpollEventLoop
from swarmbus.kit.runtime.clock import SystemClock
from tests.fuzz.test_http2 import Recorder
from tests.support.clients.http2_client import frame, split_frames

GET = b"\x82\x86\x84"
OPEN = frame(h2s.HEADERS, h2s.END_HEADERS, 1, GET)
STREAM_IDS = range(1, 3000, 2)
HEAD = b"\r\n:method: GET\r\n:scheme: https\r\n:authority: shop\r\n:path: /"
FLOODS = {
    "resets": b"".join(frame(h2s.HEADERS, 5, n, GET) + frame(h2s.RST_STREAM, 0, n, bytes(4)) for n in STREAM_IDS),
    "forced resets": b"".join(frame(h2s.HEADERS, 5, n, GET) + frame(h2s.DATA, 0, n, b"x") for n in STREAM_IDS),
    "streams": b"".join(frame(h2s.HEADERS, 5, n, GET) for n in STREAM_IDS),
    "pings": frame(h2s.PING, 0, 0, bytes(8)) * 1500,
    "settings": frame(h2s.SETTINGS, 0, 0) * 1500,
    "empty data": OPEN + frame(h2s.DATA, 0, 1) * 1500,
    "tiny windows": frame(h2s.WINDOW_UPDATE, 0, 0, b"\0\0\0\1") * 3000,
    "unknown frames": frame(99, 0, 0) * 11_000,
    "continuations": frame(h2s.HEADERS, 0, 1, GET) + frame(h2s.CONTINUATION, 0, 1) * 9,
    "header bombs": b"".join(
        frame(h2s.HEADERS, 5, n, b"\x40\x01x\x7f\xa1\x1e" + b"y" * 4000 + b"\xbe" * 12_000) for n in STREAM_IDS[:11]
    ),
}


def connect() -> Recorder:
    server = Recorder()
    server.session.receive(h2s.PREFACE + frame(h2s.SETTINGS, 0, 0), 0.0)
    return server


@pytest.mark.parametrize("name", FLOODS)
def test_http2_flood_ends_connection(name: str) -> None:
    server = connect()
    with pytest.raises(h2s.Http2Error):
        server.session.receive(FLOODS[name], 0.0)
    kind, _, _, payload = split_frames(server.session.take_output())[-1]
    assert (kind, payload[-1]) == (h2s.GOAWAY, h2s.ENHANCE_YOUR_CALM)
    assert len(server.session.streams) <= h2s.STREAMS_MAX


def test_late_http2_trailers_are_not_treated_as_new_request() -> None:
    server = connect()
    server.session.receive(OPEN, 0.0)
    server.session.send_message(1, b":status: 403", b"")
    server.session.stop_requests(server.session.finished_early)
    # The trailers cross the reset. Their field still enters the header table, where the next request refers to it.
    server.session.receive(frame(h2s.HEADERS, 5, 1, GET + b"\x40\x01a\x01b"), 0.0)
    assert (server.ended, server.session.streams) == ([], {})
    server.session.receive(frame(h2s.HEADERS, 5, 3, GET + b"\xbe"), 0.0)
    assert server.heads[3] == server.heads[1] + b"\r\na: b"


@pytest.mark.parametrize(
    "frames",
    [
        frame(h2s.HEADERS, 5, 5, GET) + frame(h2s.HEADERS, 5, 3, GET),
        OPEN + frame(h2s.RST_STREAM, 0, 1, bytes(4)) + OPEN,
        frame(h2s.HEADERS, 5 | h2s.HAS_PRIORITY, 1, b"\x80\0\0\1\0" + GET),
        frame(h2s.HEADERS, 5 | h2s.HAS_PRIORITY | h2s.PADDED, 1, b"\2" + bytes(6)),
        frame(h2s.PRIORITY, 0, 1, b"\0\0\0\1\0"),
    ],
)
def test_http2_stream_with_reused_id_or_invalid_priority_ends_connection(frames: bytes) -> None:
    with pytest.raises(h2s.Http2Error) as raised:
        connect().session.receive(frames, 0.0)
    assert raised.value.args == (h2s.PROTOCOL_ERROR,)


def test_http2_data_on_closed_stream_is_reported_once() -> None:
    session = connect().session
    session.take_output()
    session.receive(OPEN + frame(h2s.RST_STREAM, 0, 1, bytes(4)) + frame(h2s.DATA, 0, 1, b"x") * 2, 0.0)
    assert session.take_output() == frame(h2s.RST_STREAM, 0, 1, h2s.STREAM_CLOSED.to_bytes(4))


def test_grpc_ping_after_each_message_is_not_treated_as_flood() -> None:
    session = connect().session
    session.receive(OPEN, 0.0)
    for _ in range(3000):
        session.send_data(1, b"tiny")
        session.receive(frame(h2s.WINDOW_UPDATE, 0, 0, b"\0\0\0\4") + frame(h2s.PING, 0, 0, bytes(8)), 0.0)
    assert not session.is_going_away


@pytest.mark.parametrize(
    "lines",
    [
        HEAD + b"\r\nhost: other",
        HEAD + b"\r\ntransfer-encoding: chunked",
        HEAD + b"\r\ncontent-length: 1",
        HEAD + b"\r\nte: gzip",
        HEAD + b"\r\na: b\r\n:path: /admin",
        HEAD + b" HTTP/1.1",
        HEAD.replace(b":authority: shop", b":path: /admin"),
        HEAD.replace(b"\r\n:authority: shop", b""),
        b"\r\n:method: CONNECT\r\n:authority: shop:443",
    ],
)
def test_ambiguous_http2_request_is_rejected(lines: bytes) -> None:
    with pytest.raises((MalformedMessage, BadRequest)):
        RequestHeadParser().parse(lines, is_end=True)


def test_each_request_gets_only_its_own_cookies() -> None:
    parser = RequestHeadParser()
    for lines, expected in (
        (b"\r\ncookie: a=1\r\nx: y\r\ncookie: b=2", b"\r\nx: y\r\ncookie: a=1; b=2"),
        (b"\r\nx: y\r\ncookie: c=3", b"\r\nx: y\r\ncookie: c=3"),
        (b"\r\nx: y", b"\r\nx: y"),
    ) * 2:
        assert parser.parse(HEAD + lines, is_end=True).lines == expected


@pytest.mark.parametrize("field", [b"cookie: \0", b"cookie: a\vb", b"cookie: a\r\nz: \f", b"z: \0", b"\0: z"])
def test_invalid_field_is_malformed_although_the_other_fields_are_cached(field: bytes) -> None:
    parser = RequestHeadParser()
    parser.parse(HEAD + b"\r\nx: y\r\ncookie: a", is_end=True)
    with pytest.raises(MalformedMessage):
        parser.parse(HEAD + b"\r\nx: y\r\n" + field, is_end=True)


@pytest.mark.parametrize(("content", "is_end"), [(b"abc", False), (b"a", True)])
def test_http2_body_must_match_content_length(content: bytes, is_end: bool) -> None:
    with pytest.raises(MalformedMessage):
        StreamReader(2).add_content(content, is_end)


class Connection:
    is_closed = False

    def abort(self) -> None:
        self.is_closed = True


def test_memory_guard_closes_longest_stalled_connection() -> None:
    guard, half = http2_memory.Http2MemoryGuard(), http2_memory.RESPONSE_BYTES_MAX // 2
    single, reading, stalled, newest = connections = [Connection() for _ in range(4)]
    guard.record_responses(single, http2_memory.ALLOWANCE_BYTES, has_progressed=False)
    for connection in (reading, stalled, reading, newest):
        guard.record_responses(connection, half, has_progressed=connection is reading)
    assert [each for each in connections if each.is_closed] == [stalled]


def test_memory_guard_pauses_uploads_until_tasks_catch_up() -> None:
    guard, first, second = http2_memory.Http2MemoryGuard(), Connection(), Connection()
    assert guard.record_uploads(first, http2_memory.UPLOAD_BYTES_MAX)
    assert not guard.record_uploads(second, 1 << 20)
    assert guard.record_uploads(Connection(), 1000)
    guard.remove(first)
    assert guard.record_uploads(second, 1 << 20)


def start_compression(budget: compression.CompressionBudget, lines: bytes = b"", status: int = 200) -> object:
    request = Request(b"GET", b"/", b"1.1", {}, b"\r\nAccept-Encoding: gzip", 0, is_last=False)
    response = Response(status, b"", {}, lines or b"\r\nContent-Type: text/html", 5000, is_last=False)
    return budget.start_response(response, request)[1]


def create_budget() -> compression.CompressionBudget:
    return compression.CompressionBudget({b"gzip": lambda: None}, lambda: 100.0, lambda: 0.0)


@pytest.mark.parametrize(
    "lines",
    [
        b"\r\ncontent-type: text/event-stream",
        b"\r\ncontent-type: image/png",
        b"\r\ncontent-type: application/grpc+json",
        b"\r\ncontent-type: text/html\r\nContent-Encoding: br",
        b"\r\ncontent-type: text/html\r\nCache-Control: private, no-transform",
    ],
)
def test_response_that_is_ineligible_for_compression_is_sent_uncompressed(lines: bytes) -> None:
    assert start_compression(create_budget(), lines) is None


@pytest.mark.parametrize(
    ("offer", "coding"),
    [
        (b"gzip, zstd", b"zstd"),
        (b"gzip;q=1, zstd;q=0.1", b"gzip"),
        (b"gzip; Q=0.5, zstd;q=0.50", b"zstd"),
        (b"gzip;q=0.000, br", b""),
    ],
)
def test_compression_uses_coding_with_highest_weight(offer: bytes, coding: bytes) -> None:
    budget = compression.CompressionBudget(dict.fromkeys((b"zstd", b"gzip"), lambda: None), float, float)
    request = Request(b"GET", b"/", b"1.1", {}, b"\r\nAccept-Encoding: " + offer, 0, is_last=False)
    response = Response(200, b"", {}, b"\r\nContent-Type: text/html", 5000, is_last=False)
    assert budget.start_response(response, request)[0].lines.partition(b"content-encoding: ")[2] == coding


def test_compression_stops_when_memory_or_cpu_budget_is_used_up() -> None:
    budget = create_budget()
    compressors = [start_compression(budget) for _ in range(compression.OPEN_MAX)]
    assert start_compression(budget) is None
    for compressor in compressors:
        compressor.close()
    assert start_compression(budget) is not None
    assert start_compression(budget, status=206) is None
    budget.charge(compression.BURST_S)
    assert start_compression(budget) is None


def test_compression_yields_after_its_time_slice_and_resumes_in_order() -> None:
    loop = EpollEventLoop(SystemClock())
    scheduler, turns = CompressionScheduler(loop), []

    def create_download(name: str) -> Callable[[], None]:
        def compress() -> None:
            while scheduler.may_run(compress):
                scheduler.budget.charge(TURN_S * 1.5)
                turns[-1] += name

        return compress

    turns.append("")
    for name in "abc":
        create_download(name)()
    for _ in range(5):
        turns.append("")
        loop.turn(0)
    loop.stop()
    loop.run()
    assert turns == ["a", "a", "b", "c", "a", "b"]
