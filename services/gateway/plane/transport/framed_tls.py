"""A TLS connection between two gateways that supports half-close, so that it can be proxied like a plain socket.

Data is sent in frames, each consisting of a 2-byte length and a payload. A frame of length 0 is the final frame and
closes one direction. A special length value announces that the sender's node is stopping, so the connection must not be
used for new requests.

Invariants:

- A connection that closes without the final frame is treated as reset, so a truncated response never appears complete.
- A call that would block raises BlockingIOError and must be repeated with the same bytes.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Any

from swarmbus.gateway.plane.transport.tls_stream import RECORD_BYTES_MAX, TlsSocket

_LENGTH = struct.Struct("!H")
FRAME_BYTES_MAX = RECORD_BYTES_MAX - 2 * _LENGTH.size
"""The maximum payload size, chosen so that a frame, its length prefix, and a shutdown notice fit in one TLS record."""
_END = _LENGTH.pack(0)
_LEAVING = 0xFFFF
DRAIN_READS_MAX = 4
BULK_READS_MAX = 32
"""Limits one call of ``recv_frames_into``, so that a backlog of tiny frames can't delay other connections."""
_CUT_MESSAGE = "connection to the peer gateway broke, or its node is down or was removed from the cluster"


class FramedTlsSocket(TlsSocket):
    def __init__(self, sock: ssl.SSLSocket) -> None:
        super().__init__(sock)
        self._head = b""
        """The unsent part of the current frame's length prefix."""
        self._remaining_out = 0
        """The number of unsent bytes in the current frame's payload."""
        self._remaining_in = 0
        """The number of unread bytes in the current frame's payload."""
        self._ended_in = False
        self._ended_out = False
        self._resets = False
        self._is_cut = False
        self._notice = b""
        """The pending notice that this node is stopping, which is sent before the next frame."""
        self.reuse: Callable[[FramedTlsSocket], bool] | None = None
        """Called on close to return the connection to its pool. Returns False if it can't be reused."""
        self.uses = 0
        """The number of clients that have used this connection."""
        self.since = 0.0
        """The time when the connection was established."""

    @property
    def peer_node_id(self) -> str:
        """The ID of the node at the other end, or an empty string if an incoming peer isn't authenticated yet."""
        if self._sock.server_hostname:
            return str(self._sock.server_hostname)
        return self.peer_certificate_subject.get("commonName", "") if self._sock.version() else ""

    def block_traffic(self) -> None:
        """Block all further traffic in both directions.

        The connection's handler then receives an event, and its next read or write raises ConnectionResetError.
        """
        self._is_cut = True
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)  # SSLSocket.shutdown() would switch to plaintext.

    @property
    def peer_certificate_subject(self) -> dict[str, str]:
        """The subject attributes of the peer's certificate."""
        subject: Any = (self._sock.getpeercert() or {}).get("subject", ())
        return {str(key): str(value) for part in subject for key, value in part}

    def get_resumable_session(self, context: ssl.SSLContext | None) -> ssl.SSLSession | None:
        """Return the TLS session for resumption, or None if there is none or it belongs to a different context."""
        session = self._sock.session
        return session if session is not None and session.has_ticket and self._sock.context is context else None

    def handshake(self) -> None:
        """Continue the handshake. Raises BlockingIOError until it is complete."""
        if self._is_cut:
            raise ConnectionResetError(_CUT_MESSAGE)
        super().handshake()

    def send(self, data: memoryview | bytes) -> int:
        """Send data until the socket is full. The next call must start with the bytes that weren't sent."""
        if self._is_cut:
            raise ConnectionResetError(_CUT_MESSAGE)
        if len(data) <= FRAME_BYTES_MAX:
            return self._send_frame(data)
        view, sent = memoryview(data), 0
        # TCP_CORK joins the records, so the kernel handles fewer packets and wakes the peer less often.
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        try:
            while sent < len(view):
                sent += self._send_frame(view[sent:])
        except OSError:
            if not sent:  # Otherwise, report what was sent. If the error is permanent, the next call fails too.
                raise
        finally:
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        return sent

    def _send_frame(self, data: memoryview | bytes) -> int:
        size = self._remaining_out
        if not size:
            size = self._remaining_out = min(FRAME_BYTES_MAX, len(data))
            self._head, self._notice = self._notice + _LENGTH.pack(size), b""
        head = self._head
        try:
            taken = self._sock.write(head + data[:size]) - len(head)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None
        if taken < 0:
            self._head = head[taken:]
            return 0
        self._head, self._remaining_out = b"", size - taken
        return taken

    def recv(self, size: int) -> bytes:
        """Read up to ``size`` bytes of one frame. Return empty bytes after the peer has closed its direction."""
        if self._is_cut:
            raise ConnectionResetError(_CUT_MESSAGE)
        while not self._ended_in:
            data, remaining = self._unread, self._remaining_in
            if len(data) < (1 if remaining else 2):
                try:
                    record = self._sock.read(RECORD_BYTES_MAX)
                except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                    raise BlockingIOError from None
                if not record:
                    raise ConnectionResetError("peer gateway closed the connection unexpectedly")
                # Most records contain exactly one frame.
                if not (data or remaining) and 0 < len(record) - 2 == record[0] << 8 | record[1] <= size:
                    return record[2:]
                self._unread = data + record
            elif remaining:
                payload = data[: min(remaining, size)]
                self._unread, self._remaining_in = data[len(payload) :], remaining - len(payload)
                return payload
            else:
                length, self._unread = data[0] << 8 | data[1], data[2:]
                if length == _LEAVING:
                    self.is_leaving = True
                else:
                    self._remaining_in, self._ended_in = length, not length
        return b""

    def recv_frames_into(self, view: memoryview) -> int:
        """Read several frames, if they have arrived and fit. Return 0 after the peer has closed its direction."""
        count, size = 0, len(view)
        try:
            for _ in range(BULK_READS_MAX):
                if count == size or not (data := self.recv(size - count)):
                    break
                start, count = count, count + len(data)
                view[start:count] = data
        except OSError as error:
            if not count:
                raise
            if not isinstance(error, BlockingIOError):
                self._is_cut = True  # The next call fails, after the caller has received the intact data.
        return count

    def shutdown(self, how: int) -> None:
        """Close the sending direction. The receiving direction stays open."""
        assert how == socket.SHUT_WR, "only half-close is supported"
        if not self._ended_out:
            self._write(self._notice + _END)
            self._ended_out = True

    def reset_for_reuse(self, buffer: bytearray) -> None:
        """Drain the peer's remaining data, then reset the connection for reuse.

        Raises BlockingIOError until the peer has closed its direction, and OSError if it keeps sending.
        """
        for _ in range(DRAIN_READS_MAX):
            if not self.recv_into(buffer):
                self._ended_in = self._ended_out = False
                return
        raise ConnectionResetError("peer gateway sent too much data after close")

    def send_shutdown_notice(self) -> None:
        """Notify the peer that this node is stopping, either now or with the next frame."""
        self._notice = _LENGTH.pack(_LEAVING)
        if not self._remaining_out and not self._ended_out:
            try:
                self._write(self._notice)
            except OSError:
                return  # The notice stays pending and is sent with the next frame, if there is one.
            self._notice = b""

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        """Set a socket option. Setting SO_LINGER makes ``close`` reset the connection."""
        self._resets = self._resets or (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER)
        self._sock.setsockopt(level, option, value)

    def close(self) -> None:
        """Close the connection, or return it to the pool for the next client.

        Unless a reset was requested, first send the empty frame that marks the end of the data, if that is possible
        without blocking.
        """
        if not self._resets and not self._ended_out and not self._remaining_out:
            try:
                self.shutdown(socket.SHUT_WR)
            except OSError:
                self._resets = True
        is_reusable = self._ended_out and not self._resets and not self.is_leaving
        if not (is_reusable and self.reuse is not None and self.reuse(self)):
            self._sock.close()

    def _write(self, data: bytes) -> int:
        try:
            return self._sock.send(data)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None
