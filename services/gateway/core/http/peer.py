"""The input and output buffers for the client side or the backend side of a proxied HTTP connection.

``core/http/exchanges`` uses them instead of a socket. The methods write HTTP/1.1, and HTTP/2 streams override them.

Invariant: while more than ``BUFFERED_BYTES_MAX`` bytes are queued for a peer, no more data is read from the other side.
"""

from __future__ import annotations

from swarmbus.gateway.core.http.headers import GatewayResponse, with_hsts
from swarmbus.gateway.core.http.messages import (
    HttpMessageParser,
    Request,
    Response,
    encode_chunk,
    local_response_bytes,
    serialize_request_headers,
    serialize_response_headers,
)

BUFFERED_BYTES_MAX = 1 << 18
_METHODS_WITH_BODY = frozenset({b"POST", b"PUT", b"PATCH"})


class HttpPeerBuffers:
    __slots__ = (
        "_is_chunked",
        "at_eof",
        "has_sent_body",
        "is_bound",
        "is_shared",
        "needs_ack",
        "outbox",
        "reader",
        "reset_code",
    )

    def __init__(self, reader: HttpMessageParser) -> None:
        self.reader = reader
        self.outbox = b""
        self.at_eof = False
        """Whether the peer has finished sending."""
        self.is_shared = False
        """Whether this task connection may carry the requests of other clients."""
        self.has_sent_body = False
        """Whether an HTTP/1.1 request body was sent on this task connection. The task may have left it unread."""
        self.is_bound = False
        """Whether a client has authenticated this task connection, so that its requests must stay on it."""
        self.reset_code = 0
        """The HTTP/2 error code with which the task reset the stream, or 0."""
        self._is_chunked = False
        self.needs_ack = False
        """Whether the connection counts as lost if the peer's host doesn't acknowledge the sent data."""

    @property
    def is_leaving(self) -> bool:
        """Whether new requests should avoid this connection."""
        return False

    def send(self, data: bytes) -> None:
        """Queue data for sending."""
        self.outbox += data

    def send_request(self, request: Request, forwarding_lines: bytes, upgrade: bytes) -> int:
        """Queue a request's head, and return its length."""
        head = serialize_request_headers(request, forwarding_lines, upgrade)
        self._is_chunked = request.length < 0
        if request.length:
            self.has_sent_body = True
        self.outbox += head
        return len(head)

    def send_response(
        self, response: Response, request: Request, *, closes: bool = False, is_complete: bool = False
    ) -> None:
        """Queue a response's head. ``is_complete`` means that neither a body nor trailers follow."""
        del is_complete
        self._is_chunked = response.length < 0 and request.version != b"1.0"
        self.send(serialize_response_headers(response, chunked=self._is_chunked, closes=closes))

    def send_complete_response(self, raw_response: bytes, hsts_s: int) -> None:
        """Queue a response from ``read_passthrough_response``, adding HSTS unless ``hsts_s`` is 0."""
        if hsts_s:
            end = raw_response.index(b"\r\n\r\n")
            raw_response = with_hsts(raw_response[:end], hsts_s) + raw_response[end:]
        self.outbox += raw_response

    def send_local_response(self, response: GatewayResponse, lines: bytes, *, with_body: bool, closes: bool) -> None:
        """Queue the gateway's own response with these header lines."""
        self.send(
            response.http2_frames
            or local_response_bytes(response.status, lines, response.body, with_body=with_body, closes=closes)
        )

    def send_body(self, content: bytes) -> None:
        self.outbox += encode_chunk(content) if self._is_chunked else content

    def end_body(self, trailers: bytes) -> None:
        """End the message. ``trailers`` are header lines, which only a chunked message can have."""
        if self._is_chunked:
            self.send(b"0%b\r\n\r\n" % trailers)

    def is_clean_after(self, request: Request, status: int) -> bool:
        """Return whether this task connection can be pooled after a finished exchange. See also ``has_sent_body``.

        Some servers leave a body unread if they reject the request or don't expect a body, and then parse it as
        another request. Some send a body in response to HEAD. Another client would receive the extra data.
        """
        if self.outbox or request.method == b"HEAD":
            return False
        return not request.length or (request.method in _METHODS_WITH_BODY and status < 300)

    def is_output_full(self) -> bool:
        """Return whether the output buffer is full, so that no more data should be read for this peer."""
        return len(self.outbox) > BUFFERED_BYTES_MAX
