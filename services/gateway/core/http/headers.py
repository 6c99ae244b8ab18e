"""Validates HTTP requests and rewrites request and response headers for proxying.

These functions do no I/O. They take headers as ``core/http/messages`` parses them: headers that the gateway interprets are
keyed by lowercase name, and all others are raw lines, each preceded by CRLF.

Invariants:

- A request whose length is ambiguous is rejected, which prevents request smuggling.
- Hop-by-hop headers are never forwarded.
- Forwarding headers from a client, such as X-Forwarded-For, are used only if the client is trusted.
- Only ``ForwardingHeaders.identify`` decides who sent a request. Everything else reads its ``Visitor``.

References: RFC 9110 section 7.6, RFC 9112 sections 6.1 and 11.2, RFC 7239.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable, Collection, Mapping
from http import HTTPStatus
from ipaddress import ip_address
from typing import NamedTuple

from swarmbus.kit.model.networking.ip_addresses import unmap_address
from swarmbus.kit.model.text import bracket_host, format_address

KnownHeaders = Mapping[bytes, bytes]
"""Headers that the gateway interprets. Repeated headers are joined with commas (RFC 9110, section 5.3)."""
HOP_BY_HOP = (
    b"connection",
    b"content-length",
    b"transfer-encoding",
    b"upgrade",
    b"keep-alive",
    b"proxy-authenticate",
    b"proxy-authorization",
    b"proxy-connection",
    b"te",
)
"""Headers that apply to one connection or define message framing. Each hop generates its own."""
REQUEST_HOP_BY_HOP = (*HOP_BY_HOP, b"trailer")
"""The trailers of a request aren't forwarded, so the header that announces them isn't either."""
FORWARDING_HEADERS = (
    b"host",
    b"forwarded",
    b"forwarded-for",
    rb"x-forwarded[^:\r]*+",
    rb"x-original-[^:\r]*+",
    b"x-rewrite-url",
    b"x-real-ip",
    b"x-client-ip",
    b"x-cluster-client-ip",
    b"true-client-ip",
    b"cf-connecting-ip",
    b"fastly-client-ip",
)
"""Patterns for headers in which proxies identify the original client.

Applications trust these headers, so they are dropped when a client sends them.
"""
_CDN_HEADERS = frozenset({
    b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-port", b"x-forwarded-proto",
    b"cf-connecting-ip", b"fastly-client-ip", b"true-client-ip",
})  # fmt: skip  # several items per line
"""The forwarding headers that are accepted from a ``trusted-proxy``.

A CDN passes its visitors' other headers through, so a visitor could forge X-Forwarded-User or X-Original-URL.
"""
TRUSTED_PROXIES_MAX = 8
"""The maximum number of trusted proxies between a client and the gateway."""
HTTPS_PORT = 443
_SCHEMES = {b"http": "http", b"ws": "http", b"https": "https", b"wss": "https"}
_HOST_PORT = re.compile(rb":[0-9]+\Z")
VERSIONS = frozenset({b"1.0", b"1.1"})
LENGTH_DIGITS_MAX = 18
_COMMON_TOKENS = frozenset({b"", b"keep-alive", b"close", b"upgrade"})
"""Common Connection tokens. None of them names a header that would otherwise be forwarded."""
_KEEP_ALIVE_VALUES = frozenset({None, b"keep-alive", b"Keep-Alive"})
"""The most common values of the Connection header, including its absence."""
_NO_HEADERS: frozenset[bytes] = frozenset()
_HOST = re.compile(rb"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._~!$&'()*+,;=%-]*)(?::[0-9]{0,5})?")
_ABSOLUTE = re.compile(rb"(?:[Hh][Tt][Tt][Pp][Ss]?)://(?=[^/?:])(" + _HOST.pattern + rb")((?:[/?].*)?)")


class GatewayResponse(Exception):
    """A response that the gateway sends itself instead of forwarding the request."""

    http2_frames = b""
    """The response as HTTP/2 frames, for a client that only supports HTTP/2."""
    closes = False
    """Whether an HTTP/1 client must reconnect afterward."""

    def __init__(
        self,
        status: int,
        text: str,
        location: str = "",
        kind: str = "text/plain",
        retry_after_s: int = 0,
        *,
        headers: bytes = b"",
        body: bytes | None = None,
    ) -> None:
        """``headers`` are extra header lines, each preceded by CRLF. ``body`` replaces ``text``.

        If ``kind`` is empty, no Content-Type header is added.
        """
        super().__init__(text)
        self.headers = headers
        self.body = text.encode() if body is None else body
        self.status = status
        self.text = text
        self.kind = kind
        self.location = location
        self.retry_after_s = retry_after_s
        """The value of the Retry-After header, or 0 to omit the header."""

    @property
    def encoded_headers(self) -> bytes:
        lines = (b"\r\ncontent-type: " + self.kind.encode() if self.kind else b"") + self.headers
        if self.location:
            lines += b"\r\nlocation: " + self.location.encode("latin-1")
        if self.retry_after_s:
            lines += b"\r\nretry-after: %d" % self.retry_after_s
        return lines


class BadRequest(GatewayResponse):
    """A response to an invalid request. The body describes the error."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(status, f"{reason}\n")


def error_page(status: int, custom_page: bytes = b"") -> GatewayResponse:
    """Return the error page for requests that no task can serve. The default page reveals no internal details."""
    name = HTTPStatus(status).phrase
    page = f"<!doctype html>\n<title>{name}</title>\n<h1>{name}</h1>\n<p>Please try again in a moment.</p>\n"
    is_utf8 = not custom_page.isascii() and custom_page.decode(errors="ignore").encode() == custom_page
    return GatewayResponse(status, page, kind="text/html" + "; charset=utf-8" * is_utf8, body=custom_page or None)


def too_many_requests_response(wait_s: float) -> GatewayResponse:
    seconds = math.ceil(wait_s)
    return GatewayResponse(429, f"too many requests, retry in {seconds} s\n", retry_after_s=seconds)


def certificate_pending_response(name: str) -> GatewayResponse:
    text = f"{name or 'this site'} has no HTTPS certificate yet: try again in a minute\n"
    return GatewayResponse(503, text, retry_after_s=60)


def https_redirect(name: str, port: int, target: str) -> GatewayResponse:
    """Return a redirect to the same URL over HTTPS."""
    if not name:
        return BadRequest(400, "HTTPS is required, and the request has no Host header to redirect to")
    authority = bracket_host(name)
    target = re.sub("[\x80-\xff]", lambda match: f"%{ord(match[0]):02X}", target)
    location = f"https://{authority}{'' if port == HTTPS_PORT else f':{port}'}{target}"
    return GatewayResponse(308, f"redirecting to {location}\n", location)


def check_headers(version: bytes, known: KnownHeaders) -> None:
    """Raise BadRequest if the request is ambiguous."""
    if version not in VERSIONS:
        rejection = BadRequest(
            505,
            "this port only supports HTTP/1.1 and, unless http2=false is set, HTTP/2 from the start of a connection",
        )
        rejection.http2_frames = build_http2_goaway_frames(rejection.text) if version == b"2.0" else b""
        raise rejection
    host = known.get(b"host")
    if host is None:
        if version == b"1.1":
            raise BadRequest(400, "the request must have exactly one Host header")
    elif not _HOST.fullmatch(host):  # This also rejects duplicate Host headers, which the parser joins with a comma.
        raise BadRequest(400, "invalid Host header")
    _check_body_framing(version, known.get(b"content-length"), known.get(b"transfer-encoding"))


def build_http2_goaway_frames(text: str) -> bytes:
    """Return the frames that close an HTTP/2 connection.

    They are the mandatory SETTINGS frame and a GOAWAY frame with HTTP_1_1_REQUIRED. gRPC clients display ``text`` (RFC
    9113, sections 6.5 and 6.8).
    """
    payload = struct.pack("!II", 0, 13) + text.strip().encode()
    return _encode_http2_frame(4, b"") + _encode_http2_frame(7, payload)


def _encode_http2_frame(kind: int, payload: bytes) -> bytes:
    return struct.pack("!I", len(payload))[1:] + struct.pack("!BBI", kind, 0, 0) + payload


def check_request_target(method: bytes, target: bytes) -> None:
    """Raise BadRequest for a CONNECT request or an invalid request target."""
    if method == b"CONNECT":
        raise BadRequest(405, "CONNECT is not supported: this is not a forward proxy")
    if not (target.startswith(b"/") or _ABSOLUTE.fullmatch(target) or target == b"*"):
        raise BadRequest(400, "invalid request target")


def _check_body_framing(version: bytes, length: bytes | None, coding: bytes | None) -> None:
    if length is not None and not is_valid_content_length(length):
        raise BadRequest(400, "Content-Length must be a number")
    if coding is not None:
        if length is not None:
            raise BadRequest(400, "the request has both Content-Length and Transfer-Encoding")
        if version != b"1.1" or coding.lower() != b"chunked":
            raise BadRequest(400, "unsupported Transfer-Encoding")


def is_valid_content_length(value: bytes) -> bool:
    return value.isdigit() and len(value) <= LENGTH_DIGITS_MAX


def to_origin_form(method: bytes, target: bytes, host: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the origin-form target and the host. The host in an absolute target overrides the Host header."""
    match = _ABSOLUTE.fullmatch(target)
    if match is None:
        return target, host
    host, path = match.groups()
    if not path.startswith(b"/"):
        path = b"*" if method == b"OPTIONS" and not path else b"/" + path
    return path, host


def _parse_forwarded_client_ip(known: KnownHeaders, balancer: str, is_trusted: Callable[[str], bool]) -> str:
    """Return the client behind a trusted load balancer: the last X-Forwarded-For address that isn't itself trusted."""
    client = balancer
    for entry in reversed(known.get(b"x-forwarded-for", b"").rsplit(b",", TRUSTED_PROXIES_MAX)[-TRUSTED_PROXIES_MAX:]):
        address = _parse_address(entry.strip().decode("latin-1"))
        if not address:
            break
        client = address
        if not is_trusted(client):
            break
    return client


def _parse_address(text: str) -> str:
    """Return an IP address without its optional port, or an empty string if it is invalid."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        return unmap_address(str(ip_address(text.partition("%")[0])))
    except ValueError:
        return ""


class Visitor(NamedTuple):
    """The original client of a request, and the origin that it requested. Proxies in between aren't part of it."""

    address: str
    scheme: str
    host: bytes
    """The Host header, which can have a port. X-Forwarded-Host can't replace it, because CDNs pass that header on."""
    port: int

    @property
    def port_suffix(self) -> str:
        """The ``:PORT`` for a URL, or an empty string. Unlike ``port``, it is also correct behind port forwarding."""
        match = _HOST_PORT.search(self.host)
        return "" if match is None else match[0].decode()


class ForwardingHeaders:
    """Identifies the visitors on one connection, and builds the forwarding headers that describe them to tasks."""

    __slots__ = ("_cached", "_is_balancer", "_is_proxy", "_peer", "_visitor")

    def __init__(
        self,
        client: str,
        *,
        scheme: str,
        local_address: str,
        port: int,
        is_proxy: Callable[[str], bool] | None,
        is_balancer: bool,
    ) -> None:
        """``is_proxy`` is given if the client is a trusted proxy, and returns whether another address is one too.

        ``is_balancer`` means that the proxy is in ``proxy-from``, so that all of its forwarding headers are accepted.
        """
        # Strip any IPv6 zone ID, because it is meaningful only on this host.
        client, local_address = client.partition("%")[0], local_address.partition("%")[0]
        host = format_address(local_address, port)
        self._peer = Visitor(client, scheme, host.encode(), port)
        """The connection's own hop. Its host is the default for an HTTP/1.0 request that has no Host header."""
        self._visitor = self._peer
        """The visitor of the previous request, if the client isn't a proxy."""
        self._is_proxy, self._is_balancer = is_proxy, is_balancer
        self._cached: tuple[KnownHeaders | None, bytes] = None, b""
        """The previous request's headers and the lines built from them. Most clients repeat the same headers."""

    def identify(self, known: KnownHeaders) -> Visitor:
        """Return the visitor of the request with these headers."""
        host = known.get(b"host", self._peer.host)
        if self._is_proxy is None:
            if host != self._visitor.host:
                self._visitor = self._peer._replace(host=host)
            return self._visitor
        address, scheme, _, port = self._peer
        address = _parse_forwarded_client_ip(known, address, self._is_proxy)
        if reported := _SCHEMES.get(known.get(b"x-forwarded-proto", b"").partition(b",")[0].strip().lower()):
            # The visitor connected to the proxy, so the port of this connection isn't the visitor's.
            match = _HOST_PORT.search(host)
            scheme, port = reported, int(match[0][1:]) if match else HTTPS_PORT if reported == "https" else 80
        return Visitor(address, scheme, host, port)

    def header_lines(self, known: KnownHeaders) -> bytes:
        """Return the Host header and the forwarding headers to send to the task."""
        before, lines = self._cached
        if known is not before:
            # Only the Host header affects the lines of a client that isn't a proxy.
            if before is None or self._is_proxy is not None or known.get(b"host") != before.get(b"host"):
                lines = self._build_header_lines(known)
            self._cached = known, lines
        return lines

    def _build_header_lines(self, known: KnownHeaders) -> bytes:
        visitor = self.identify(known)
        address, host = visitor.address.encode(), visitor.host
        headers = {
            b"host": host,
            b"x-forwarded-for": address,
            b"x-real-ip": address,
            b"x-forwarded-proto": visitor.scheme.encode(),
            b"x-forwarded-port": b"%d" % visitor.port,
            b"x-forwarded-host": host,
            b"forwarded": _format_forwarded_element(visitor),
        }
        if not host:
            del headers[b"x-forwarded-host"]
        if self._is_proxy is not None:
            headers |= self._extend_proxy_headers(known, visitor)
        return _serialize_headers(headers)

    def _extend_proxy_headers(self, known: KnownHeaders, visitor: Visitor) -> KnownHeaders:
        """Return the headers that are accepted from a trusted proxy, with this hop appended to the chains."""
        names = known if self._is_balancer else _CDN_HEADERS
        accepted = {name: value for name, value in known.items() if name in names and name not in REQUEST_HOP_BY_HOP}
        accepted.pop(b"x-forwarded-proto", None)
        hop = self._peer._replace(host=visitor.host)
        if visitor != hop:  # Applications that prefer Forwarded must find the visitor there too.
            accepted.setdefault(b"forwarded", _format_forwarded_element(visitor))
        if visitor.address != hop.address:
            accepted.pop(b"x-real-ip", None)
        chains = {b"x-forwarded-for": hop.address.encode(), b"forwarded": _format_forwarded_element(hop)}
        return accepted | {name: b", ".join(filter(None, (accepted.get(name), own))) for name, own in chains.items()}


def _format_forwarded_element(visitor: Visitor) -> bytes:
    node = f'"[{visitor.address}]"' if ":" in visitor.address else visitor.address
    element = f"for={node};proto={visitor.scheme}".encode()
    return element + b';host="%b"' % visitor.host if visitor.host else element


def with_hsts(lines: bytes, seconds: int) -> bytes:
    """Add Strict-Transport-Security to a response's headers, unless the task already set it."""
    if b"\r\nstrict-transport-security:" in lines.lower():
        return lines
    return lines + b"\r\nstrict-transport-security: max-age=%d" % seconds


def parse_allowed_upgrades(known: KnownHeaders, allowed: Collection[bytes]) -> bytes:
    """Return the protocols in a message's Upgrade header that are in ``allowed`` (lowercase names), or empty bytes.

    Upgrades are restricted because, after an upgrade to HTTP/2, later requests would bypass all of the gateway's
    checks.
    """
    if b"upgrade" not in known or b"upgrade" not in _parse_connection_header(known):
        return b""
    requested = [protocol.strip(b" \t") for protocol in known[b"upgrade"].split(b",")]
    return b", ".join(protocol for protocol in requested if protocol.lower() in allowed)


def named_by_connection(known: KnownHeaders) -> frozenset[bytes]:
    """Return the hop-by-hop headers that Connection lists, except for those that are never forwarded anyway."""
    return (
        _NO_HEADERS
        if known.get(b"connection") in _KEEP_ALIVE_VALUES
        else _parse_connection_header(known) - _COMMON_TOKENS
    )


def is_last(version: bytes, known: KnownHeaders) -> bool:
    """Return whether the connection closes after this request and response."""
    return version < b"1.1" or (
        known.get(b"connection") not in _KEEP_ALIVE_VALUES and b"close" in _parse_connection_header(known)
    )


def without_headers(lines: bytes, names: frozenset[bytes]) -> bytes:
    remaining = [line for line in lines.split(b"\r\n") if line.partition(b":")[0].lower() not in names]
    return b"\r\n".join(remaining)


def _parse_connection_header(known: KnownHeaders) -> frozenset[bytes]:
    """Return the tokens of the Connection header."""
    return frozenset(token.strip() for token in known.get(b"connection", b"").lower().split(b","))


def _serialize_headers(headers: KnownHeaders) -> bytes:
    return b"".join([b"\r\n%b: %b" % header for header in headers.items()])
