"""Relays the bytes of a connection in each direction. Small messages are copied, and bulk transfers use splice(2).

Both sockets use edge-triggered epoll, so ``Side.forward_to_peer`` must transfer data until a read or write would block. If it
reaches its iteration limit first, it schedules itself to run again.

Invariants:

- Bytes are never reordered, duplicated, or dropped.
- For a slow reader, at most one chunk or one pipe of data is buffered per direction. Nothing more is read until that
  data is written.
- Closing one direction leaves the other open.
- A reset is propagated as a reset, so that a truncated response never appears complete.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from swarmbus.gateway.plane.transport.framed_tls import FRAME_BYTES_MAX, FramedTlsSocket
from swarmbus.gateway.plane.transport.loop import GONE, READ, WRITE, EpollEventLoop
from swarmbus.gateway.plane.transport.tls_stream import RECORD_BYTES_MAX, TlsSocket
from swarmbus.kit import portable

CHUNK_BYTES = 1 << 16
TLS_CHUNK_BYTES = 16 * FRAME_BYTES_MAX
"""The read size if either end uses TLS, which rules out splice(2). After this much, other connections get a turn."""
PIPE_BYTES = 1 << 20
PIPES_MAX = 256
"""The maximum number of pipes for splice(2), each of which can hold 1 MB of kernel memory.

When all pipes are in use, additional bulk transfers copy their data instead.
"""
TURNS = 16
FULL_READS_BEFORE_SPLICE = 4
_SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK
RESET_ON_CLOSE = struct.pack("ii", 1, 0)
READ_OR_GONE = READ | GONE
READ_AND_WRITE = READ | WRITE
SAMPLE_BYTES = 2048
read, write = os.read, os.write


class SplicePipePool:
    def __init__(self) -> None:
        self._free: list[tuple[int, int]] = []
        self._pipe_count = 0

    def acquire(self) -> tuple[int, int] | None:
        """Return an empty pipe, or None if the limit is reached or the process is out of descriptors."""
        if self._free:
            return self._free.pop()
        if self._pipe_count >= PIPES_MAX:
            return None
        try:
            reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            return None
        self._pipe_count += 1
        try:
            fcntl.fcntl(writer, portable.F_SETPIPE_SZ, PIPE_BYTES)
        except PermissionError:
            return reader, writer  # The user's pipe memory limit is exceeded, so keep the default size.
        return reader, writer

    def release(self, pipe: tuple[int, int], *, is_empty: bool) -> None:
        """Keep an empty pipe for reuse, or close a pipe that still contains data."""
        if is_empty:
            self._free.append(pipe)
            return
        self._pipe_count -= 1
        os.close(pipe[0])
        os.close(pipe[1])

    def close(self) -> None:
        while self._free:
            self.release(self._free.pop(), is_empty=False)


class SharedWorkerResources:
    """Resources that all connections of a worker share."""

    def __init__(self, loop: EpollEventLoop) -> None:
        self.loop = loop
        self.pipes = SplicePipePool()
        self.buffer = bytearray(CHUNK_BYTES)
        self.view = memoryview(self.buffer)
        self.tls_view = memoryview(bytearray(TLS_CHUNK_BYTES))


class RelaySocket(Protocol):
    """The socket interface that ``RelayEndpoint`` uses to relay data."""

    def recv_into(self, buffer: memoryview) -> int:
        """Read the available data. Return 0 at EOF."""

    def send(self, data: memoryview | bytes) -> int:
        """Write some of the data and return the number of bytes written."""

    def shutdown(self, how: int) -> None:
        """Close the sending direction."""

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        """Set a socket option."""

    def fileno(self) -> int:
        """Return the descriptor."""

    def close(self) -> None:
        """Close the socket."""


class RelayCallbacks(Protocol):
    def over(self) -> None:
        """Handle the closing of both sockets."""


class RelayEndpoint:
    """One end of an established connection. Data read from it is written to ``peer``."""

    __slots__ = (
        "_fd",
        "_full_reads",
        "_is_raw",
        "_owner",
        "_pending",
        "_pipe",
        "_piped",
        "_shared",
        "_shut",
        "_sock",
        "_tls",
        "bytes_transferred",
        "can_use_fast_path",
        "dead",
        "ended",
        "on_first_read",
        "peer",
        "peer_gone",
    )

    peer: RelayEndpoint

    def __init__(
        self, sock: RelaySocket, shared: SharedWorkerResources, owner: RelayCallbacks, *, is_raw: bool
    ) -> None:
        """``is_raw`` means that neither end uses TLS, so data can be transferred directly between the descriptors."""
        self._sock = sock
        self._tls = sock if isinstance(sock, TlsSocket) else None
        self._is_raw = is_raw
        self._fd = sock.fileno()
        self._shared = shared
        self._owner = owner
        self._pending: memoryview | None = None
        self._pipe: tuple[int, int] | None = None
        self._piped = 0
        self._full_reads = 0
        self._shut = False
        """Whether EOF was propagated to the peer."""
        self.ended = False
        """Whether this side has reached EOF."""
        self.peer_gone = False
        """Whether epoll reported that this side closed the connection. If so, reads continue until EOF.

        Otherwise, reading stops after a read that doesn't fill the buffer.
        """
        self.dead = False
        self.can_use_fast_path = is_raw
        """Whether ``on_event`` can forward data with a single read and write.

        This requires that nothing is buffered, no bulk transfer is active, and ``on_first_read`` isn't set.
        """
        self.bytes_transferred = 0
        """The number of bytes forwarded from this side to the peer."""
        self.on_first_read: Callable[[bytes | None], None] | None = None
        """Until it is cleared, receives the start of each read: empty at EOF, None after an error. Not if ``is_raw``."""

    def queue_initial_bytes(self, data: bytes) -> None:
        """Queue bytes from the gateway to send to the peer before any relayed data.

        They aren't counted in ``bytes_transferred``.
        """
        self._pending = memoryview(data)
        self.can_use_fast_path = False
        self.bytes_transferred -= len(data)

    def on_event(self, events: int) -> None:
        """Handle epoll events for this socket.

        Most requests and responses need only one small read and one complete write, so this method handles that case
        inline for speed.
        """
        if events != READ_AND_WRITE or not self.can_use_fast_path or not self.peer.can_use_fast_path:
            self._handle_event_slow_path(events)
            return
        tls, peer = self._tls, self.peer
        try:
            data = read(self._fd, RECORD_BYTES_MAX) if tls is None else tls.recv(RECORD_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            self._on_socket_error()
            return
        try:
            # Never send empty data, because an empty frame closes a connection between gateways.
            sent = (write(peer._fd, data) if peer._tls is None else peer._sock.send(data)) if data else 0
        except OSError:
            sent = 0  # Buffer the data. The next write shows whether the error is permanent.
        self.bytes_transferred += sent
        if 0 < sent == len(data) < RECORD_BYTES_MAX and (tls is None or not tls.has_unread_data()):
            return
        self.ended = not data
        if sent < len(data):
            self._pending = memoryview(data)[sent:]
        self.forward_to_peer()

    def _handle_event_slow_path(self, events: int) -> None:
        if self.dead:
            return
        if events & GONE:
            self.peer_gone = True
        if events & READ_OR_GONE:
            self.forward_to_peer()
        if events & WRITE and not self.dead:
            peer = self.peer
            if peer._pending is not None or peer._piped or (peer.ended and not peer._shut):
                peer.forward_to_peer()

    def forward_to_peer(self) -> None:
        """Move bytes from this side to the peer until a read or write would block."""
        if self.dead:
            return
        self.can_use_fast_path = False
        tls_limit = self.bytes_transferred + TLS_CHUNK_BYTES
        try:
            for _ in range(TURNS):
                if self._pending is not None or self._piped:
                    self._write_pending()
                elif self.ended:
                    self._propagate_eof()
                    return
                elif self._full_reads >= FULL_READS_BEFORE_SPLICE:
                    self._splice_into_pipe()
                elif not self._is_raw and self.bytes_transferred >= tls_limit:
                    break
                elif not self._copy_to_peer():
                    self.can_use_fast_path = self._is_raw
                    return
        except BlockingIOError:
            if self._pipe is not None and not self._piped:
                self._return_pipe_to_pool()
            is_busy = self._pending is not None or self._piped or self._full_reads or self.ended
            self.can_use_fast_path = not is_busy and self.on_first_read is None
            return
        except OSError:
            self._on_socket_error()
            return
        self._shared.loop.call_soon(self.forward_to_peer)

    def abort(self) -> None:
        """Close both directions immediately, and reset each socket that is still open."""
        for side in (self, self.peer):
            if not side.dead:
                side._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        self.close_gracefully()

    def close_gracefully(self) -> None:
        """Close both directions gracefully, so that both ends see a normal EOF."""
        peer = self.peer
        for side in (self, peer):
            if not side.dead:
                side._release_resources()
        self._owner.over()
        del self.peer, peer.peer  # Break the reference cycle, so that both sides are freed immediately.

    def _copy_to_peer(self) -> bool:
        """Read once and forward the data. Return False if there is nothing more to read until the next epoll event."""
        sock, view = self._sock, self._shared.view if self._is_raw else self._shared.tls_view
        count = sock.recv_frames_into(view) if isinstance(sock, FramedTlsSocket) else sock.recv_into(view)
        if self.on_first_read is not None:
            self.on_first_read(view[: min(count, SAMPLE_BYTES)].tobytes())
        if count == 0:
            self.ended = True
            return True
        view = view[:count]
        try:
            sent = self.peer._sock.send(view)
        except OSError:
            sent = 0  # Buffer the data. The next write shows whether the error is permanent.
        self.bytes_transferred += sent
        if sent < count:
            self._pending = memoryview(bytes(view[sent:]))
        if count == CHUNK_BYTES:
            self._full_reads += self._is_raw
            return True
        self._full_reads = 0
        return sent < count or self.peer_gone or not self._is_raw

    def _splice_into_pipe(self) -> None:
        """Move up to one pipe's capacity from the socket into the pipe, without leaving the kernel."""
        if self._pipe is None:
            self._pipe = self._shared.pipes.acquire()
            if self._pipe is None:
                self._full_reads = 0
                return
        count = os.splice(self._sock.fileno(), self._pipe[1], PIPE_BYTES, flags=_SPLICE_FLAGS)
        if count == 0:
            self.ended = True
        self._piped = count
        if count >= CHUNK_BYTES:
            self._full_reads = 2 * FULL_READS_BEFORE_SPLICE
        else:
            self._full_reads -= 1

    def _write_pending(self) -> None:
        if self._pending is not None:
            sent = self.peer._sock.send(self._pending)
            self.bytes_transferred += sent
            self._pending = self._pending[sent:] if sent < len(self._pending) else None
            return
        assert self._pipe is not None, "piped bytes are in a pipe"
        sent = os.splice(self._pipe[0], self.peer._sock.fileno(), self._piped, flags=_SPLICE_FLAGS)
        self.bytes_transferred += sent
        self._piped -= sent
        if not self._piped and self._full_reads < FULL_READS_BEFORE_SPLICE:
            self._return_pipe_to_pool()

    def _propagate_eof(self) -> None:
        if self._shut:
            return
        if self._pipe is not None:
            self._return_pipe_to_pool()
        if not self.peer._shut or not self._is_raw:
            self.peer._sock.shutdown(socket.SHUT_WR)
        self._shut = True
        if self.peer._shut:
            self.close_gracefully()

    def _on_socket_error(self) -> None:
        """Handle a socket error.

        It isn't treated as a failure if the peer had finished sending before it disconnected.
        """
        if self.on_first_read is not None:
            self.on_first_read(None)
        peer_failed = self.ended or self._pending is not None or self._piped
        if peer_failed and self.peer._shut:
            self.close_gracefully()
            return
        if peer_failed:
            self.peer._forward_remaining_data()
        self.abort()

    def _forward_remaining_data(self) -> None:
        """Forward the data that this side sent before it disconnected, as far as possible without blocking."""
        self.peer_gone = True
        with suppress(OSError):
            for _ in range(TURNS):
                if self._pending is not None or self._piped:
                    self._write_pending()
                elif self.ended:
                    return
                else:
                    self._copy_to_peer()

    def _return_pipe_to_pool(self) -> None:
        assert self._pipe is not None, "there is a pipe to return"
        self._shared.pipes.release(self._pipe, is_empty=not self._piped)
        self._pipe = None

    def _release_resources(self) -> None:
        self.dead = True
        self.can_use_fast_path = False
        if self._pipe is not None:
            self._return_pipe_to_pool()
        self._pending = None
        self._shared.loop.close_later(self._sock)
