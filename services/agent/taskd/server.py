"""The Unix socket server of taskd, the daemon that supervises native process tasks.

It passes requests to the daemon, and buffers a bounded amount of responses.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress

from swarmbus.agent.taskd.loop import READ, WRITE, EpollEventLoop
from swarmbus.agent.taskd.records import Json, MalformedRecord
from swarmbus.agent.taskd.wire import INVALID, FrameDecoder, encode_frame

_BACKLOG = 64
_READ_BYTES = 256 << 10
_UNSENT_BYTES_MAX = 8 << 20
"""Maximum unsent response data per client. A client that exceeds it is disconnected, and then repeats its requests."""
_FLUSH_S = 2.0


class Connection:
    def __init__(
        self, loop: EpollEventLoop, sock: socket.socket, on_request: OnRequest, on_close: Callable[[Connection], None]
    ) -> None:
        self.open = True
        self._loop = loop
        self._socket = sock
        self._on_request = on_request
        self._on_close = on_close
        self._unpacker = FrameDecoder()
        self._unsent = bytearray()
        sock.setblocking(False)
        loop.watch_fd(sock.fileno(), READ, self._on_socket_events)

    def send_result(self, seq: object, result: Json) -> None:
        self.send({"seq": seq, "result": result})

    def send_error(self, seq: object, kind: str, message: str) -> None:
        self.send({"seq": seq, "error": {"kind": kind, "message": message}})

    def send(self, message: Json) -> None:
        """Send a message, buffering it if the client isn't reading. Does nothing on a closed connection."""
        if not self.open:
            return
        self._unsent += encode_frame(message)
        self._write()
        if len(self._unsent) > _UNSENT_BYTES_MAX:
            self.close()

    def flush(self) -> None:
        """Briefly wait for the client to read the buffered data. Called before the process exits or re-executes."""
        if self.open and self._unsent:
            with suppress(OSError):
                self._socket.settimeout(_FLUSH_S)
                self._socket.sendall(self._unsent)

    def close(self) -> None:
        """Close the connection; idempotent."""
        if self.open:
            self.open = False
            self._loop.unwatch_fd(self._socket.fileno())
            self._socket.close()
            self._on_close(self)

    def _on_socket_events(self, events: int) -> None:
        if events & WRITE:
            self._write()
        if self.open and events & ~WRITE:
            self._read()

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.close()
            return
        try:
            requests = self._unpacker.feed(data)
        except MalformedRecord as error:
            self.send_error(None, INVALID, str(error))
            self.close()
            return
        for request in requests:
            self._on_request(self, request)

    def _write(self) -> None:
        try:
            sent = self._socket.send(self._unsent) if self._unsent else 0
        except BlockingIOError:
            sent = 0
        except OSError:
            self.close()
            return
        del self._unsent[:sent]
        self._loop.modify_fd_events(self._socket.fileno(), READ | WRITE if self._unsent else READ)


OnRequest = Callable[[Connection, Json], None]


class Server:
    """Accepts connections and tracks the connected clients."""

    def __init__(
        self, loop: EpollEventLoop, listener: socket.socket, on_request: OnRequest, on_leave: Callable[[], None]
    ) -> None:
        self.connections: list[Connection] = []
        self.listener = listener
        self._loop = loop
        self._on_request = on_request
        self._on_leave = on_leave
        listener.setblocking(False)
        loop.watch_fd(listener.fileno(), READ, self._on_connection)

    @classmethod
    def bind(cls, path: str) -> socket.socket:
        """Create a listening socket that only taskd's user can access, replacing any existing one.

        The caller must hold the lock on the tasks directory, so that no other taskd is using the socket.
        """
        with suppress(FileNotFoundError):
            os.unlink(path)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        old = os.umask(0o177)
        try:
            listener.bind(path)
        finally:
            os.umask(old)
        listener.listen(_BACKLOG)
        return listener

    def flush(self) -> None:
        """Flush all connections, on a best-effort basis."""
        for connection in list(self.connections):
            connection.flush()

    def _on_connection(self, _: int) -> None:
        try:
            sock, _address = self.listener.accept()
        except OSError:
            # Ignore the error. Either the client disconnected, or taskd is out of file descriptors and the client
            # retries.
            return
        self.connections.append(Connection(self._loop, sock, self._on_request, self._on_connection_closed))

    def _on_connection_closed(self, connection: Connection) -> None:
        self.connections.remove(connection)
        self._on_leave()
