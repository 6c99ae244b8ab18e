"""Carries any number of socket connections over one pair of pipes, which are ssh's standard input and output.

Both ends use ``Multiplexer``. This file is also the script that runs on the manager's host, so it uses only the
standard library of Python 3.7. The script reads the path of the control socket as one line, connects each new channel
to that socket, and exits when its input closes.

Nothing is queued: a connection whose reader stalls blocks the other connections of the same command.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import IO

CHUNK_BYTES_MAX = 256 << 10
CHANNELS_MAX = 256
"""Further connections are closed immediately."""
NO_NODE = "no node is responding"
DENIED = "the user has no permission to use the control socket, and cannot run sudo without a password"
_OPEN, _DATA, _CLOSE, _REJECT = range(4)
_HEADER = struct.Struct("!BII")
"""A frame's kind, channel number, and payload length. The payload of ``_REJECT`` is the reason."""


class Multiplexer:
    """One end of the relay."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader, self._writer = reader, writer
        self._write_lock, self._delivery_lock = threading.Lock(), threading.Lock()
        self._channels: dict[int, socket.socket] = {}
        self._last_number = 0

    def open_channel(self, connection: socket.socket) -> None:
        """Relay a local connection to the remote socket. Only one thread may call this method."""
        if len(self._channels) >= CHANNELS_MAX:
            connection.close()
            return
        self._last_number += 1
        self._channels[self._last_number] = connection
        self._send(_OPEN, self._last_number)
        self._start_forwarding(self._last_number, connection)

    def run(self, path: str = "", on_rejection: Callable[[str], None] = lambda _: None) -> None:
        """Deliver frames until the input closes or is corrupt. The remote end connects new channels to ``path``."""
        while True:
            header = self._reader.read(_HEADER.size)
            if len(header) < _HEADER.size:
                break
            kind, number, length = _HEADER.unpack(header)
            if kind > _REJECT or length > CHUNK_BYTES_MAX:
                break
            payload = self._reader.read(length)
            if kind == _OPEN and path:
                self._connect(number, path)
            elif kind == _DATA:
                with self._delivery_lock, suppress(KeyError, OSError):  # The connection has closed at this end.
                    self._channels[number].sendall(payload)
            else:
                if kind == _REJECT:
                    on_rejection(payload.decode(errors="replace"))
                self._shut_down(number)
        for number in list(self._channels):
            self._shut_down(number)

    def _connect(self, number: int, path: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.connect(path)
        except OSError as error:
            connection.close()
            self._send(_REJECT, number, (DENIED if isinstance(error, PermissionError) else NO_NODE).encode())
            return
        self._channels[number] = connection
        self._start_forwarding(number, connection)

    def _start_forwarding(self, number: int, connection: socket.socket) -> None:
        threading.Thread(target=self._forward, args=(number, connection), daemon=True).start()

    def _forward(self, number: int, connection: socket.socket) -> None:
        with suppress(OSError):
            for data in iter(lambda: connection.recv(CHUNK_BYTES_MAX), b""):
                if not self._send(_DATA, number, data):
                    break
        del self._channels[number]
        self._send(_CLOSE, number)
        # Shut down first, which interrupts a write in ``run``, so that the descriptor isn't reused during that write.
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        with self._delivery_lock:
            connection.close()

    def _shut_down(self, number: int) -> None:
        with self._delivery_lock, suppress(KeyError, OSError):
            self._channels[number].shutdown(socket.SHUT_RDWR)

    def _send(self, kind: int, number: int, payload: bytes = b"") -> bool:
        """Send a frame, and return whether the pipe is still open."""
        try:
            with self._write_lock:
                self._writer.write(_HEADER.pack(kind, number, len(payload)) + payload)
                self._writer.flush()
        except (OSError, ValueError):
            return False
        return True


if __name__ == "__main__":
    control_socket = os.fsdecode(sys.stdin.buffer.readline().rstrip(b"\n"))
    Multiplexer(sys.stdin.buffer, sys.stdout.buffer).run(control_socket)
    os._exit(0)  # A normal exit would wait for the lock on standard output, which a forwarding thread may hold.
