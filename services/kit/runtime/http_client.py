"""Sends one HTTPS request to a server outside the cluster: an external CA, an ACME server, or an alert receiver.

Invariant: the size of a response is limited. The caller must set a timeout.
"""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, unquote, urlsplit

from msgspec import field

from swarmbus.kit.model.text import format_address
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.telemetry.http_server import read_next_http_event

if TYPE_CHECKING:
    import h11

RESPONSE_BYTES_MAX = 256 * 1024


class BadResponse(Exception):
    """The response is too large or isn't HTTP, or the server's URL is invalid."""


class ProxyFailed(OSError):
    """The proxy is unusable or rejected the request. The message never contains the proxy's password."""


class HttpResponse(FrozenStruct):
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
    proxy: str = "",
) -> HttpResponse:
    """Send a request, over plain HTTP if there is no TLS context. Raises OSError or BadResponse.

    ``proxy`` is the URL of an HTTP proxy. A request with TLS passes through it in a tunnel.
    """
    import h11  # noqa: PLC0415 - imported on demand, because few clusters send HTTP requests

    http, via = h11.Connection(h11.CLIENT), _parse_proxy_url(proxy) if proxy else None
    try:
        parts = urlsplit(url)
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port or (80 if context is None else 443)
        headers = [("Host", parts.netloc.rpartition("@")[2]), ("User-Agent", "swarmbus"), ("Connection", "close")]
        headers += more_headers.items()
        if body:
            headers += [("Content-Type", content_type), ("Content-Length", str(len(body)))]
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        if via is not None and context is None:
            target = f"http://{parts.netloc.rpartition('@')[2]}{target}"
            headers += _build_proxy_headers(via)
        head = http.send(h11.Request(method=method, target=target, headers=headers)) or b""
    except (ValueError, h11.LocalProtocolError) as error:
        raise BadResponse(f"invalid URL: {error}") from None
    if not host:
        raise BadResponse("invalid URL: the host is missing")
    reader, writer = await (asyncio.open_connection(host, port, ssl=context) if via is None else _connect_to_proxy(via))
    try:
        if via is not None and context is not None:
            await _open_tunnel(via, format_address(host, port), reader, writer)
            await writer.start_tls(context, server_hostname=host)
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


def format_basic_credentials(url: SplitResult) -> str:
    """Return the user name and password of a URL as the value of an authorization header."""
    credentials = f"{unquote(url.username or '')}:{unquote(url.password or '')}"
    return f"Basic {b64encode(credentials.encode()).decode()}"


def _parse_proxy_url(proxy: str) -> SplitResult:
    with suppress(ValueError):
        url = urlsplit(proxy)
        if url.scheme in {"http", "https"} and url.hostname and url.port != 0:
            return url
    raise ProxyFailed("the proxy's URL must have the form http://HOST:PORT or https://HOST:PORT")


def _build_proxy_headers(proxy: SplitResult) -> list[tuple[str, str]]:
    return [] if proxy.username is None else [("Proxy-Authorization", format_basic_credentials(proxy))]


async def _connect_to_proxy(proxy: SplitResult) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    has_tls = proxy.scheme == "https"
    try:
        return await asyncio.open_connection(proxy.hostname, proxy.port or (443 if has_tls else 80), ssl=has_tls)
    except OSError as error:
        raise ProxyFailed(f"the proxy {proxy.hostname} is unreachable: {error.strerror or error}") from None


async def _open_tunnel(
    proxy: SplitResult, authority: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    import h11  # noqa: PLC0415

    http, headers = h11.Connection(h11.CLIENT), [("Host", authority), *_build_proxy_headers(proxy)]
    writer.write(http.send(h11.Request(method="CONNECT", target=authority, headers=headers)) or b"")
    http.send(h11.EndOfMessage())
    try:
        response = await read_next_http_event(http, reader)
    except h11.RemoteProtocolError:
        response = None
    if not isinstance(response, h11.Response):
        raise ProxyFailed(f"the proxy {proxy.hostname} sent no valid HTTP response")
    if not 200 <= response.status_code < 300:
        raise ProxyFailed(f"the proxy {proxy.hostname} returned status {response.status_code} for {authority}")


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
