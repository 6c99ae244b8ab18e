"""Sends the checks of ``core/responses.py``. Docker Swarm's tasks are reached through their published ports."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Final

from swarmbus.client.client import Client
from swarmbus.features.swarm_migration.core.responses import PortCheck, list_failures
from swarmbus.features.swarm_migration.workflows.reporting import VerificationFailed
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.port_responses import RESPONSE_TIMEOUT_S, RETRY_S, HttpResult, Reach
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.operations import http_requests
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.rollout.http_check import check_port_once

CONNECT_TIMEOUT_S: Final = 3.0
_READ_BYTES: Final = 4096


class _Unreachable(ConnectionError):
    """A connection failed without a response from the host, as when a firewall drops it."""


async def send_checks(
    client: Client, checks: Iterable[PortCheck], timeout_s: float
) -> list[tuple[PortCheck, HttpResult]]:
    """Send checks concurrently, and return each with its result."""
    checks = list(checks)
    return list(zip(checks, await asyncio.gather(*(_send(client, each, timeout_s) for each in checks)), strict=True))


async def wait_for_responses(
    context: Context, list_checks: Callable[[], Awaitable[list[PortCheck]]], cluster: str
) -> None:
    """Repeat checks until all of them pass. Raises VerificationFailed if one fails after its deadline."""
    clock, note, noted = context.clock, context.output.print_to_stderr, set[str]()
    started_at, expected = clock.monotonic(), dict[tuple[str, int], PortCheck]()
    while True:
        waited_s, checks = clock.monotonic() - started_at, await list_checks()
        expected |= {each.key: each for each in checks}
        results = await send_checks(context.client, checks, RESPONSE_TIMEOUT_S)
        failed = list_failures(results)
        gone = expected.keys() - {each.key for each in checks}
        failed += [(expected[key], HttpResult(expected[key].path, detail="no task is running")) for key in gone]
        if not failed:
            for check, result in results:
                is_good = result.is_conclusive and not result.is_error
                note(replace_control_chars(f"{'' if is_good else 'warning: '}{check.describe(result)}"))
            return
        if any(waited_s >= check.deadline_s for check, _ in failed):
            text = "; ".join(check.describe(result) for check, result in failed)
            error = FailedPrecondition(replace_control_chars(f"the stack does not work in {cluster}: {text}"))
            error.add_note("if this result is expected, choose another path with --check-path, or --check-path none")
            raise VerificationFailed((check.address.service for check, _ in failed), error)
        for check, result in failed:
            if (text := replace_control_chars(check.describe(result))) not in noted:
                noted.add(text)
                note(f"{text}; retrying for up to {check.deadline_s:g} s")
        await asyncio.sleep(RETRY_S)


async def _send(client: Client, check: PortCheck, timeout_s: float) -> HttpResult:
    if check.task_id is not None:
        return await check_port_once(client, check.task_id, check.address, check.path, timeout_s)
    result = HttpResult(check.path, detail="Docker Swarm reports no address for it", is_conclusive=False)
    for endpoint in check.endpoints:
        try:
            result = await _send_directly(check, endpoint, timeout_s)
        except OSError as error:
            # A port that this host has never reached may be open only to a load balancer.
            is_filtered = check.was_refused and isinstance(error, _Unreachable) and not result.is_conclusive
            result = HttpResult(check.path, detail=str(error), is_conclusive=not is_filtered)
        if result.reach is not Reach.REFUSED:
            break
    return result


async def _send_directly(check: PortCheck, endpoint: tuple[str, int], timeout_s: float) -> HttpResult:
    if check.path:
        return await http_requests.follow_redirects(
            partial(_fetch, check, endpoint), check.address, check.path, timeout_s
        )
    if await http_requests.is_connection_accepted(partial(_connect, endpoint), timeout_s):
        return HttpResult("", is_accepted=True)
    return HttpResult("", detail="the connection was closed")


async def _fetch(check: PortCheck, endpoint: tuple[str, int], path: str) -> bytes:
    async with _connect(endpoint, http_requests.format_request(check.address, path)) as chunks:
        return await http_requests.read_response(chunks)


@asynccontextmanager
async def _connect(endpoint: tuple[str, int], request: bytes = b"") -> AsyncIterator[AsyncIterator[bytes]]:
    """Open a connection, send the request if there is one, and yield the chunks that arrive."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*endpoint)
    except OSError as error:  # This includes a timeout, which must not count as a slow response.
        subject = f"port {endpoint[1]} of {endpoint[0]}"
        if isinstance(error, ConnectionRefusedError):
            raise ConnectionError(f"{subject} refused the connection") from None
        raise _Unreachable(f"{subject} is unreachable") from None
    try:
        writer.write(request)
        async with aclosing(_read_chunks(reader)) as chunks:
            yield chunks
    finally:
        writer.transport.abort()


async def _read_chunks(reader: asyncio.StreamReader) -> AsyncGenerator[bytes]:
    while chunk := await reader.read(_READ_BYTES):
        yield chunk
