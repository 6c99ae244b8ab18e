"""Sends one HTTPS request to a server outside the cluster: an external CA, an ACME server, or an alert receiver.

Invariant: the size of a response is limited. The caller must set a timeout.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec import Struct, field

from swarmbus.kit.runtime.telemetry.http_server import read_next_http_event

if TYPE_CHECKING:
    import h11

RESPONSE_BYTES_MAX = 256 * 1024


class BadResponse(Exception):
    """The response is too large or isn't HTTP, or the server's URL is invalid."""


class HttpResponse(Struct, frozen=True, kw_only=True):
    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    """Keyed by lowercase header name."""
    body: bytes = b""


async def send_request(
    method: str,
    url: str,
    context: ssl.SSLContext | None,
    *,
    body: bytes = b"",
    content_type: str = "application/json",
    more_headers: Mapping[str, str] = {},
) -> HttpResponse:
    """Send a request, over plain HTTP if there is no TLS context. Raises OSError or BadResponse."""
    import h11  # noqa: PLC0415 - imported on demand, because few clusters send HTTP requests

    http = h11.Connection(h11.CLIENT)
    try:
        parts = urlsplit(url)
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port or (80 if context is None else 443)
        headers = [("Host", parts.netloc.rpartition("@")[2]), ("User-Agent", "swarmbus"), ("Connection", "close")]
        headers += more_headers.items()
        if body:
            headers += [("Content-Type", content_type), ("Content-Length", str(len(body)))]
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        head = http.send(h11.Request(method=method, target=target, headers=headers)) or b""
    except (ValueError, h11.LocalProtocolError) as error:
        raise BadResponse(f"invalid URL: {error}") from None
    if not host:
        raise BadResponse("invalid URL: the host is missing")
    reader, writer = await asyncio.open_connection(host, port, ssl=context)
    try:
        writer.write(head)
        if body:
            writer.write(http.send(h11.Data(data=body)) or b"")
        http.send(h11.EndOfMessage())
        return await _read_response(http, reader)
    except h11.RemoteProtocolError as error:
        raise BadResponse(str(error)) from error
    finally:
        # Abort the connection, because a normal TLS close would wait for the server to close it too.
        writer.transport.abort()


async def _read_response(http: h11.Connection, reader: asyncio.StreamReader) -> HttpResponse:
    import h11  # noqa: PLC0415

    head = HttpResponse(status=0)
    body = bytearray()
    while True:
        event = await read_next_http_event(http, reader)
        if isinstance(event, h11.Response):
            named = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
            head = HttpResponse(status=event.status_code, headers=named)
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > RESPONSE_BYTES_MAX:
                raise BadResponse(f"the response is longer than {RESPONSE_BYTES_MAX} bytes")
        elif isinstance(event, h11.EndOfMessage):
            return HttpResponse(status=head.status, headers=head.headers, body=bytes(body))
