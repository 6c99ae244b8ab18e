"""Two-way I/O with a process in a container, over an HTTP connection that Docker Engine upgrades to a raw stream.

This module connects directly to the engine's local socket instead of using the docker package. The package reads such a
response through a buffer that can lose the first output, and it needs a thread for each session.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Self

import msgspec

from swarmbus.agent.drivers.api import DriverError, Temporary
from swarmbus.kit.errors import AlreadyExists, NotFound
from swarmbus.kit.model.states import LogStream

HEAD_BYTES_MAX = 64 << 10
CHUNK_BYTES_MAX = 64 << 10
_STREAMS = {1: LogStream.STDOUT, 2: LogStream.STDERR}
_HEADER_BYTES = 8


class EngineError(DriverError):
    """The engine rejected a request. The message comes from the engine."""


class RegistryTimeout(EngineError):
    """An image registry didn't respond to the engine in time."""


class _EngineErrorBody(msgspec.Struct):
    message: str = ""


class DockerAttachStream:
    """An open exec or attach stream. Read from ``output``; ``write`` waits while the process isn't reading."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, terminal: bool) -> None:
        self._reader = reader
        self._writer = writer
        self._terminal = terminal

    @classmethod
    async def open(cls, socket: str, path: str, body: Mapping[str, object], *, terminal: bool) -> Self:
        """Open the stream. Raises NotFound, AlreadyExists (HTTP 409), EngineError, or Temporary."""
        try:
            reader, writer = await asyncio.open_unix_connection(socket, limit=HEAD_BYTES_MAX)
        except OSError as error:
            raise Temporary(f"the Docker engine at {socket} is not responding: {error.strerror or error}") from error
        try:
            await _send_upgrade_request(reader, writer, path, msgspec.json.encode(body))
        except (OSError, EOFError, asyncio.LimitOverrunError, ValueError) as error:
            writer.transport.abort()
            raise Temporary(f"the connection to the Docker engine at {socket} failed: {error}") from error
        except BaseException:
            writer.transport.abort()
            raise
        return cls(reader, writer, terminal=terminal)

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Yield the process's output until it exits or the engine disconnects."""
        try:
            if self._terminal:
                while data := await self._reader.read(CHUNK_BYTES_MAX):
                    yield LogStream.STDOUT, data
                return
            while True:
                header = await self._reader.readexactly(_HEADER_BYTES)
                remaining = int.from_bytes(header[4:], "big")
                while remaining:
                    data = await self._reader.read(min(remaining, CHUNK_BYTES_MAX))
                    if not data:
                        return
                    remaining -= len(data)
                    yield _STREAMS.get(header[0], LogStream.STDOUT), data
        except OSError, EOFError:
            return

    async def write(self, data: bytes) -> None:
        """Write to the process's standard input. If the connection is closed, the data is discarded."""
        try:
            self._writer.write(data)
            await self._writer.drain()
        except OSError:
            return

    def close_input(self) -> None:
        if self._writer.can_write_eof() and not self._writer.is_closing():
            self._writer.write_eof()

    def close(self) -> None:
        self._writer.transport.abort()


async def _send_upgrade_request(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str, body: bytes
) -> None:
    head = (
        f"POST {path} HTTP/1.1",
        "Host: docker",
        "Connection: Upgrade",
        "Upgrade: tcp",
        "Content-Type: application/json",
        f"Content-Length: {len(body)}",
    )
    writer.write("\r\n".join((*head, "", "")).encode() + body)
    await writer.drain()
    response = await reader.readuntil(b"\r\n\r\n")
    status, *lines = response.decode("latin-1").split("\r\n")
    code = int(status.split(" ")[1])
    if code in {101, 200}:
        return
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    size = min(int(headers.get("content-length", "0")), HEAD_BYTES_MAX)
    text = await reader.readexactly(size)
    try:
        message = msgspec.json.decode(text, type=_EngineErrorBody).message
    except msgspec.DecodeError:
        message = text.decode(errors="replace").strip()
    error = {404: NotFound, 409: AlreadyExists}.get(code, EngineError)
    raise error(message or status)
