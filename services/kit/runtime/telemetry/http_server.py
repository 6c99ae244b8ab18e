"""A minimal plain HTTP server for metrics, discovery, and debug dumps.

The supervisor and the gateway start one if the user configures an address for it.

Invariants:

- The server is read-only.
- A cross-origin page can't read it through a browser.
- A slow, malformed, or excessive client uses a limited amount of memory and time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.cross_origin import is_cross_origin
from swarmbus.kit.model.text import describe_exception, format_address
from swarmbus.kit.runtime.log import Log

if TYPE_CHECKING:
    import h11

READ_BYTES = 1 << 14
"""Size of each read, and the maximum size of a request's headers."""
REQUEST_TIMEOUT_S = 15.0
READERS_MAX = 64
PLAIN_TEXT = "text/plain; charset=utf-8"


class PageResponse(NamedTuple):
    text: str
    kind: str = PLAIN_TEXT
    status: HTTPStatus = HTTPStatus.OK


class HttpListener:
    def __init__(
        self, purpose: str, show: Callable[[str], Awaitable[PageResponse]], *, keep_alive: bool = False
    ) -> None:
        """``purpose`` names the listener in logs, ``show`` returns the page for a path, and ``enable_keepalive`` allows
        several requests per connection.
        """
        self._purpose = purpose
        self._show = show
        self._keep_alive = keep_alive
        self._log = Log(purpose)
        self._server: asyncio.Server | None = None
        self._is_on_loopback = False
        self._readers: set[asyncio.StreamWriter] = set()

    async def open(self, host: str, port: int) -> None:
        """Start listening. Raises FailedPrecondition if the address can't be bound."""
        address = format_address(host, port)
        try:
            self._server = await asyncio.start_server(self._serve_connection, host, port, limit=READ_BYTES)
        except OSError as error:
            reason = error.strerror or error
            raise FailedPrecondition(f"cannot listen on {address} for {self._purpose}: {reason}") from None
        self._is_on_loopback = all(ip_address(sock.getsockname()[0]).is_loopback for sock in self._server.sockets)
        self._log.info(f"serving {self._purpose} over HTTP", addr=address)

    @property
    def port(self) -> int:
        assert self._server is not None, "the listener must be open"
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening and close all connections. Idempotent."""
        if self._server is not None:
            self._server.close()
            self._server.abort_clients()
            await self._server.wait_closed()
            self._server = None

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        import h11  # noqa: PLC0415 - few nodes enable this listener

        if len(self._readers) >= READERS_MAX:
            writer.transport.abort()
            return
        self._readers.add(writer)
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=READ_BYTES)
        try:
            is_open = True
            while is_open:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    is_open = await self._handle_request(http, reader, writer)
        except (TimeoutError, OSError, h11.ProtocolError) as error:
            self._log.debug("client connection dropped", reason=describe_exception(error))
            writer.transport.abort()
        finally:
            self._readers.discard(writer)
            writer.close()

    async def _handle_request(
        self, http: h11.Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Handle one request. Return False if the connection should close."""
        import h11  # noqa: PLC0415

        request = await read_next_http_event(http, reader)
        if not isinstance(request, h11.Request):
            return False
        while isinstance(await read_next_http_event(http, reader), h11.Data):
            pass  # Discard the request body.
        method = request.method.decode("latin-1")
        request_headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in request.headers]
        page, status = PageResponse(""), HTTPStatus.METHOD_NOT_ALLOWED
        if is_cross_origin(method, request_headers, on_loopback=self._is_on_loopback):
            status = HTTPStatus.FORBIDDEN
        elif method in {"GET", "HEAD"}:
            page = await self._show(request.target.decode("latin-1").partition("?")[0])
            status = page.status
        body = page.text.encode()
        headers = [("Content-Type", page.kind), ("Content-Length", str(len(body)))]
        if not self._keep_alive:
            headers.append(("Connection", "close"))
        for event in (
            h11.Response(status_code=status, reason=status.phrase, headers=headers),
            h11.Data(data=b"" if method == "HEAD" else body),
            h11.EndOfMessage(),
        ):
            writer.write(http.send(event) or b"")
        await writer.drain()
        if http.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
            return False
        http.start_next_cycle()
        return True


async def read_next_http_event(http: h11.Connection, reader: asyncio.StreamReader) -> object:
    """Return the next event from the peer of an HTTP connection, which can be a client or a server."""
    import h11  # noqa: PLC0415

    while (event := http.next_event()) is h11.NEED_DATA:
        http.receive_data(await reader.read(READ_BYTES))
    return event
