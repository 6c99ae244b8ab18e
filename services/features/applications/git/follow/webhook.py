"""Receives webhooks from a gateway. A request only triggers a poll, so its content is never parsed or stored."""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Final

import h11

from swarmbus.kit.runtime.telemetry.http_server import read_next_http_event

TIMEOUT_S: Final = 10.0
CONNECTIONS_MAX: Final = 32


class WebhookReceiver:
    def __init__(self, trigger: Callable[[], None]) -> None:
        self.secret = b""
        self._trigger = trigger
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, h11.ProtocolError):
            if not self._slots.locked():
                async with self._slots, asyncio.timeout(TIMEOUT_S):
                    status = await self._handle(reader)
                    head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                    writer.write(head.encode())
                    await writer.drain()

    async def _handle(self, reader: asyncio.StreamReader) -> HTTPStatus:
        http = h11.Connection(h11.SERVER)
        if not isinstance(request := await read_next_http_event(http, reader), h11.Request):
            return HTTPStatus.BAD_REQUEST
        headers, mac = dict(request.headers), hmac.new(secret := self.secret, digestmod="sha256")
        while isinstance(event := await read_next_http_event(http, reader), h11.Data):
            mac.update(event.data)
        if request.method != b"POST":
            return HTTPStatus.METHOD_NOT_ALLOWED
        digest = mac.hexdigest().encode()
        proofs = {b"x-hub-signature-256": b"sha256=" + digest, b"x-gitea-signature": digest, b"x-gitlab-token": secret}
        if not secret or not any(hmac.compare_digest(headers.get(name, b""), x) for name, x in proofs.items()):
            return HTTPStatus.FORBIDDEN
        self._trigger()
        return HTTPStatus.OK
