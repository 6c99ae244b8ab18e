"""Parses and serializes HTTP/1 messages.

The gateway's proxy workers call this module for every request and response, so it is optimized for speed and imports
only the standard library. ``tests/fuzz/http_messages.py`` compares it with another parser.

Invariants:

- An ambiguous request is rejected.
- A task's response can use the irregular syntax that RFC 9112 allows a proxy to accept. It is normalized before it is
  forwarded.
- Header sections and the lines of a chunked body have a maximum length.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import NamedTuple

from swarmbus.gateway.core.http.headers import (
    FORWARDING_HEADERS,
    HOP_BY_HOP,
    REQUEST_HOP_BY_HOP,
    BadRequest,
    KnownHeaders,
    check_headers,
    check_request_target,
    is_last,
    is_valid_content_length,
    named_by_connection,
    to_origin_form,
    without_headers,
)

RESPONSE_HEAD_BYTES_MAX = 1 << 16
_SLASH = ord("/")
_CLOSE = b"\r\nconnection: close"
CHUNKED = -1
"""Special body length: the body uses chunked encoding."""
UNTIL_CLOSE = -2
"""Special body length: the body ends when the connection closes."""
_TOKEN = rb"[!#$%&'*+.^_`|~0-9A-Za-z-]++"
_TEXT = rb"[\x0e-\xff\x01-\t]*+"
"""The characters allowed in a line, which are all except NUL, LF, VT, FF, and CR. A negated set is slower to match.

Some applications put other control characters in their cookies.
"""
_HEADERS = rb"((?:\r\n" + _TOKEN + rb":" + _TEXT + rb")*+)"
"""Matches a sequence of header lines."""
_REQUEST_LINE = re.compile(rb"(" + _TOKEN + rb") ([!-~\x80-\xff]++) HTTP/(?=([0-9]\.[0-9])\r\n)")
"""Matches a request line. The match ends before the version."""
_CONNECTION_AUTH = re.compile(rb"\r\n[Aa](?i:uthorization:[ \t]*+(?:ntlm|negotiate))")
_REQUEST_HEADERS = re.compile(_HEADERS)
_RESPONSE = re.compile(rb"HTTP/([0-9]\.[0-9]) ([1-9][0-9]{2})(?: (" + _TEXT + rb"))?" + _HEADERS)
_KNOWN_REQUEST_HEADERS = re.compile(
    rb"(?i)\r\n(?=[cfhkptux])("
    + b"|".join(FORWARDING_HEADERS + REQUEST_HOP_BY_HOP).replace(b"-", rb"[^a-z0-9:\r]")
    + rb"):([^\r]*+)"
)
"""Matches the request headers that the gateway interprets.

It also matches other punctuation for ``-`` in their names, because CGI, WSGI, and PHP convert it all to ``_``.
"""
_KNOWN_RESPONSE_HEADERS = re.compile(rb"(?i)\r\n(?=[ckptu])(" + b"|".join(HOP_BY_HOP) + rb"):([^\r]*+)")
"""Matches the hop-by-hop headers of a response. The lookahead on the first letter only makes it faster."""
_OTHERS = rb"(?:\r\n(?!(?=[CKPTUckptu])(?i:" + b"|".join(HOP_BY_HOP) + rb"):)" + _TOKEN + rb":" + _TEXT + rb")*+"
_SIMPLE_RESPONSE = re.compile(
    rb"HTTP/1\.1 (?!204|304)[2-5][0-9]{2} " + _TEXT + _OTHERS
    + rb"\r\n[Cc]ontent-[Ll]ength: ([0-9]{1,18}+)" + _OTHERS
    + rb"(?:\r\nConnection: keep-alive)?+" + _OTHERS + rb"\r\n\r\n"
)  # fmt: skip
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*+(?:;" + _TEXT + rb")?")
_EMPTY_LINE = re.compile(rb"\n\r?\n")
_FOLD = re.compile(rb"\r\n[ \t]++")
_LINE_END = re.compile(rb"\r?\n")
_SIZE, _CONTENT, _CONTENT_END, _TRAILER = range(4)
"""Parser states for a chunked body."""
_REASONS = {status.value: status.phrase.encode() for status in HTTPStatus}


class Request(NamedTuple):
    """The request line and headers of a request, with the target in origin form."""

    method: bytes
    target: bytes
    version: bytes
    known: KnownHeaders
    lines: bytes
    """The raw lines of all headers that aren't in ``known``."""
    length: int
    """The length of the body."""
    is_last: bool
    """Whether the client connection closes after the response."""
    binds_connection: bool = False
    """Whether the request authenticates its whole connection, as NTLM does, so that no other client may use it."""


ParsedHeaders = tuple[dict[bytes, bytes], bytes, int, bool, bool]
"""The fields of ``Request`` from ``known`` on."""
_NO_HEADERS: ParsedHeaders = {}, b"", 0, False, False


class Response(NamedTuple):
    """The status line and headers of a response."""

    status: int
    reason: bytes
    known: KnownHeaders
    lines: bytes
    length: int
    is_last: bool
    """Whether the task connection closes after this response."""


class MalformedMessage(Exception):
    """The peer sent data that is not valid HTTP."""


class HttpMessageParser:
    """Parses the messages from one side of a connection. Read the headers, then call ``body`` until ``is_complete``."""

    __slots__ = (
        "_has_skipped",
        "_head_bytes_max",
        "_left",
        "_length",
        "_parsed",
        "_previous_head",
        "_searched",
        "_stage",
        "_version",
        "data",
        "is_complete",
        "trailers",
    )

    def __init__(self, head_bytes_max: int) -> None:
        self.data = b""
        """Bytes that were received but not yet parsed."""
        self.is_complete = True
        self.trailers = b""
        """The trailer lines of the last message, without hop-by-hop fields."""
        self._head_bytes_max = head_bytes_max
        self._has_skipped = False
        self._searched = 0
        """The offset at which to resume searching for the end of the headers."""
        self._length = 0
        self._left = 0
        """The number of bytes remaining in the body or the current chunk."""
        self._stage = _SIZE
        self._previous_head = b""
        """The previous request's head, from its version to its end. Most clients repeat the same headers."""
        self._version, self._parsed = b"", _NO_HEADERS
        """The parsed form of ``_previous_head``."""

    def request(self) -> Request | None:
        """Return the next request, or None if its headers are incomplete. Raises BadRequest."""
        data, previous = self.data, self._previous_head
        # If the headers arrive in several reads, don't match the request line again after each read.
        match = None if self._searched else _REQUEST_LINE.match(data)
        if match is None or not (previous and data.startswith(previous, start := match.end())):
            match = self._parse_head(match)
            if match is None:
                return None
            data, previous, start = self.data, self._previous_head, match.end()
        end = start + len(previous)
        if end - 4 > self._head_bytes_max:
            raise _build_oversized_head_error(data[: self._head_bytes_max])
        method, target, _ = match.groups()
        known, lines, length, is_last, binds_connection = self._parsed
        if target[0] != _SLASH or method == b"CONNECT":
            check_request_target(method, target)
            target, host = to_origin_form(method, target, known.get(b"host"))
            known = known if host is None else {**known, b"host": host}
        self._has_skipped = False
        self._start_body(data[end:], length)
        return tuple.__new__(Request, (method, target, self._version, known, lines, length, is_last, binds_connection))

    def _parse_head(self, match: re.Match[bytes] | None) -> re.Match[bytes] | None:
        """Parse a head into ``_previous_head`` and return its request line, or return None if it is incomplete."""
        data = self.data
        if data[:2] == b"\r\n" and not self._has_skipped:
            # Skip one empty line, which some old clients send after a request body (RFC 9112, section 2.2).
            self.data = data = data[2:]
            self._has_skipped = True
        if not data or (data == b"\r" and not self._has_skipped):
            return None
        end = data.find(b"\r\n\r\n", self._searched)
        if end > self._head_bytes_max or (end < 0 and len(data) > self._head_bytes_max):
            raise _build_oversized_head_error(data[: self._head_bytes_max])
        if end < 0:
            if data[0] <= ord(" ") or _EMPTY_LINE.search(data, self._searched):
                raise BadRequest(400, "malformed HTTP request")
            self._searched = max(0, len(data) - 3)
            return None
        match = match or _REQUEST_LINE.match(data)
        if match is None:
            raise BadRequest(400, "malformed HTTP request")
        start, version = match.end(), match[3]
        # Treat a higher HTTP/1.x version as 1.1 (RFC 9110, section 2.5).
        version = b"1.1" if b"1.1" < version < b"2" else version
        self._parsed = parse_request_headers(version, data[start + 3 : end])
        self._version, self._previous_head = version, data[start : end + 4]
        return match

    def read_passthrough_response(self) -> bytes:
        """Consume and return a response that can be forwarded unchanged. Otherwise, return empty bytes and consume
        nothing.

        This fast path covers most responses that fit in one read: they are well formed and complete, have a
        Content-Length, and keep the connection open. Use it only for requests whose responses have a body.
        """
        data = self.data
        match = _SIMPLE_RESPONSE.match(data)
        if match is None or match.end() + int(match[1]) != len(data):
            return b""
        self.data = b""
        return data

    def read_response(self, method: bytes) -> Response | None:
        """Return the next response to a ``method`` request, or None if its headers are incomplete.

        Raises MalformedMessage for invalid data.
        """
        data = self.data
        if not data:
            return None
        end = data.find(b"\r\n\r\n", self._searched)
        match = _RESPONSE.fullmatch(data, 0, end) if end >= 0 else None
        rest = end + 4
        if match is None:
            odd = _EMPTY_LINE.search(data)
            if odd is None:
                if len(data) > self._head_bytes_max:
                    raise MalformedMessage("response headers are too large")
                self._searched = max(0, len(data) - 3)
                return None
            match = _RESPONSE.fullmatch(_normalize_head(data[: odd.start() + 1]))
            rest = odd.end()
        if match is None:
            raise MalformedMessage("malformed HTTP response")
        version, code, reason, headers = match.groups()
        known, lines = _split_headers(_KNOWN_RESPONSE_HEADERS, headers)
        status = int(code)
        length = _response_body_length(method, status, known)
        ends = length == UNTIL_CLOSE or (length == CHUNKED and b"content-length" in known)
        self._start_body(data[rest:], length)
        return tuple.__new__(Response, (status, reason or b"", known, lines, length, ends or is_last(version, known)))

    def body(self) -> bytes:
        """Return the part of the body that has been received. Raises MalformedMessage for invalid data."""
        data = self.data
        if self._length == CHUNKED:
            return self._read_chunked_body()
        if self._length == UNTIL_CLOSE or len(data) < self._left:
            self.data = b""
            self._left -= len(data)
            return data
        self.is_complete = True
        self.data = data[self._left :]
        return data[: self._left]

    def end(self) -> None:
        """Record the end of the stream. A message that is still incomplete afterward is truncated."""
        self.is_complete = self.is_complete or self._length == UNTIL_CLOSE

    def _start_body(self, data: bytes, length: int) -> None:
        self.data = data
        self._searched = 0
        self.trailers = b""
        self._length = self._left = length
        self.is_complete = not length
        if length < 0:
            self._left, self._stage = 0, _SIZE

    def _read_chunked_body(self) -> bytes:
        data, offset, found = self.data, 0, []
        while not self.is_complete:
            if self._stage == _CONTENT:
                found.append(data[offset : offset + self._left])
                after = offset + len(found[-1])
                self._left -= after - offset
                self._stage = _CONTENT if self._left else _CONTENT_END
            elif self._stage == _CONTENT_END:
                after = self._consume_chunk_terminator(data, offset)
            elif self._stage == _SIZE:
                after = self._parse_chunk_size(data, offset)
            else:
                after = self._read_trailers(data, offset)
            if after == offset:
                break
            offset = after
        self.data = data[offset:]
        return b"".join(found)

    def _consume_chunk_terminator(self, data: bytes, offset: int) -> int:
        end = data[offset : offset + 2]
        if end == b"\r\n":
            self._stage = _SIZE
            return offset + 2
        if end not in {b"", b"\r"}:
            raise MalformedMessage("HTTP body chunk is longer than its declared size")
        return offset

    def _parse_chunk_size(self, data: bytes, offset: int) -> int:
        end = self._find_delimiter(b"\r\n", data, offset)
        if end < 0:
            return offset
        match = _CHUNK_SIZE.fullmatch(data, offset, end)
        if match is None:
            raise MalformedMessage("invalid chunk size in HTTP body")
        self._left = int(match[1], 16)
        self._stage = _CONTENT if self._left else _TRAILER
        # After the last chunk, don't consume the CRLF, because it may be the first half of the final CRLF CRLF.
        return end + 2 if self._left else end

    def _read_trailers(self, data: bytes, offset: int) -> int:
        end = self._find_delimiter(b"\r\n\r\n", data, offset)
        if end < 0:
            return offset
        if _REQUEST_HEADERS.fullmatch(data, offset, end) is None:
            raise MalformedMessage("malformed HTTP trailers")
        self.trailers = parse_trailers(data[offset:end])
        self.is_complete = True
        return end + 4

    def _find_delimiter(self, wanted: bytes, data: bytes, offset: int) -> int:
        end = data.find(wanted, offset)
        if (end if end >= 0 else len(data)) - offset > self._head_bytes_max:
            raise MalformedMessage("line in chunked body is too long")
        return end


def _build_oversized_head_error(start: bytes) -> BadRequest:
    if b"\r\n" in start:
        return BadRequest(431, "request headers are too large")
    return BadRequest(414, "request target is too long")


def serialize_request_headers(request: Request, forwarding_lines: bytes, upgrade: bytes) -> bytes:
    """Serialize a request's headers for a task, adding ``forwarding_lines`` and the requested ``upgrade``, if any."""
    method, target, _, known, lines, length, _, _ = request
    framing = _build_framing_headers(known, length, chunked=True, upgrade=upgrade)
    return b"".join((method, b" ", target, b" HTTP/1.1", lines, forwarding_lines, framing, b"\r\n\r\n"))


def serialize_response_headers(
    response: Response, *, chunked: bool, closes: bool = False, upgrade: bytes = b""
) -> bytes:
    """Serialize a response's headers for a client.

    ``chunked`` means that the client supports chunked encoding. ``closes`` adds ``Connection: close``.
    """
    status, reason, known, lines, length, _ = response
    return b"HTTP/1.1 %d %b%b%b%b\r\n\r\n" % (
        status, reason, lines, _build_framing_headers(known, length, chunked=chunked, upgrade=upgrade), _CLOSE if closes else b"",
    )  # fmt: skip


def local_response_bytes(status: int, lines: bytes, body: bytes, *, with_body: bool, closes: bool) -> bytes:
    """Serialize a response from the gateway itself. A HEAD request gets no body."""
    known = {b"content-length": b"%d" % len(body)}
    response = Response(status, _REASONS.get(status, b""), known, lines, len(body), is_last=True)
    return serialize_response_headers(response, chunked=False, closes=closes) + body * with_body


def encode_chunk(content: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(content), content)


def _build_framing_headers(known: KnownHeaders, length: int, *, chunked: bool, upgrade: bytes) -> bytes:
    """Return the headers that define the message framing."""
    line = b""
    if length < 0:
        line = b"\r\ntransfer-encoding: chunked" if chunked else b""
    elif b"content-length" in known:
        line = b"\r\ncontent-length: " + known[b"content-length"]
    return line + b"\r\nconnection: upgrade\r\nupgrade: " + upgrade if upgrade else line


def parse_request_headers(version: bytes, headers: bytes) -> ParsedHeaders:
    """Parse request headers into the corresponding fields of ``Request``. Raises BadRequest."""
    if _REQUEST_HEADERS.fullmatch(headers) is None:
        raise BadRequest(400, "malformed HTTP request")
    known, lines = _split_headers(_KNOWN_REQUEST_HEADERS, headers)
    check_headers(version, known)
    length = CHUNKED if b"transfer-encoding" in known else int(known.get(b"content-length", 0))
    return known, lines, length, is_last(version, known), _CONNECTION_AUTH.search(lines) is not None


def are_valid_header_lines(lines: bytes) -> bool:
    return _REQUEST_HEADERS.fullmatch(lines) is not None


def parse_trailers(lines: bytes) -> bytes:
    """Return the valid trailer lines that may be forwarded."""
    return _split_headers(_KNOWN_RESPONSE_HEADERS, lines)[1] if lines else b""


def parse_framed_response(method: bytes, status: int, headers: bytes, *, is_end: bool) -> Response:
    """Parse a response head whose body is delimited by HTTP/2 frames. Raises MalformedMessage."""
    known, lines = _split_headers(_KNOWN_RESPONSE_HEADERS, headers)
    length = _response_body_length(method, status, known)
    if length < 0 and is_end:
        known[b"content-length"], length = b"0", 0
    return Response(status, _REASONS.get(status, b""), known, lines, max(length, CHUNKED), is_last=False)


def _split_headers(wanted: re.Pattern[bytes], headers: bytes) -> tuple[dict[bytes, bytes], bytes]:
    """Return the headers that match ``wanted`` by name, and the lines of all other headers that may be forwarded."""
    parts = wanted.split(headers)
    known: dict[bytes, bytes] = {}
    for index in range(1, len(parts), 3):
        name, value = parts[index].lower(), parts[index + 1].strip(b" \t")
        if name.replace(b"-", b"").isalnum():
            known[name] = known[name] + b", " + value if name in known else value
    lines = b"".join(parts[::3])
    if b"connection" in known and (hop_by_hop := named_by_connection(known)):
        lines = without_headers(lines, hop_by_hop)
    return known, lines


def _normalize_head(head: bytes) -> bytes:
    """Normalize line endings and unfold header lines (RFC 9112, sections 2.2 and 5.2)."""
    first, end, more = _LINE_END.sub(b"\r\n", head).removesuffix(b"\r\n").partition(b"\r\n")
    return first + end + _FOLD.sub(b" ", more)


def _response_body_length(method: bytes, status: int, known: dict[bytes, bytes]) -> int:
    """Return the length of a response body (RFC 9112, section 6.3). Raises MalformedMessage if it is invalid."""
    if status < 200 or status == 204:
        # Drop the Content-Length header. Some servers send a length of 0 with these statuses, although the RFC forbids
        # the header.
        known.pop(b"content-length", None)
        return 0
    coding, length = known.get(b"transfer-encoding"), known.get(b"content-length")
    if length is not None and not is_valid_content_length(length):
        # Accept identical values, because some servers repeat the header.
        lengths = {number.strip() for number in length.split(b",")}
        known[b"content-length"] = length = lengths.pop()
        if lengths or not is_valid_content_length(length):
            raise MalformedMessage("invalid Content-Length in response")
    if method == b"HEAD" or status == 304:
        return 0
    if coding is not None:
        if coding.lower() != b"chunked":
            raise MalformedMessage("unsupported Transfer-Encoding in response")
        return CHUNKED
    return UNTIL_CLOSE if length is None else int(length)
