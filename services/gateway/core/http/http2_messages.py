"""Converts between HTTP/2 header lines and the requests and responses that ``core/http/exchanges`` handles.

Invariants:

- An HTTP/2 request passes the same header checks as an HTTP/1.1 request, so converting it can't smuggle another one.
- A body is never longer or shorter than its Content-Length.
"""

from __future__ import annotations

import re

from swarmbus.gateway.core.http.headers import BadRequest, check_request_target
from swarmbus.gateway.core.http.messages import (
    CHUNKED,
    HttpMessageParser,
    MalformedMessage,
    ParsedHeaders,
    Request,
    Response,
    are_valid_header_lines,
    parse_framed_response,
    parse_request_headers,
    parse_trailers,
)

CACHED_HEADS_MAX = 8
CACHED_HEAD_BYTES_MAX = 4096
_READ_BYTES = 1 << 16
_PSEUDO_HEADERS = re.compile(
    rb"(?:\r\n:(?:method: ([!#$%&'*+.^_`|~0-9A-Za-z-]++)|path: (/[!-~\x80-\xff]*+|\*)|scheme: (https?+)"
    rb"|authority: ([!-~]++))){2,4}(?![^\r])"
)
_STATUS = re.compile(rb"\r\n:status: ([1-9][0-9]{2})(?![^\r])")
_CONNECTION_SPECIFIC = re.compile(
    rb"\r\n(?=[ckptu])(?:(?:connection|keep-alive|proxy-connection|transfer-encoding|upgrade):|te: (?!trailers(?![^\r])))"
)
_COOKIE = re.compile(rb"\r\ncookie: ([^\r]*+)")


class RequestHeadParser:
    """Parses the requests of one connection. Most differ from a recent request only in their path or cookies."""

    __slots__ = ("_cache",)

    def __init__(self) -> None:
        self._cache: dict[tuple[bytes | None, bytes], ParsedHeaders] = {}

    def parse(self, lines: bytes, is_end: bool) -> Request:
        """Raises MalformedMessage if RFC 9113 defines the request as malformed, and otherwise BadRequest."""
        match = _PSEUDO_HEADERS.match(lines)
        if match is None:
            raise MalformedMessage("invalid pseudo-headers")
        method, target, scheme, authority = match.groups()
        if method == b"CONNECT":
            check_request_target(method, b"")
        end = match.end()
        if not (method and target and scheme) or lines.count(b"\r\n", 0, end) != 3 + (authority is not None):
            raise MalformedMessage("missing or repeated pseudo-header")
        key = authority, lines[end:]
        parsed = self._cache.get(key) or self._parse_and_cache(*key)
        known, others, length, _, binds_connection = parsed
        if (is_end and length) or (target == b"*" and method != b"OPTIONS"):
            raise MalformedMessage("inconsistent request")
        if method != b"GET" or not is_end:
            if not is_end and b"content-length" not in known:
                length = CHUNKED
            elif is_end and method in {b"POST", b"PUT", b"PATCH"}:  # Some HTTP/1.1 servers require the length.
                known = {**known, b"content-length": b"0"}
        return tuple.__new__(Request, (method, target, b"2", known, others, length, False, binds_connection))

    def _parse_and_cache(self, authority: bytes | None, lines: bytes) -> ParsedHeaders:
        parts = _COOKIE.split(lines)
        if len(parts) == 1:
            parsed = _parse_fields(authority, lines)
        else:
            # Join the Cookie headers into one for HTTP/1.1 (RFC 9113, section 8.2.3). The gateway doesn't interpret
            # it, so the other fields are parsed and cached without it.
            cookie, key = b"\r\ncookie: " + b"; ".join(parts[1::2]), (authority, b"".join(parts[::2]))
            if not are_valid_header_lines(cookie):
                raise MalformedMessage("invalid header field")
            known, others, length, is_last, binds_connection = self._cache.get(key) or self._parse_and_cache(*key)
            parsed = known, others + cookie, length, is_last, binds_connection
        if len(self._cache) >= CACHED_HEADS_MAX:
            self._cache.clear()
        if len(lines) + len(authority or b"") <= CACHED_HEAD_BYTES_MAX:
            self._cache[authority, lines] = parsed
        return parsed


def _parse_fields(authority: bytes | None, lines: bytes) -> ParsedHeaders:
    if _CONNECTION_SPECIFIC.search(lines):
        raise MalformedMessage("invalid header field")
    if authority is not None and b"\r\nhost: %b\r" % authority not in lines + b"\r":
        # Add a Host header from :authority. If the request already has a different Host header, it then has two, and
        # the parser rejects it.
        lines += b"\r\nhost: " + authority
    try:
        return parse_request_headers(b"1.1", lines)
    except BadRequest:
        if are_valid_header_lines(lines):
            raise
        raise MalformedMessage("invalid header field") from None


class StreamReader(HttpMessageParser):
    """The message that is arriving on one stream. ``read`` moves received content to ``data``, like a socket read."""

    __slots__ = ("_has_ended", "_has_final_head", "_heads", "_is_end_pending", "received")

    def __init__(self, length: int) -> None:
        super().__init__(0)
        self.is_complete = not length
        self.received = bytearray()
        self._left = length
        self._has_ended = False
        self._is_end_pending = False
        self._has_final_head = False
        self._heads: list[tuple[Response, bool]] = []

    def add_content(self, content: bytes, is_end: bool) -> None:
        """Raises MalformedMessage if the content doesn't match the declared length."""
        if self._left != CHUNKED:
            if len(content) > self._left or (is_end and len(content) != self._left):
                raise MalformedMessage("body length differs from Content-Length")
            self._left -= len(content)
        self.received += content
        self._has_ended = self._is_end_pending = is_end

    def add_trailers(self, lines: bytes | None, is_end: bool) -> None:
        if lines is None or not is_end or not are_valid_header_lines(lines):
            raise MalformedMessage("invalid trailers")
        self.add_content(b"", is_end=True)
        self.trailers = parse_trailers(lines)

    def add_response_headers(self, lines: bytes | None, method: bytes, is_end: bool) -> None:
        """Add a response's head or trailers. Raises MalformedMessage."""
        if self._has_final_head:
            self.add_trailers(lines, is_end)
            return
        match = _STATUS.match(lines or b"")
        if lines is None or match is None or not are_valid_header_lines(lines[match.end() :]) or match[1] == b"101":
            raise MalformedMessage("malformed HTTP/2 response")
        response = parse_framed_response(method, int(match[1]), lines[match.end() :], is_end=is_end)
        if response.status >= 200:
            self._has_final_head, self._left = True, response.length
            self.add_content(b"", is_end)
        elif is_end or len(self._heads) >= CACHED_HEADS_MAX:
            raise MalformedMessage("invalid informational response")
        self._heads.append((response, is_end))

    def add_response_content(self, content: bytes, is_end: bool) -> None:
        if not self._has_final_head:
            raise MalformedMessage("response content before its headers")
        self.add_content(content, is_end)

    @property
    def has_unread(self) -> bool:
        return bool(self.received or self._is_end_pending or self._heads)

    def read(self) -> int:
        """Move a limited amount of content to ``data``, and return its size."""
        content = bytes(self.received[:_READ_BYTES])
        del self.received[:_READ_BYTES]
        self.data += content
        if not self.received and not self._heads:
            self._is_end_pending = False
        return len(content)

    def request(self) -> None:
        """Return None, because a stream carries only one request."""

    def read_passthrough_response(self) -> bytes:
        return b""

    def read_response(self, method: bytes) -> Response | None:
        del method
        if not self._heads:
            return None
        response, self.is_complete = self._heads.pop(0)
        return response

    def body(self) -> bytes:
        content, self.data = self.data, b""
        if self._has_ended and not self.received:
            self.is_complete, self._is_end_pending = True, False
        return content


def format_request_head(request: Request, forwarding_lines: bytes) -> bytes:
    """Return the header lines of a request to an h2c task. ``forwarding_lines`` starts with the Host header."""
    host, separator, others = forwarding_lines.removeprefix(b"\r\nhost: ").partition(b"\r\n")
    authority = b"\r\n:authority: " + host if host else b""
    return b":method: %b\r\n:scheme: http%b\r\n:path: %b%b%b\r\nte: trailers%b" % (
        request.method, authority, request.target, request.lines, separator + others, _format_length(request),
    )  # fmt: skip


def format_response_head(response: Response) -> bytes:
    return b":status: %d%b%b" % (response.status, response.lines, _format_length(response))


def _format_length(message: Request | Response) -> bytes:
    length = message.known.get(b"content-length")
    return b"" if length is None or message.length < 0 else b"\r\ncontent-length: " + length
