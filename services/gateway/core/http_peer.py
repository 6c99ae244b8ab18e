"""The input and output buffers for the client side or the backend side of a proxied HTTP connection.

``http_exchanges`` uses them instead of a socket.

Invariant: while more than ``BUFFERED_BYTES_MAX`` bytes are queued for a peer, no more data is read from the other side.
"""

from __future__ import annotations

from swarmbus.gateway.core.http_messages import HttpMessageParser

BUFFERED_BYTES_MAX = 1 << 18


class HttpPeerBuffers:
    __slots__ = ("at_eof", "needs_ack", "outbox", "reader")

    def __init__(self, reader: HttpMessageParser) -> None:
        self.reader = reader
        self.outbox = b""
        self.at_eof = False
        """Whether the peer has finished sending."""
        self.needs_ack = False
        """Whether the connection counts as lost if the peer's host doesn't acknowledge the sent data."""

    @property
    def is_leaving(self) -> bool:
        """Whether new requests should avoid this connection."""
        return False

    def send(self, data: bytes) -> None:
        """Queue data for sending."""
        self.outbox = self.outbox + data if self.outbox else data

    def is_output_full(self) -> bool:
        """Return whether the output buffer is full, so that no more data should be read for this peer."""
        return len(self.outbox) > BUFFERED_BYTES_MAX
