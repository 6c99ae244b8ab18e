"""A non-blocking connection between the gateway and a data plane worker, over the Unix socket plane.sock.

Each message is a line of text and can carry a file descriptor. The worker uses this class in its epoll loop, and the
gateway uses it with asyncio.

Invariant: every received descriptor is either returned with its message or closed.
"""

from __future__ import annotations

import array
import os
import socket
from collections import deque

from swarmbus.gateway.plane.messages import LINE_BYTES_MAX, WITH_SOCKET, MalformedLine, Message, decode, encode

OUTBOX_BYTES_MAX = 64 << 20
_READ_BYTES = 1 << 16
_SOCKETS_PER_READ = 32
_DESCRIPTOR_BYTES = array.array("i").itemsize


class ChannelLost(Exception):
    """The peer disconnected or violated the protocol."""


class WorkerControlChannel:
    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock = sock
        self._outbox: deque[tuple[memoryview, int | None]] = deque()
        """Queued lines, each with the duplicated descriptor to send with it, if any."""
        self._outbox_bytes = 0
        self._inbox = bytearray()
        self._descriptors: deque[int] = deque()

    @property
    def has_pending_output(self) -> bool:
        """Whether any lines are still queued for sending."""
        return bool(self._outbox)

    def send(self, message: Message, listener: socket.socket | None = None) -> None:
        """Queue a message, with a duplicate of ``listener`` if given, and write as much as possible.

        Raises ChannelLost.
        """
        assert isinstance(message, WITH_SOCKET) == (listener is not None), "exactly these lines carry a socket"
        line = memoryview(encode(message))
        if self._outbox_bytes + len(line) > OUTBOX_BYTES_MAX:
            raise ChannelLost("the control channel's send buffer is full: the peer is not reading")
        self._outbox_bytes += len(line)
        # Use os.dup(), because socket.dup() would put every copy of the socket in blocking mode.
        duplicate_fd = os.dup(listener.fileno()) if listener is not None else None
        self._outbox.append((line, duplicate_fd))
        self.flush()

    def flush(self) -> None:
        """Write as much as possible without blocking. Raises ChannelLost."""
        while self._outbox:
            line, duplicate_fd = self._outbox[0]
            ancillary = []
            if duplicate_fd is not None:
                ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [duplicate_fd]))]
            try:
                sent = self.sock.sendmsg([line], ancillary)
            except BlockingIOError:
                return
            except OSError as error:
                raise ChannelLost(str(error)) from error
            if duplicate_fd is not None:
                os.close(duplicate_fd)
            self._outbox_bytes -= sent
            if sent == len(line):
                self._outbox.popleft()
            else:
                self._outbox[0] = (line[sent:], None)

    def receive(self) -> list[tuple[Message, socket.socket | None]]:
        """Return the complete messages received so far. Raises ChannelLost if the connection is closed."""
        data = self._read()
        self._inbox += data
        if len(self._inbox) > LINE_BYTES_MAX:
            raise ChannelLost("a line received on the control channel is too long")
        if b"\n" not in data:
            return []
        *lines, self._inbox = self._inbox.split(b"\n")
        try:
            return [self._attach_received_socket(decode(bytes(line))) for line in lines]
        except MalformedLine as error:
            raise ChannelLost(f"the control channel received a malformed line: {error}") from error

    def close(self) -> None:
        """Close the connection and all file descriptors that are still queued. Safe to call more than once."""
        self.sock.close()
        for _, duplicate_fd in self._outbox:
            if duplicate_fd is not None:
                os.close(duplicate_fd)
        self._outbox.clear()
        while self._descriptors:
            os.close(self._descriptors.popleft())

    def _read(self) -> bytes:
        try:
            data, ancillary, flags, _ = self.sock.recvmsg(
                _READ_BYTES, socket.CMSG_SPACE(_SOCKETS_PER_READ * _DESCRIPTOR_BYTES), socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return b""
        except OSError as error:
            raise ChannelLost(str(error)) from error
        for level, kind, payload in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                numbers = array.array("i")
                numbers.frombytes(payload[: len(payload) - len(payload) % _DESCRIPTOR_BYTES])
                self._descriptors.extend(numbers)
        if flags & socket.MSG_CTRUNC:
            raise ChannelLost("received file descriptors were dropped: too many open files")
        if not data:
            raise ChannelLost("the control channel was closed by peer")
        return data

    def _attach_received_socket(self, message: Message) -> tuple[Message, socket.socket | None]:
        if not isinstance(message, WITH_SOCKET):
            return message, None
        if not self._descriptors:
            raise ChannelLost(f"the control message for {message.name} arrived without its socket")
        return message, socket.socket(fileno=self._descriptors.popleft())
