"""Reads one service's requests from the access log that the node's gateway writes."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

import msgspec

from swarmbus.agent.drivers.api import Line
from swarmbus.agent.shell.log_reading import Batches
from swarmbus.kit.messages.logs import REQUESTS_MAX, LogOptions
from swarmbus.kit.model.states import LogStream

READ_BYTES = 256 << 10
POLL_INTERVAL_S = 0.25
_PLAIN_VALUE = re.compile(r"[!#-\[\]-~]+")


class _Entry(msgspec.Struct):
    time: datetime
    service_id: str
    client: str
    method: str
    host: str
    path: str
    status: int
    duration_s: float
    task: str
    broke_off: bool = False


async def read_request_log(path: Path, service_id: str, options: LogOptions) -> Batches:
    """Yield up to ``REQUESTS_MAX`` recorded requests, and with ``follow``, all later ones. Raises OSError."""
    last: deque[Line] = deque(maxlen=options.tail if 0 <= options.tail < REQUESTS_MAX else REQUESTS_MAX)
    with closing(_RotatedFile(path)) as file:
        while True:
            data = await asyncio.to_thread(file.read_lines)
            last.extend(_parse_lines(data, service_id, options.since) if options.tail else ())
            if file.is_at_end:
                break
        if last:
            yield tuple(last)
        while options.follow:
            await asyncio.sleep(POLL_INTERVAL_S * file.is_at_end)
            if lines := tuple(_parse_lines(await asyncio.to_thread(file.read_lines), service_id, options.since)):
                yield lines


class _RotatedFile:
    """Reads the rotated file and then the current one, and continues after further rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO | None = None
        self._partial = b""
        self.is_at_end = False
        with suppress(FileNotFoundError):
            self._file = path.with_name(f"{path.name}.1").open("rb")

    def read_lines(self) -> bytes:
        """Return the next complete lines. Blocks."""
        is_replaced = False
        with suppress(FileNotFoundError):  # Check before reading, because a replaced file no longer grows.
            current = self._path.stat()
            is_replaced = self._file is None or not os.path.samestat(current, os.fstat(self._file.fileno()))
        data = b"" if self._file is None else self._file.read(READ_BYTES)
        self.is_at_end = len(data) < READ_BYTES and not is_replaced
        if is_replaced and not data:
            self.close()
            with suppress(FileNotFoundError):
                self._file = self._path.open("rb")
        lines, _, self._partial = (self._partial[:READ_BYTES] + data).rpartition(b"\n")
        return lines

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file, self._partial = None, b""


def _parse_lines(data: bytes, service_id: str, since: float) -> Iterator[Line]:
    wanted = service_id.encode()
    for text in (each for each in data.split(b"\n") if wanted in each):
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # A full disk can leave half a line.
            entry = msgspec.json.decode(text, type=_Entry)
            if entry.service_id == service_id and entry.time.timestamp() >= since:
                yield Line(timestamp=entry.time.timestamp(), stream=LogStream.STDOUT, data=_format_entry(entry))


def _format_entry(entry: _Entry) -> bytes:
    """Return a line in logfmt. It is printable ASCII, whatever the client sent."""
    fields = {
        "method": entry.method,
        "host": entry.host,
        "path": entry.path,
        "status": str(entry.status),
        "duration": f"{entry.duration_s * 1000:.0f}ms",
        "task": entry.task,
        "client": entry.client,
        **({"interrupted": "true"} if entry.broke_off else {}),
    }
    return " ".join(
        f"{name}={x if _PLAIN_VALUE.fullmatch(x) else json.dumps(x)}" for name, x in fields.items()
    ).encode()
