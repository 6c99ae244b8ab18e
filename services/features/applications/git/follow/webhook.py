"""Receives webhooks from a gateway. A request only triggers a poll, so its content is never parsed or stored."""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Final

TIMEOUT_S: Final = 10.0
CONNECTIONS_MAX: Final = 32
_READ_BYTES: Final = 1 << 16


class WebhookReceiver:
    def __init__(self, trigger: Callable[[], None]) -> None:
        self.secret = b""
        self._trigger = trigger
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
            if not self._slots.locked():
                async with self._slots, asyncio.timeout(TIMEOUT_S):
                    status = await self._handle(reader)
                    head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                    writer.write(head.encode())
                    await writer.drain()

    async def _handle(self, reader: asyncio.StreamReader) -> HTTPStatus:
        request, *lines = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (each.partition(b":") for each in lines)}
        mac = hmac.new(secret := self.secret, digestmod="sha256")
        async for chunk in _read_body(reader, headers):
            mac.update(chunk)
        if not request.startswith(b"POST "):
            return HTTPStatus.METHOD_NOT_ALLOWED
        digest = mac.hexdigest().encode()
        proofs = {b"x-hub-signature-256": b"sha256=" + digest, b"x-gitea-signature": digest, b"x-gitlab-token": secret}
        if not secret or not any(hmac.compare_digest(headers.get(name, b""), x) for name, x in proofs.items()):
            return HTTPStatus.FORBIDDEN
        self._trigger()
        return HTTPStatus.OK


async def _read_body(reader: asyncio.StreamReader, headers: Mapping[bytes, bytes]) -> AsyncIterator[bytes]:
    is_chunked = b"transfer-encoding" in headers
    while True:
        size = int(await reader.readline(), 16) if is_chunked else int(headers.get(b"content-length", 0))
        for left in range(size, 0, -_READ_BYTES):
            yield await reader.readexactly(min(left, _READ_BYTES))
        if not is_chunked or not await reader.readline() or not size:
            return
