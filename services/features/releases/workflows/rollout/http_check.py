"""Sends an HTTP request to a deployed service, or only connects to it, to find out whether the application works.

The request goes to a task through an exec session, like ``swarmctl port-forward``. So it tests the new version even if
the site's DNS records don't exist yet, or a firewall keeps the deploying host away from the published port.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.releases.core.rollout.events import Probe
from swarmbus.features.releases.core.rollout.responses import HttpResult
from swarmbus.features.releases.workflows.rollout.checks_part import ReleaseChecksPart
from swarmbus.kit.errors import NotFound, PermissionDenied, ResourceExhausted, SwarmError, Unavailable, Unimplemented
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.exec import ForwardPort
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.runtime.clock import SystemClock

REDIRECTS_MAX: Final = 10
HEAD_BYTES_MAX: Final = 64 << 10
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})[ \t]*([ -~]{0,60})")
_LOCATION: Final = re.compile(rb"(?im)^location:[ \t]*([!-~]+)")
_END_OF_HEAD: Final = re.compile(rb"\r?\n\r?\n")
_HOST_STATUSES: Final = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.MISDIRECTED_REQUEST})
_HOST_CHECK_TIMEOUT_S: Final = 5.0
CLOSE_WAIT_S: Final = 0.5
_CLOSE_WAIT_FACTOR: Final = 10
_SILENT_CONNECTIONS: Final = 2


async def check_port(client: Client, probe: Probe) -> HttpResult:
    """Return the result of a probe. Raises Unavailable if the cluster failed, so that the task's state is unknown."""
    if probe.path:
        return await send_http_request(client, probe.task_id, probe.address, probe.path, probe.timeout_s)
    try:
        async with asyncio.timeout(probe.timeout_s):
            is_open = await is_connection_accepted(partial(_connect_to_task, client, probe), probe.timeout_s)
    except TimeoutError:
        return HttpResult("", detail=f"timed out after {probe.timeout_s:g} s")
    except SwarmError as error:
        return await _describe_error(client, probe.address, "", error)
    return HttpResult("", is_accepted=True) if is_open else HttpResult("", detail="the connection was closed")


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


@asynccontextmanager
async def _connect_to_task(client: Client, probe: Probe) -> AsyncIterator[AsyncIterator[object]]:
    act = ForwardPort(port=str(probe.address.port.target_port))
    async with client.exec.open(probe.task_id, act) as session, aclosing(session.output()) as chunks:
        yield chunks


async def _describe_error(client: Client, address: PublishedAddress, path: str, error: SwarmError) -> HttpResult:
    if isinstance(error, Unavailable | ResourceExhausted):
        raise Unavailable(error.message) from None
    is_unsent = isinstance(error, PermissionDenied | Unimplemented)
    # The fake driver runs nothing that could respond.
    is_unsent = is_unsent or (await client.services.get(address.service)).spec.task.driver == "fake"
    return HttpResult(path, detail=str(error), is_conclusive=not is_unsent)


async def send_http_request(
    client: Client, task_id: TaskId, address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    """Request a path from a task, with the headers of a request for the published address."""
    result = await _follow_redirects(client, task_id, address, path, timeout_s)
    if result.status not in _HOST_STATUSES or not address.host:
        return result
    timeout_s = max(timeout_s, _HOST_CHECK_TIMEOUT_S)
    is_rejected = await _is_host_rejected(client, task_id, address, result, timeout_s)
    if is_rejected is None:  # On a busy node, a rejected host must not pass as an ordinary response.
        return HttpResult(path, detail=f"timed out after {timeout_s:g} s", is_timed_out=True)
    if is_rejected:
        result = result._replace(rejected_host=re.sub(r":\d+$", "", _format_host_header(address)))
        if address.node_address:
            other = await _follow_redirects(
                client, task_id, replace(address, host=address.node_address), path, timeout_s
            )
            if other.is_error:  # The rejection must not hide that the application fails for the host that it allows.
                return other
            return result._replace(allows_node_address=other.status not in {0, result.status})
    return result


async def _is_host_rejected(
    client: Client, task_id: TaskId, address: PublishedAddress, result: HttpResult, timeout_s: float
) -> bool | None:
    """Return whether the Host header caused an error response, which an API may also send for other reasons.

    Returns None if the task stopped responding. Raises Unavailable if the cluster failed.
    """
    if is_error_page := await _has_host_error_page(client, task_id, address, timeout_s):
        return True
    for host in ("localhost", "127.0.0.1"):
        other = await _follow_redirects(client, task_id, replace(address, host=host), result.path, timeout_s)
        if 0 < other.status < HTTPStatus.BAD_REQUEST:
            return True
        if other.is_timed_out and is_error_page is None:
            return None
    # If the page timed out, the task may only have been busy, because it responds again.
    return is_error_page is None and bool(await _has_host_error_page(client, task_id, address, timeout_s))


async def _has_host_error_page(
    client: Client, task_id: TaskId, address: PublishedAddress, timeout_s: float
) -> bool | None:
    try:
        async with asyncio.timeout(timeout_s):
            found = [await part.has_host_error_page(client, task_id, address) for part in load_parts(ReleaseChecksPart)]
    except (Unavailable, ResourceExhausted) as error:
        raise Unavailable(error.message) from None
    except (TimeoutError, SwarmError):
        return None
    return any(found)


def _format_host_header(address: PublishedAddress) -> str:
    return address.authority.replace(WILDCARD, "www.", 1) if address.host else "localhost"


async def _follow_redirects(
    client: Client, task_id: TaskId, address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    try:
        return await follow_redirects(partial(fetch_response, client, task_id, address), address, path, timeout_s)
    except SwarmError as error:
        return await _describe_error(client, address, path, error)


async def follow_redirects(
    fetch: Callable[[str], Awaitable[bytes]], address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    """Return the result of a request, after redirects within the site. ``fetch`` returns the response for a path."""
    host = _format_host_header(address)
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
    host = _format_host_header(address)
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
