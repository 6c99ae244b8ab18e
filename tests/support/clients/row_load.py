"""PostgreSQL clients that commit numbered rows, and record every acknowledgment and failure."""

from __future__ import annotations

import itertools
import socket
import struct
import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from types import TracebackType
from typing import Self

from tests.support.waiting import scaled, wait_until

TIMEOUT_S = 30.0
PAUSE_S = 0.05
STARTUP = struct.pack("!I", 3 << 16) + b"user\0postgres\0\0"


class PostgresConnection:
    """A connection to a server with trust authentication. It never retries, and every failure is an OSError."""

    def __init__(self, address: str, port: int) -> None:
        self._socket = socket.create_connection((address, port), timeout=scaled(TIMEOUT_S))
        self._reader = self._socket.makefile("rb")
        try:
            self._exchange(b"", STARTUP)
        except OSError:
            self.close()
            raise

    def query(self, statement: str) -> list[str]:
        """Run and commit a statement that returns at most one column, and return its values."""
        return self._exchange(b"Q", statement.encode() + b"\0")

    def close(self) -> None:
        self._reader.close()
        self._socket.close()

    def _exchange(self, kind: bytes, body: bytes) -> list[str]:
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        values: list[str] = []
        while True:
            kind, length = struct.unpack("!cI", self._read(5))
            body = self._read(length - 4)
            if kind == b"Z":
                return values
            if kind == b"E":
                raise OSError(body.replace(b"\0", b" ").decode())
            if kind == b"D":
                values.append(body[6:].decode())

    def _read(self, size: int) -> bytes:
        if len(data := self._reader.read(size)) < size:
            raise ConnectionError("the server closed the connection")
        return data


class RowLoad:
    """Two writers per address: one opens a connection for each row, and one keeps its connection until it fails."""

    def __init__(self, addresses: Sequence[str], port: int, *, pause_s: float = PAUSE_S) -> None:
        self._addresses, self._port, self._pause_s = addresses, port, pause_s
        self.acknowledged: set[int] = set()
        self.connection_count = 0
        self.failures: list[str] = []
        """The connections that failed before their first commit."""
        self.resets: list[str] = []
        """The persistent connections that failed after a commit."""
        self._attempts: Counter[tuple[str, bool]] = Counter()
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._writers = list(itertools.product(addresses, (True, False)))
        self._threads = [threading.Thread(target=self._run_writer, args=each, daemon=True) for each in self._writers]

    def __enter__(self) -> Self:
        # A service can converge before its task listens, and before every gateway has its route.
        for address in self._addresses:
            wait_until(partial(self._accepts_connections, address), f"PostgreSQL accepts connections at {address}")
        self._query("create table numbers (number bigint primary key)")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(scaled(TIMEOUT_S) + 1)

    def wait_for_writers(self) -> None:
        """Wait until every writer has started and finished another attempt."""
        with self._lock:
            before = self._attempts.copy()
        wait_until(lambda: all(self._attempts[each] >= before[each] + 2 for each in self._writers), "all writers write")

    def find_lost_rows(self) -> set[int]:
        """Return the acknowledged rows that the table lacks. Call this after the writers have stopped."""
        return self.acknowledged - set(map(int, self._query("select number from numbers")))

    def _query(self, statement: str) -> list[str]:
        with closing(PostgresConnection(self._addresses[0], self._port)) as connection:
            return connection.query(statement)

    def _accepts_connections(self, address: str) -> bool:
        try:
            PostgresConnection(address, self._port).close()
        except OSError:
            return False
        return True

    def _run_writer(self, address: str, is_persistent: bool) -> None:
        while not self._stopping.wait(self._pause_s):
            with self._lock:
                self.connection_count += 1
            errors = self.failures
            try:
                with closing(PostgresConnection(address, self._port)) as connection:
                    self._commit_row(connection, address, is_persistent)
                    errors = self.resets
                    while is_persistent and not self._stopping.wait(self._pause_s):
                        self._commit_row(connection, address, is_persistent)
            except OSError as error:
                with self._lock:
                    errors.append(f"{address} PostgreSQL connection: {type(error).__name__} {error}")
                    self._attempts[address, is_persistent] += 1

    def _commit_row(self, connection: PostgresConnection, address: str, is_persistent: bool) -> None:
        number = next(self._numbers)
        connection.query(f"insert into numbers values ({number})")
        with self._lock:
            self.acknowledged.add(number)
            self._attempts[address, is_persistent] += 1
