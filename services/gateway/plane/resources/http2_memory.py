"""Limits the memory that all HTTP/2 connections of a worker hold for slow clients and slow tasks.

One HTTP/2 connection can buffer as much as 128 HTTP/1.1 connections, so limits for each connection aren't enough. Only
the bytes above ``ALLOWANCE_BYTES`` count, so a client with one slow download or upload is never affected.

Invariants:

- Above ``RESPONSE_BYTES_MAX``, the connections that have gone longest without accepting data are closed.
- Above ``UPLOAD_BYTES_MAX``, connections that hold uploads aren't read until their tasks catch up.
"""

from __future__ import annotations

from typing import Protocol

ALLOWANCE_BYTES = 1 << 18
RESPONSE_BYTES_MAX = 64 << 20
UPLOAD_BYTES_MAX = 64 << 20


class BufferingConnection(Protocol):
    def abort(self) -> None:
        """Close the connection immediately."""


class Http2MemoryGuard:
    def __init__(self) -> None:
        self._responses: dict[BufferingConnection, int] = {}
        """The excess response bytes of each connection, longest stalled first."""
        self._uploads: dict[BufferingConnection, int] = {}
        self._response_bytes = 0
        self._upload_bytes = 0

    def record_responses(self, connection: BufferingConnection, count: int, *, has_progressed: bool) -> None:
        """Record the size of a connection's unsent responses, and close connections if the total is too large."""
        excess = max(0, count - ALLOWANCE_BYTES)
        self._response_bytes += excess - self._responses.get(connection, 0)
        if has_progressed or not excess:
            self._responses.pop(connection, None)
        if excess:
            self._responses[connection] = excess
        while self._response_bytes > RESPONSE_BYTES_MAX:
            stalled = next(iter(self._responses))
            self._response_bytes -= self._responses.pop(stalled)
            stalled.abort()

    def record_uploads(self, connection: BufferingConnection, count: int) -> bool:
        """Record the size of a connection's unforwarded request bodies, and return whether it may be read."""
        excess = max(0, count - ALLOWANCE_BYTES)
        self._upload_bytes += excess - self._uploads.pop(connection, 0)
        if excess:
            self._uploads[connection] = excess
        return not excess or self._upload_bytes <= UPLOAD_BYTES_MAX

    def remove(self, connection: BufferingConnection) -> None:
        self._response_bytes -= self._responses.pop(connection, 0)
        self._upload_bytes -= self._uploads.pop(connection, 0)
