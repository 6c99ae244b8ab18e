"""Differential fuzzing of the gateway's HTTP parser against h11, with mostly unusual messages.

``python -m tests.fuzz.http_messages --messages 10000000`` is the long run, and a short run is part of the tests. A
message counts as accepted when its head and whole body were parsed. Both parsers must accept it with the same result,
or both must reject it, unless a rule below explains the difference. ``GATEWAY_REJECTS`` is keyed by the gateway's reason,
and ``H11_REJECTS`` by h11's. Any other difference is a failure, and is reported with its bytes.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple

import h11

from swarmbus.gateway.core.http.headers import BadRequest, to_origin_form
from swarmbus.gateway.core.http.messages import HttpMessageParser, MalformedMessage, Request, Response

HEAD_BYTES_MAX = 4096
LIMIT = 1 << 20
"""h11's size limit, which is high so that only the gateway's limit applies."""
WRONG_MAX = 20


class Message(NamedTuple):
    """A message as one of the parsers interprets it."""

    first: tuple[object, ...]
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes


class Outcome(NamedTuple):
    """The accepted messages, and the reason that the rest was rejected. The reason is empty if more input is needed."""

    messages: list[Message]
    rejection: str


# -- the two parsers


def parse_with_gateway(data: bytes, cuts: Sequence[int], method: bytes = b"") -> Outcome:
    """Parse requests, or the response to ``method``, with the gateway's parser. The input is split at ``cuts``."""
    reader, found = HttpMessageParser(HEAD_BYTES_MAX), []
    head: Request | Response | None = None
    body = b""
    offsets = [0, *cuts, len(data)]
    try:
        for start, end in [*pairwise(offsets), (0, 0)]:
            reader.data += data[start:end]
            if not end:
                reader.end()
            while True:
                if head is None:
                    head, body = (reader.read_response(method) if method else reader.request()), b""
                    if head is None:
                        break
                body += reader.body()
                if not reader.is_complete:
                    break
                found.append(_ours(head, body))
                if head.is_last if isinstance(head, Request) else head.status == 101 or head.status >= 200:
                    return Outcome(found, "")
                head = None
    except (BadRequest, MalformedMessage) as error:
        return Outcome(found, str(error).strip())
    return Outcome(found, "")


def _ours(head: Request | Response, body: bytes) -> Message:
    lines = [line.partition(b":") for line in head.lines.split(b"\r\n")[1:]]
    headers = [*head.known.items(), *((name.lower(), value.strip(b" \t")) for name, _, value in lines)]
    if isinstance(head, Request):
        return Message((head.method, head.target, head.version), _sorted(headers), body)
    return Message((head.status, head.reason), _sorted(headers), body)


def _client_after_request(method: bytes) -> h11.Connection:
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=LIMIT)
    headers = [("host", "a"), ("connection", "upgrade"), ("upgrade", "x")]
    connection.send(h11.Request(method=method, target="/", headers=headers))
    connection.send(h11.EndOfMessage())
    return connection


_FRESH = {b"": h11.Connection(h11.SERVER, max_incomplete_event_size=LIMIT), b"GET": _client_after_request(b"GET")}
_FRESH[b"HEAD"] = _client_after_request(b"HEAD")
_NOT_FOUND = h11.Response(status_code=404, headers=[("content-length", "0")])


def _connection(method: bytes) -> h11.Connection:
    """Return an h11 connection that expects a request, or the response to ``method``.

    It is a copy, because creating a connection and sending a request takes h11 longer than parsing most messages.
    """
    connection = _copied(_FRESH[method])
    connection._receive_buffer = type(connection._receive_buffer)()
    state = connection._cstate = _copied(connection._cstate)
    state.states = state.states.copy()
    state.pending_switch_proposals = state.pending_switch_proposals.copy()
    return connection


def _copied(one: Any) -> Any:
    other = object.__new__(type(one))
    other.__dict__.update(one.__dict__)
    return other


def parse_with_h11(data: bytes, method: bytes = b"") -> Outcome:
    """Parse the same input with h11."""
    connection = _connection(method)
    found: list[Message] = []
    head: h11.Request | h11.Response | h11.InformationalResponse | None = None
    body = b""
    try:
        connection.receive_data(data)
        if method:
            connection.receive_data(b"")
        while True:
            event = connection.next_event()
            if isinstance(event, h11.Request | h11.Response):
                head, body = event, b""
            elif isinstance(event, h11.InformationalResponse):
                found.append(_theirs(event, b""))
            elif isinstance(event, h11.Data):
                body += bytes(event.data)
            elif isinstance(event, h11.EndOfMessage):
                assert head is not None, "the message ended without a head"
                found.append(_theirs(head, body))
                is_all = method or connection.their_state is h11.MUST_CLOSE or not connection.trailing_data[0]
                if is_all:
                    return Outcome(found, "")
                connection.send(_NOT_FOUND)
                connection.send(h11.EndOfMessage())
                connection.start_next_cycle()
            else:
                return Outcome(found, "")
    except h11.ProtocolError as error:
        return Outcome(found, str(error))


def _theirs(head: h11.Request | h11.Response | h11.InformationalResponse, body: bytes) -> Message:
    headers = [(bytes(name), bytes(value)) for name, value in head.headers]
    if not isinstance(head, h11.Request):
        return Message((head.status_code, bytes(head.reason)), _sorted(headers), body)
    known = dict(headers)
    target, host = to_origin_form(bytes(head.method), bytes(head.target), known.get(b"host"))
    if host is not None:
        headers = [*((name, value) for name, value in headers if name != b"host"), (b"host", host)]
    version = b"1.1" if b"1.1" < head.http_version < b"2" else bytes(head.http_version)  # RFC 9110, section 2.5
    return Message((bytes(head.method), target, version), _sorted(headers), body)


def _sorted(headers: Sequence[tuple[bytes, bytes]]) -> tuple[tuple[bytes, bytes], ...]:
    """Return normalized headers, without those that h11 rewrites or that Connection marks as hop-by-hop."""
    several: dict[bytes, list[bytes]] = {}
    for name, value in headers:
        several.setdefault(name, []).append(value)
    about_hop = b",".join(several.get(b"connection", ())).lower().split(b",")
    dropped = {b"content-length", b"transfer-encoding", *(token.strip() for token in about_hop)} - {b"host"}
    return tuple(sorted((n, b", ".join(values)) for n, values in several.items() if n not in dropped))


# -- the rules

Rule = Callable[[bytes, Message], bool]
_BARE_END = re.compile(rb"(?<!\r)\n")
_LONG_NUMBER = re.compile(rb"\d{19}")
_FOLD = re.compile(rb"\n[ \t]")
_ODD_CHUNK = re.compile(rb"[0-9A-Fa-f]{17}|;[^\n]*[\0\v\f\r][^\n]")
_SPACE_BEFORE_EXTENSION = re.compile(rb"\n[0-9A-Fa-f]+[ \t]+;")  # RFC 9112, section 7.1.1, allows it
_LENGTH_BEHIND = re.compile(rb"\n0+[^\n]*\n(?:[^\n]+\n)*(?:content-length|transfer-encoding):", re.IGNORECASE)
_SECOND_LENGTH = re.compile(rb"content-length:[^\n]*(?:,|\d{19}|\n.*content-length:)", re.IGNORECASE | re.DOTALL)
_HOST_LINE = re.compile(rb"\nhost:([^\r\n]*)", re.IGNORECASE)
_URL_WITHOUT_HOST_LINE = re.compile(rb"://[^\n]*\n(?:(?!host:)[^\r\n][^\n]*\n)*\r?\n", re.IGNORECASE)
_HOST = re.compile(rb"(?:[^][:/?#@\\\s\"<>{}|^`\x00-\x20\x7f-\xff]*|\[[0-9A-Fa-f:.]+\])(?::\d{0,5})?")


def _odd_lines(data: bytes, message: Message) -> bool:
    """A line ends with a bare LF, or is folded onto the next line (RFC 9112, sections 2.2 and 5.2)."""
    del message
    return bool(_BARE_END.search(data) or _FOLD.search(data))


def _contains(name: bytes) -> Rule:
    return lambda data, message: name in data.lower()


def _host(data: bytes, message: Message) -> bool:
    del message  # the request target may have overridden the Host header
    return any(not _HOST.fullmatch(value.strip()) for value in _HOST_LINE.findall(data))


def _lacks_host(data: bytes, message: Message) -> bool:
    """An absolute target sets the host, but the header is still required (RFC 9112, section 3.2).

    h11 checks that only for HTTP/1.1, and not for a later minor version.
    """
    return b"host" not in dict(message.headers) or bool(_URL_WITHOUT_HOST_LINE.search(data))


def _has_irrelevant_framing(data: bytes, message: Message) -> bool:
    """A response without a body needs no valid framing, and trailers are dropped without being parsed."""
    has_no_body = isinstance(message.first[0], int) and not message.body
    return has_no_body or bool(_LENGTH_BEHIND.search(data))


def _follows_an_empty_line(data: bytes, message: Message) -> bool:
    """Servers should ignore an empty line before a request (RFC 9112, section 2.2)."""
    method = message.first[0]
    return isinstance(method, bytes) and b"\r\n" + method + b" " in data


GATEWAY_REJECTS: Mapping[str, Rule] = {
    "": _odd_lines,  # the gateway waits for a correctly terminated line
    "malformed HTTP request": _odd_lines,
    "malformed HTTP trailers": _odd_lines,
    "invalid Host header": _host,
    "the request must have exactly one Host header": _lacks_host,
    "Content-Length must be a number": lambda data, message: bool(_SECOND_LENGTH.search(data)),
    "invalid Content-Length in response": lambda data, message: bool(_LONG_NUMBER.search(data)),
    "the request has both Content-Length and Transfer-Encoding": lambda data, message: (
        _contains(b"content-length")(data, message) and _contains(b"transfer-encoding")(data, message)
    ),
    "unsupported Transfer-Encoding": lambda data, message: message.first[2] == b"1.0",
    "this port only supports HTTP/1.1 and, unless http2=false is set, HTTP/2 from the start of a connection": lambda data, message: (
        message.first[2] not in {b"1.0", b"1.1"}
    ),
    "CONNECT is not supported: this is not a forward proxy": lambda data, message: message.first[0] == b"CONNECT",
    "invalid request target": lambda data, message: (
        not bytes(str(message.first[1]), "ascii").startswith((b"b'/", b"b'*'"))
    ),
    "invalid chunk size in HTTP body": lambda data, message: bool(_ODD_CHUNK.search(data)),
}
"""Rules for messages that h11 accepts and the gateway rejects."""
H11_REJECTS: Mapping[str, Rule] = {
    "no request line received": _follows_an_empty_line,
    "illegal request line": lambda data, message: (
        isinstance(message.first[1], bytes) and not message.first[1].isascii()
    ),
    "illegal chunk header": lambda data, message: bool(_SPACE_BEFORE_EXTENSION.search(data)),
    "Transfer-Encoding": _has_irrelevant_framing,
    "Content-Length": _has_irrelevant_framing,
}
"""Rules for messages that the gateway accepts and h11 rejects."""


def compare(data: bytes, ours: Outcome, theirs: Outcome) -> str:
    """Describe an unexplained difference between the parsers. Returns an empty string if there is none."""
    for one, other in zip(ours.messages, theirs.messages, strict=False):
        if one != other:
            return f"understood as {one} and {other}"
    both = min(len(ours.messages), len(theirs.messages))
    if len(theirs.messages) > both:
        rule = GATEWAY_REJECTS.get(ours.rejection)
        if rule is None or not rule(data, theirs.messages[both]):
            return f"refused with {ours.rejection!r}, h11 read {theirs.messages[both]}"
    elif len(ours.messages) > both:
        rule = next((rule for text, rule in H11_REJECTS.items() if text in theirs.rejection), None)
        if rule is None or not rule(data, ours.messages[both]):
            return f"h11 refused with {theirs.rejection!r}, the gateway read {ours.messages[both]}"
    return ""


# -- the messages

METHODS = (*[b"GET", b"POST"] * 8, b"HEAD", b"OPTIONS", b"PUT", b"CONNECT", b"get", b"G(T", b"")
TARGETS = (
    *[b"/", b"/a?b=c"] * 10,
    b"*",
    b"http://b/x",
    b"http://b",
    b"HTTPS://b:8/?y",
    b"a:443",
    b"/\xff",
    b"/a b",
    b"//x",
    b"",
)
VERSIONS = (*[b"HTTP/1.1"] * 30, b"HTTP/1.0", b"HTTP/1.0", b"HTTP/2.0", b"HTTP/1.2", b"http/1.1", b"HTTP/1.1 ", b"")
STATUSES = (*[b"200 OK"] * 20, b"200", b"200 ", b"204 No Content", b"304 Not Modified", b"404 \xe4", b"100 Continue")
STATUSES += (b"103 Early Hints", b"101 Switching Protocols", b"99 x", b"2000 x", b"+20 x")
ENDS = (*[b"\r\n"] * 200, b"\n", b"\r", b"\r\r\n", b"\n\r\n", b"\r\n ", b"\r\n\t")
HEADERS = (
    b"X: y", b"Accept: a, b", b"Cookie: a=\x01b", b"X:", b"X: \t y \t", b"Connection: close", b"Connection: keep-alive", b"Connection: Upgrade, x",
    b"Upgrade: websocket", b"Expect: 100-continue", b"Trailer: x", b"Host: a", b"Host: b/c", b"Host: [::1]:80", b"Host: u@b", b"Host : a", b"X Y: z",
    b": x", b"X", b" X: y", b"X: a\0b", b"X: a\x0bb", b"X\xff: y", b"Content-Length: 3", b"content-length: 03", b"Content-Length: 3, 3", b"Content-Length: +3",
    b"Content-Length: 3 3", b"Content-Length: -1", b"Content-Length: 0x3", b"Content-Length: 1_0", b"Content-Length:", b"Content-Length: 0000000000000000003",
    b"Content-Length: \xb3", b"Transfer-Encoding: chunked", b"Transfer-Encoding: Chunked", b"Transfer-Encoding: gzip, chunked", b"Transfer-Encoding: chunked, chunked",
    b"Transfer-Encoding: identity", b"Transfer-Encoding : chunked", b"Transfer-Encoding: \x0bchunked", b"Transfer-Encoding:\tchunked", b"Transfer-Encoding: xchunked",
)  # fmt: skip
SIZES = (
    *[b"3"] * 12,
    b"03",
    b"3;x=y",
    b"3 ",
    b"3 ;x",
    b"3;x\ry",
    b"3;\n",
    b"0x3",
    b"+3",
    b"-1",
    b"",
    b"g",
    b"00000000000000003",
    b"3\t",
    b"3;\xff",
)
AFTER_CHUNKS = (
    *[b""] * 8,
    b"X: y\r\n",
    b"X: y\n",
    b"X\r\n",
    b"Content-Length: 9\r\n",
    b"Transfer-Encoding: x\r\n",
    b" x: y\r\n",
)
EVIL = (
    b"\r",
    b"\n",
    b"\r\n",
    b"\r\n\r\n",
    b" ",
    b"\t",
    b":",
    b"\0",
    b";",
    b",",
    b"0",
    b"\x0b",
    b"\xff",
    b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    b"",
)


def request(rng: Random) -> bytes:
    """Return a request with few anomalies, because one anomaly would hide the next."""
    line = b"%b %b %b" % (_one(rng, METHODS), _one(rng, TARGETS), _one(rng, VERSIONS))
    return _message(rng, line, [b"Host: a"] if rng.random() < 0.95 else [])


def response(rng: Random) -> bytes:
    """Return a response with few anomalies."""
    return _message(rng, b"%b %b" % (_one(rng, VERSIONS), _one(rng, STATUSES)), [])


def _message(rng: Random, line: bytes, headers: list[bytes]) -> bytes:
    headers = headers + [_one(rng, HEADERS) for _ in range(_one(rng, (0, 0, 1, 1, 2)))]
    kind, body = _one(rng, (0, 0, 1, 2)), b""
    if kind == 1:
        headers.append(b"Content-Length: 3")
        body = b"abc"
    elif kind == 2:
        headers.append(b"Transfer-Encoding: chunked")
        chunks = [(_one(rng, SIZES), _one(rng, ENDS), _one(rng, ENDS)) for _ in range(_one(rng, (0, 1, 2)))]
        body = b"".join([b"%b%babc%b" % chunk for chunk in chunks])
        body += b"0%b%b%b" % (_one(rng, ENDS), _one(rng, AFTER_CHUNKS), _one(rng, ENDS))
    rng.shuffle(headers)
    return b"".join([part + _one(rng, ENDS) for part in (line, *headers)]) + _one(rng, ENDS) + body


def mutated(rng: Random, data: bytes) -> bytes:
    """Apply a few random byte edits."""
    for _ in range(_one(rng, (0, 0, 0, 1, 1, 2))):
        offset = _below(rng, len(data) + 1)
        data = data[:offset] + _one(rng, EVIL) + data[offset + _one(rng, (0, 0, 1, 2)) :]
    return data


def _one(rng: Random, some: Sequence[Any]) -> Any:
    return some[int(rng.random() * len(some))]  # takes a fifth of the time of choice()


def _below(rng: Random, end: int) -> int:
    return int(rng.random() * end)


def _is_fast_path_safe(data: bytes) -> bool:
    """Return whether a response that takes the gateway's fast path has the same meaning when it is fully parsed."""
    quick, close = HttpMessageParser(HEAD_BYTES_MAX), HttpMessageParser(HEAD_BYTES_MAX)
    quick.data = close.data = data
    if not quick.read_passthrough_response():
        return True
    response = close.read_response(b"GET")
    assert response is not None, "the fast path accepted an incomplete response"
    body = close.body()
    about_hop = {name: value for name, value in response.known.items() if name != b"content-length"}
    is_all = close.is_complete and not close.data and data.endswith(b"\r\n\r\n" + body)
    return is_all and not response.is_last and about_hop in ({}, {b"connection": b"keep-alive"})


def try_one(rng: Random) -> tuple[str, Outcome]:
    """Run both parsers on one random input. Returns any unexplained difference, and the gateway's outcome."""
    method = _one(rng, (b"", b"", b"GET", b"HEAD"))
    data = response(rng) if method else b"".join(request(rng) for _ in range(_one(rng, (1, 1, 2))))
    data = mutated(rng, data)
    cuts = sorted([_below(rng, len(data) + 1) for _ in range(_one(rng, (0, 0, 1, 3)))])
    ours = parse_with_gateway(data, cuts, method)
    wrong = compare(data, ours, parse_with_h11(data, method))
    if not wrong and cuts and ours.messages != parse_with_gateway(data, (), method).messages:
        wrong = f"read otherwise in pieces: {cuts}"
    if not wrong and method == b"GET" and not _is_fast_path_safe(data):
        wrong = "passed on as it came"
    return wrong and f"{wrong}\n{method!r} {data!r}", ours


def main() -> int:
    """Run the fuzzer and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.http_messages")
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=0, help="default: from the clock")
    options = parser.parse_args()
    seed = options.seed or time.time_ns() // 1000 % 1_000_000_000
    rng, counts, wrong = Random(seed), Counter[str](), 0
    for number in range(options.messages):
        problem, ours = try_one(rng)
        counts[ours.rejection or ("read" if ours.messages else "not whole")] += 1
        if problem:
            wrong += 1
            sys.stdout.write(f"seed {seed}, number {number}: {problem}\n")
            if wrong == WRONG_MAX:
                break
    for name, count in counts.most_common():
        sys.stdout.write(f"{count:10} {name}\n")
    sys.stdout.write(f"seed {seed}: {counts.total()} messages, {wrong} differences that no rule knows\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
