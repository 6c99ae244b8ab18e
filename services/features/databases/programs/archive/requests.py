"""Passes a request from a command in the archiver's task to the archiver, and its outcome back.

A connection carries one line of JSON in each direction. If the archiver exits, the command fails.
"""

from __future__ import annotations

import select
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.databases.task_contract import Program
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import poll_blocking

SOCKET_FILE: Final = "archiver.sock"
"""Relative to the task's working directory, whose path can be too long for a socket."""
_LINE_MAX_BYTES: Final = 65536
_START_TIMEOUT_S: Final = 20.0
_IO_TIMEOUT_S: Final = 5.0
_REPLY_TIMEOUT_S: Final = 72 * 3600.0


class Request(Value):
    program: Program
    lsn: int = 0


class _Reply(Value):
    is_success: bool
    message: str


def send_request(request: Request) -> str:
    """Wait for the outcome and return its description. Raises FailedPrecondition or Unavailable."""
    with socket.socket(socket.AF_UNIX) as connection:
        if all(connection.connect_ex(SOCKET_FILE) for _ in poll_blocking(_START_TIMEOUT_S, 0.1)):
            raise Unavailable("the archiver is not running in this task")
        connection.settimeout(_REPLY_TIMEOUT_S)
        line = b""
        with suppress(ConnectionError), connection.makefile("rb") as replies:
            connection.sendall(msgspec.json.encode(request) + b"\n")
            line = replies.readline(_LINE_MAX_BYTES)
    if not line.endswith(b"\n"):
        raise Unavailable("the archiver stopped before it finished the request")
    reply = msgspec.json.decode(line, type=_Reply)
    if not reply.is_success:
        raise FailedPrecondition(reply.message)
    return reply.message


def wake_listener(*_: object) -> None:
    """Make ``RequestListener.accept`` return without a caller. Any thread can call this."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(0)
        connection.connect(SOCKET_FILE)


class Caller:
    """A command that waits for the outcome of its request."""

    def __init__(self, connection: socket.socket, request: Request) -> None:
        self._connection = connection
        self.request = request

    @property
    def is_gone(self) -> bool:
        return self._connection.fileno() < 0 or bool(select.select([self._connection], [], [], 0)[0])

    def reply(self, message: str, *, is_success: bool) -> None:
        with self._connection, suppress(OSError):  # The command may have been interrupted.
            self._connection.sendall(msgspec.json.encode(_Reply(is_success=is_success, message=message)) + b"\n")


class RequestListener:
    def __init__(self) -> None:
        Path(SOCKET_FILE).unlink(missing_ok=True)
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(SOCKET_FILE)
        Path(SOCKET_FILE).chmod(0o600)
        self._socket.listen()

    def accept(self, timeout_s: float) -> Caller | None:
        if not select.select([self._socket], [], [], timeout_s)[0]:
            return None
        connection, _ = self._socket.accept()
        connection.settimeout(_IO_TIMEOUT_S)
        try:
            with connection.makefile("rb") as lines:
                return Caller(connection, msgspec.json.decode(lines.readline(_LINE_MAX_BYTES), type=Request))
        except OSError, msgspec.DecodeError:
            connection.close()
            return None

    def close(self) -> None:
        self._socket.close()
        Path(SOCKET_FILE).unlink(missing_ok=True)
