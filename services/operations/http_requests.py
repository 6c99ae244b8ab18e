"""Sends a plain HTTP/1.1 request to a service, or only connects to it, over a connection of the caller's choice.

h11 doesn't parse the response, because it rejects headers that browsers accept. The status of such a response would be
lost, and a server error would pass as a response in another protocol.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from swarmbus.client.client import Client
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.exec import ForwardPort
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.runtime.clock import SystemClock

REDIRECTS_MAX: Final = 10
HEAD_BYTES_MAX: Final = 64 << 10
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})[ \t]*([ -~]{0,60})")
_LOCATION: Final = re.compile(rb"(?im)^location:[ \t]*([!-~]+)")
_END_OF_HEAD: Final = re.compile(rb"\r?\n\r?\n")
CLOSE_WAIT_S: Final = 0.5
_CLOSE_WAIT_FACTOR: Final = 10
_SILENT_CONNECTIONS: Final = 2


async def is_connection_accepted(
    connect: Callable[[], AbstractAsyncContextManager[AsyncIterator[object]]], timeout_s: float
) -> bool:
    """Connect without sending anything. Docker's proxy accepts every connection, and closes it if the task refuses.

    On a busy node, that takes longer, and an unused port would look open. So the wait grows with the time that the
    connection took, and a second connection must confirm a silent port. ``connect`` yields the chunks that arrive.
    """
    clock = SystemClock()
    for _ in range(_SILENT_CONNECTIONS):
        started_at = clock.monotonic()
        async with connect() as chunks:
            wait_s = max(CLOSE_WAIT_S, _CLOSE_WAIT_FACTOR * (clock.monotonic() - started_at))
            with suppress(TimeoutError):
                async with asyncio.timeout(min(wait_s, timeout_s / (2 * _SILENT_CONNECTIONS))):
                    return await anext(chunks, None) is not None
    return True


def format_host_header(address: PublishedAddress) -> str:
    return address.authority.replace(WILDCARD, "www.", 1) if address.host else "localhost"


async def follow_redirects(
    fetch: Callable[[str], Awaitable[bytes]], address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    """Return the result of a request, after redirects within the site. ``fetch`` returns the response for a path."""
    host = format_host_header(address)
    path = quote(path, safe="/?&=%:@+,;~")
    result = HttpResult(path)
    try:
        async with asyncio.timeout(timeout_s):
            for redirects in range(REDIRECTS_MAX + 1):
                head = await fetch(path)
                if (line := _STATUS_LINE.match(head)) is None:
                    return HttpResult(path, detail="" if head else "the connection was closed", is_accepted=bool(head))
                result, location = HttpResult(path, int(line[1]), line[2].decode()), _LOCATION.search(head)
                if not 300 <= result.status < 400 or location is None:
                    break
                target = urlsplit(urljoin(f"{address.scheme}://{host}{path}", location[1].decode()))
                if (target.scheme, target.netloc) != (address.scheme, host) or redirects == REDIRECTS_MAX:
                    is_same_host = target.hostname == urlsplit(f"//{host}").hostname
                    return result._replace(
                        detail=f"{result.detail}, which redirects to {target.geturl()}",
                        needs_https=is_same_host and (address.scheme, target.scheme) == ("http", "https"),
                    )
                path = (target.path or "/") + (target.query and f"?{target.query}")
    except TimeoutError:
        return HttpResult(path, detail=f"timed out after {timeout_s:g} s", is_timed_out=True)
    except ValueError:  # The Location header isn't a URL, so the redirect itself is the result.
        return result
    return result


async def fetch_response(
    client: Client, task_id: TaskId, address: PublishedAddress, path: str, until: re.Pattern[bytes] = _END_OF_HEAD
) -> bytes:
    async with client.exec.open(task_id, ForwardPort(port=str(address.port.target_port))) as session:
        with suppress(NotFound):  # The session is closed, and its output has the reason.
            await session.write(format_request(address, path))
        async with aclosing(session.output()) as output, aclosing(each.data async for each in output) as chunks:
            return await read_response(chunks, until)


def format_request(address: PublishedAddress, path: str) -> bytes:
    host = format_host_header(address)
    forwarded = "" if address.port.ingress.http is None else f"X-Forwarded-Proto: {address.scheme}\r\n"
    headers = f"Host: {host}\r\nUser-Agent: swarmctl\r\nAccept: text/html, */*\r\n{forwarded}Connection: close\r\n"
    return f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode()


async def read_response(chunks: AsyncIterable[bytes], until: re.Pattern[bytes] = _END_OF_HEAD) -> bytes:
    """Return the final response through a pattern, or the bytes that arrived if they aren't an HTTP response."""
    received = b""
    async for chunk in chunks:
        received += chunk
        # Skip interim responses, such as 103 Early Hints.
        while (end := _END_OF_HEAD.search(received)) and received[9:10] == b"1":
            received = received[end.end() :]
        end = until.search(received)
        if end or len(received) > HEAD_BYTES_MAX or not b"HTTP/".startswith(received[:5]):
            return received[: end.end()] if end else received
    return received
