"""Tests parsing and serializing HTTP messages. Malformed variants are covered in ``tests/fuzz``."""

from __future__ import annotations

import pytest

from swarmbus.gateway.core.http.headers import BadRequest
from swarmbus.gateway.core.http.messages import (
    CHUNKED,
    UNTIL_CLOSE,
    HttpMessageParser,
    MalformedMessage,
    encode_chunk,
    local_response_bytes,
    serialize_request_headers,
    serialize_response_headers,
)


def reader(data: bytes, head_bytes_max: int = 1000) -> HttpMessageParser:
    reader = HttpMessageParser(head_bytes_max)
    reader.data = data
    return reader


def test_pipelined_requests_are_parsed_in_order() -> None:
    client = reader(b"POST /a HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabcGET /b HTTP/1.1\r\nHost:a\r\n\r\n")
    first = client.request()
    assert first is not None
    assert (first.method, first.target, first.length, client.is_complete) == (b"POST", b"/a", 3, False)
    assert (client.body(), client.is_complete) == (b"abc", True)
    second = client.request()
    assert second is not None
    assert (second.target, second.known, client.is_complete, client.data) == (b"/b", {b"host": b"a"}, True, b"")


def test_empty_line_before_request_is_skipped_when_request_arrives_byte_by_byte() -> None:
    parser, results = HttpMessageParser(4096), []
    for byte in b"\r\nGET /a HTTP/1.1\r\nHost: a\r\n\r\n":
        parser.data += bytes((byte,))
        results.append(parser.request())
    assert [each.target for each in results if each] == [b"/a"]


def test_one_empty_line_before_request_is_skipped() -> None:
    """Some old clients send an empty line after a body."""
    client = reader(b"\r\n")
    assert client.request() is None
    client.data += b"GET /a HTTP/1.1\r\nHost: a\r\n\r\n\r\nGET /b HTTP/1.1\r\nHost: a\r\n\r\n"
    assert [request.target for request in (client.request(), client.request()) if request] == [b"/a", b"/b"]
    with pytest.raises(BadRequest):
        reader(b"\r\n\r\nGET / HTTP/1.1\r\n").request()


def test_request_is_serialized_in_canonical_form() -> None:
    client = reader(
        b"PUT http://b/a HTTP/1.0\r\nHOST:  a \t\r\nX-y:z\r\nTE: x\r\nConnection: q\r\nQ: 1\r\nContent-Length: 03\r\n\r\n"
    )
    request = client.request()
    assert request is not None
    assert request.known[b"host"] == b"b"
    head = serialize_request_headers(request, b"\r\nhost: b", b"")
    assert head == b"PUT /a HTTP/1.1\r\nX-y:z\r\nhost: b\r\ncontent-length: 03\r\n\r\n"


def test_punctuation_variants_of_reserved_headers_are_dropped() -> None:
    data = b"GET / HTTP/1.1\r\nHost: a\r\nContent_Length: 5\r\nX_Forwarded-For: b\r\nX.Forwarded~For: b\r\nX_Own: c\r\n\r\n"
    request = reader(data).request()
    assert request is not None
    assert (request.known, request.lines) == ({b"host": b"a"}, b"\r\nX_Own: c")


def test_upgrade_request_and_response_are_forwarded() -> None:
    client = reader(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n")
    request = client.request()
    assert request is not None
    assert (
        serialize_request_headers(request, b"", b"x") == b"GET / HTTP/1.1\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n"
    )
    response = reader(
        b"HTTP/1.1 101 Go\r\nUpgrade: x\r\nConnection: upgrade\r\nContent-Length: 0\r\n\r\n"
    ).read_response(b"GET")
    assert response is not None
    agreed = serialize_response_headers(response, chunked=False, upgrade=b"x")
    assert agreed == b"HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n"


@pytest.mark.parametrize(
    ("response", "method", "length", "is_last"),
    [
        (b"200 OK\r\nContent-Length: 5", b"GET", 5, False),
        (b"200 OK\r\nContent-Length: 5, 5", b"GET", 5, False),
        (b"200 OK\r\nContent-Length: 5", b"HEAD", 0, False),
        (b"200 OK\r\nTransfer-Encoding: chunked", b"GET", CHUNKED, False),
        (b"200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 5", b"GET", CHUNKED, True),
        (b"200 OK\r\nConnection: x, Close\r\nContent-Length: 5", b"GET", 5, True),
        (b"200", b"GET", UNTIL_CLOSE, True),
        (b"204 No Content\r\nContent-Length: 0", b"GET", 0, False),
        (b"304 Not Modified\r\nContent-Length: 5", b"GET", 0, False),
        (b"103 Early Hints", b"GET", 0, False),
        (b"200 OK\nX: a\n b\nContent-Length: 5", b"GET", 5, False),
    ],
)
def test_response_length_is_determined_from_status_and_headers(
    response: bytes, method: bytes, length: int, is_last: bool
) -> None:
    head = reader(b"HTTP/1.1 " + response + b"\r\n\r\n").read_response(method)
    assert head is not None
    assert (head.length, head.is_last) == (length, is_last)


def test_response_of_unknown_length_is_chunked_when_client_supports_it() -> None:
    task = reader(b"HTTP/1.1 200 OK\r\n\r\nabc")
    response = task.read_response(b"GET")
    assert response is not None
    assert (
        serialize_response_headers(response, chunked=True) == b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
    )
    assert serialize_response_headers(response, chunked=False) == b"HTTP/1.1 200 OK\r\n\r\n"
    assert (task.body(), task.is_complete) == (b"abc", False)
    task.end()
    assert task.is_complete
    assert encode_chunk(b"x" * 20) == b"14\r\n" + b"x" * 20 + b"\r\n"


def test_trailer_header_is_forwarded_only_in_responses() -> None:
    headers = b"\r\nTrailer: Sum\r\nTransfer-Encoding: chunked\r\n\r\n"
    request = reader(b"POST / HTTP/1.1\r\nHost: a" + headers).request()
    response = reader(b"HTTP/1.1 200 OK" + headers).read_response(b"GET")
    assert (request.lines, response.lines) == (b"", b"\r\nTrailer: Sum")


def test_chunked_body_parses_at_any_split_and_drops_trailers() -> None:
    data = b"3;x=y\r\nabc\r\n0002 ;a=b\r\nde\r\n0\r\nX: y\r\n\r\nGET"
    for size in range(1, len(data) + 1):
        client = reader(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        assert client.request() is not None
        body = b""
        for start in range(0, len(data), size):
            client.data += data[start : start + size]
            if not client.is_complete:
                body += client.body()
        assert (body, client.is_complete, client.data) == (b"abcde", True, b"GET")


@pytest.mark.parametrize(
    "data",
    [b"3 4;a\r\n", b"3 ;a\nb\r\n", b"3\r\nabcd\r\n", b"3\r\nabcX", b"x\r\n", b"\r\n", b"0\r\nX\r\n\r\n", b"1" * 2000],
)
def test_malformed_chunked_body_is_rejected(data: bytes) -> None:
    client = reader(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" + data)
    assert client.request() is not None
    with pytest.raises(MalformedMessage):
        client.body()


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"\x16\x03\x01", 400),
        (b"GET / HTTP/1.1\nHost: a\n\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"y" * 1000, 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"y" * 1000 + b"\r\n\r\n", 431),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
    ],
)
def test_invalid_request_is_rejected_immediately(data: bytes, status: int) -> None:
    with pytest.raises(BadRequest) as rejected:
        reader(data).request()
    assert rejected.value.status == status


def test_http2_client_gets_goaway_frame_with_explanation() -> None:
    with pytest.raises(BadRequest) as rejected:
        reader(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").request()
    remaining, frames = rejected.value.http2_frames, []
    while remaining:
        size = int.from_bytes(remaining[:3])
        frames.append((remaining[3], remaining[4:9], remaining[9 : 9 + size]))
        remaining = remaining[9 + size :]
    (settings, *_), (goaway, zeros, data) = frames
    assert (settings, goaway, zeros) == (4, 7, bytes(5))
    assert data[:8] == bytes(7) + b"\x0d", "HTTP_1_1_REQUIRED"
    assert b"unless http2=false is set" in data
    with pytest.raises(BadRequest) as rejected:
        reader(b"GET / HTTP/3.0\r\nHost: a\r\n\r\n").request()
    assert rejected.value.http2_frames == b""


def test_gateway_generated_response_closes_connection() -> None:
    response = local_response_bytes(404, b"\r\nx: y", b"no\n", with_body=True, closes=True)
    assert response == b"HTTP/1.1 404 Not Found\r\nx: y\r\ncontent-length: 3\r\nconnection: close\r\n\r\nno\n"
    assert local_response_bytes(404, b"", b"no\n", with_body=False, closes=True).endswith(
        b"\r\nconnection: close\r\n\r\n"
    )


PLAIN = b"HTTP/1.1 200 OK\r\nServer: x\r\nContent-Length: 3\r\nConnection: keep-alive\r\nETag: y\r\n\r\nabc"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"abc", b"ab"),
        (b"abc", b"abcHTTP/1.1 200 OK\r\n"),
        (b"keep-alive", b"close"),
        (b"keep-alive", b"keep-alive, etag"),
        (b"Server", b"content-length"),
        (b"Server", b"Transfer-encoding"),
        (b"Server", b"TE"),
        (b"200", b"304"),
        (b"200", b"100"),
        (b"/1.1", b"/1.0"),
        (b"Server:", b"Server :"),
        (b"x\r\n", b"x\n"),
    ],
)
def test_response_parser_fast_path_applies_only_to_simple_responses(before: bytes, after: bytes) -> None:
    assert reader(PLAIN).read_passthrough_response() == PLAIN
    odd = reader(PLAIN.replace(before, after))
    assert odd.data != PLAIN
    assert not odd.read_passthrough_response()
    assert odd.data == PLAIN.replace(before, after), "no data may be consumed"


def test_request_with_repeated_headers_has_its_own_line_and_body() -> None:
    rest = b" HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n"
    parser = reader(b"POST /a%bhiPUT /b%bho" % (rest, rest))
    for expected in ((b"POST", b"/a", b"hi"), (b"PUT", b"/b", b"ho")):
        request = parser.request()
        assert request is not None
        assert (request.method, request.target, parser.body()) == expected


@pytest.mark.parametrize(
    ("line", "status"),
    [(b"GET /" + b"x" * 1000, 414), (b"GET /" + b"x" * 980, 431), (b"CONNECT /", 405), (b"GET x", 400)],
    ids=["long-target", "long-head", "connect", "invalid-target"],
)
def test_request_with_repeated_headers_is_still_checked(line: bytes, status: int) -> None:
    rest = b" HTTP/1.1\r\nHost: x\r\n\r\n"
    parser = reader(b"GET /" + rest + line + rest)
    assert parser.request() is not None
    with pytest.raises(BadRequest) as error:
        parser.request()
    assert error.value.status == status
