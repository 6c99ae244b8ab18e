"""The node's access log, with one JSON line for each request that ``access-log`` or ``logs --requests`` selects.

All workers write to the same file. Writes happen in a thread, so that a slow disk never delays a client.

Invariants:
- Query strings are never logged, and Host is the only header that is logged.
- At most ``WAITING_BYTES_MAX`` bytes are buffered. Further lines are dropped, and their count is logged.
- The current file and the rotated file together never exceed twice ``FILE_BYTES_MAX``.
"""

from __future__ import annotations

import fcntl
import json
import os
import threading
from datetime import UTC, datetime
from pathlib import Path
from queue import SimpleQueue

from swarmbus.gateway.plane.transport.loop import EpollEventLoop

FILE_BYTES_MAX = 32 << 20
WAITING_BYTES_MAX = 1 << 20
TEXT_LENGTH_MAX = 1024
"""Longer paths and hostnames are truncated."""
WRITE_EVERY_S = 0.25
FLUSH_TIMEOUT_S = 1.0


class AccessLog:
    def __init__(self, loop: EpollEventLoop, path: Path | str) -> None:
        self._loop = loop
        self._path = Path(path)
        self._lines: list[str] = []
        self._length = 0
        self._dropped = 0
        """The number of log lines that were dropped since the last write."""
        self._is_due = False
        self._batches: SimpleQueue[str] = SimpleQueue()
        self._is_idle = threading.Event()
        self._is_idle.set()
        self._writer: threading.Thread | None = None

    def add(self, fields: dict[str, object]) -> None:
        """Queue a line with the current time followed by ``fields``. Long strings are truncated."""
        if self._length >= WAITING_BYTES_MAX:
            self._dropped += 1
            return
        now = datetime.fromtimestamp(self._loop.clock.wall(), UTC).isoformat(timespec="milliseconds")
        truncated = {name: each[:TEXT_LENGTH_MAX] if isinstance(each, str) else each for name, each in fields.items()}
        line = json.dumps({"time": now, **truncated}) + "\n"
        self._lines.append(line)
        self._length += len(line)
        if not self._is_due:
            self._is_due = True
            self._loop.call_later(WRITE_EVERY_S, self._flush_to_writer_thread)

    def close(self) -> None:
        """Flush the remaining lines. Each wait for the writer thread is limited to ``FLUSH_TIMEOUT_S``."""
        if self._is_idle.wait(FLUSH_TIMEOUT_S):
            self._flush_to_writer_thread()
            self._is_idle.wait(FLUSH_TIMEOUT_S)

    def _flush_to_writer_thread(self) -> None:
        """Pass the buffered lines to the writer thread, or retry later if it is busy."""
        self._is_due = False
        if not self._lines:
            return
        if not self._is_idle.is_set():
            self._is_due = True
            self._loop.call_later(WRITE_EVERY_S, self._flush_to_writer_thread)
            return
        if self._dropped:
            self._lines.append(json.dumps({"requests_not_written": self._dropped}) + "\n")
        if self._writer is None:
            self._writer = threading.Thread(target=self._writer_loop, name="access-log", daemon=True)
            self._writer.start()
        self._is_idle.clear()
        self._batches.put("".join(self._lines))
        self._lines, self._length, self._dropped = [], 0, 0

    def _writer_loop(self) -> None:
        while True:
            lines = self._batches.get()
            try:
                append_with_rotation(self._path, lines.encode())
            except OSError:
                self._dropped += lines.count("\n")
            self._is_idle.set()


def append_with_rotation(path: Path, lines: bytes, bytes_max: int = FILE_BYTES_MAX) -> None:
    """Append to a file that other processes also write, and rotate it when it is full. Raises OSError."""
    while True:
        file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            size = os.fstat(file).st_size
            if not _is_same_file(path, file):
                continue  # Another worker rotated the file, so reopen it.
            if size and size + len(lines) > bytes_max:
                path.replace(path.with_name(f"{path.name}.1"))
                continue
            os.write(file, lines)
            return
        finally:
            os.close(file)


def _is_same_file(path: Path, file: int) -> bool:
    try:
        return os.path.samestat(os.stat(path), os.fstat(file))
    except FileNotFoundError:
        return False
