"""A minimal PostgreSQL client for the server's own Unix socket: simple queries and COPY, without authentication.

swarmbus has no database driver, and psql must not read a dump: it would run the dump's meta-commands, such as ``\\!``,
next to the superuser's socket.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, Self

from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import SUPERUSER
from swarmbus.kit.errors import SwarmError, Unavailable

_PROTOCOL_VERSION: Final = 3 << 16
_TRANSACTION_TIMEOUT_SINCE: Final = 17
_SESSION_SETTINGS: Final = {
    "search_path": "pg_catalog,pg_temp",
    "role": "none",
    "client_encoding": "UTF8",
    "standard_conforming_strings": "on",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    "exit_on_error": "off",
    "local_preload_libraries": "",
    "synchronous_commit": "on",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_session_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
}
"""Overrides what the application can set with ALTER DATABASE. Its search path would select its own functions."""
_SUPERUSER_SETTINGS: Final = {
    "log_min_error_statement": "panic",
    "log_statement": "none",
    "log_min_duration_statement": "-1",
}
"""The log omits the superuser's statements, because some contain a password's hash."""


class SqlError(SwarmError):
    """The server rejected a statement or a connection."""

    def __init__(self, fields: Mapping[bytes, str]) -> None:
        super().__init__(": ".join(fields[key] for key in (b"M", b"D") if key in fields)[:600])
        self.state = fields.get(b"C", "")


class Result(NamedTuple):
    rows: list[list[str]]
    """NULL is an empty string."""
    tag: str
    """The last command's tag, such as ``COPY 5``."""


class Connection:
    """A session. Its methods raise SqlError, Unavailable, and OSError."""

    def __init__(
        self,
        task: ServerTask,
        database: str = "postgres",
        user: str = SUPERUSER,
        *,
        timeout_s: float | None = None,
        major_version: int = 0,
        is_local: bool = False,
    ) -> None:
        """Connect to the task's socket. ``major_version`` is for a server that doesn't have the task's version.

        With ``is_local``, commits don't wait for a standby.
        """
        self.is_in_transaction = False
        self._socket = socket.socket(socket.AF_UNIX)
        self._input = self._socket.makefile("rb")
        settings = {"user": user, "database": database, "application_name": "swarmbus", **_SESSION_SETTINGS}
        if (major_version or task.settings.major_version) >= _TRANSACTION_TIMEOUT_SINCE:
            settings["transaction_timeout"] = "0"
        if is_local:
            settings["synchronous_commit"] = "local"
        if user == SUPERUSER:
            settings |= _SUPERUSER_SETTINGS
        try:
            self._socket.settimeout(timeout_s)
            self._socket.connect(f"{task.socket_directory}/.s.PGSQL.{task.port}")
            pairs = "".join(f"{name}\0{value}\0" for name, value in settings.items())
            self._send(b"", struct.pack("!I", _PROTOCOL_VERSION) + pairs.encode() + b"\0")
            self._read_result(None)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                # Wait until the session is gone, or a shutdown that follows would log that it was terminated.
                with suppress(OSError):
                    self._send(b"X", b"")
                    self._input.read()
        finally:
            self.close()

    def execute(self, sql: str | bytes, copy_data: Iterable[bytes] | None = None) -> Result:
        """Run statements, in one transaction unless they control their own. ``copy_data`` is for COPY FROM STDIN."""
        self._send(b"Q", (sql.encode() if isinstance(sql, str) else sql) + b"\0")
        return self._read_result(copy_data)

    def fetch_column(self, sql: str | bytes) -> list[str]:
        return [row[0] for row in self.execute(sql).rows]

    def fetch_value(self, sql: str | bytes) -> str:
        """Return the first value of the result, or an empty string."""
        return next(iter(self.fetch_column(sql)), "")

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def _send(self, kind: bytes, body: bytes) -> None:
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)

    def _read(self, size: int) -> bytes:
        data = self._input.read(size)
        if len(data) < size:
            raise Unavailable("the database server closed the connection")
        return data

    def _read_result(self, copy_data: Iterable[bytes] | None) -> Result:
        rows: list[list[str]] = []
        tag, error = "", None
        while True:
            kind, size = struct.unpack("!cI", self._read(5))
            body = self._read(size - 4)
            match kind:
                case b"D":
                    rows.append(_parse_row(body))
                case b"C":
                    tag = body[:-1].decode()
                case b"E":
                    fields = {each[:1]: each[1:].decode(errors="replace") for each in body.split(b"\0")}
                    error = SqlError(fields)
                    if fields.get(b"V") != "ERROR":
                        raise error
                case b"G" if copy_data is None:
                    self._send(b"f", b"the statement has no data\0")
                case b"G":
                    for chunk in copy_data or ():
                        self._send(b"d", chunk)
                    self._send(b"c", b"")
                case b"R" if body != bytes(4):
                    raise Unavailable("the database server requires a password on its Unix socket")
                case b"Z":
                    self.is_in_transaction = body != b"I"
                    if error is not None:
                        raise error
                    return Result(rows, tag)
                case _:
                    pass  # Notices, descriptions of columns, and reports of settings have no use here.


def _parse_row(body: bytes) -> list[str]:
    values, offset = [], 2
    while offset < len(body):
        size = max(struct.unpack_from("!i", body, offset)[0], 0)
        values.append(body[offset + 4 : offset + 4 + size].decode(errors="replace"))
        offset += 4 + size
    return values


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def quote_text(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
