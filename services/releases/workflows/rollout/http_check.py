"""Sends an HTTP request to a deployed service, or only connects to it, to find out whether the application works.

The request goes to a task through an exec session, like ``swarmctl port-forward``. So it tests the new version even if
the site's DNS records don't exist yet, or a firewall keeps the deploying host away from the published port.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import PermissionDenied, ResourceExhausted, SwarmError, Unavailable, Unimplemented
from swarmbus.kit.messages.exec import ForwardPort
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.operations import http_requests
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.rollout.server_checks import load_server_checks

_HOST_STATUSES: Final = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.MISDIRECTED_REQUEST})
_HOST_CHECK_TIMEOUT_S: Final = 5.0


async def check_port(client: Client, probe: Probe) -> HttpResult:
    """Return the result of a probe. Raises Unavailable if the cluster failed, so that the task's state is unknown."""
    if probe.path:
        return await send_http_request(client, probe.task_id, probe.address, probe.path, probe.timeout_s)
    try:
        async with asyncio.timeout(probe.timeout_s):
            is_open = await http_requests.is_connection_accepted(
                partial(_connect_to_task, client, probe), probe.timeout_s
            )
    except TimeoutError:
        return HttpResult("", detail=f"timed out after {probe.timeout_s:g} s")
    except SwarmError as error:
        return await _describe_error(client, probe.address, "", error)
    return HttpResult("", is_accepted=True) if is_open else HttpResult("", detail="the connection was closed")


async def check_port_once(
    client: Client, task_id: TaskId, address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    """Check a port outside a release. If the cluster fails, the result is inconclusive."""
    try:
        return await check_port(client, Probe(task_id, address, path, timeout_s))
    except SwarmError as error:
        return HttpResult(path, detail=str(error), is_conclusive=False)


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
        result = result._replace(rejected_host=re.sub(r":\d+$", "", http_requests.format_host_header(address)))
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
            return bool(await load_server_checks().has_host_error_page(client, task_id, address))
    except (Unavailable, ResourceExhausted) as error:
        raise Unavailable(error.message) from None
    except TimeoutError, SwarmError:
        return None


async def _follow_redirects(
    client: Client, task_id: TaskId, address: PublishedAddress, path: str, timeout_s: float
) -> HttpResult:
    try:
        return await http_requests.follow_redirects(
            partial(http_requests.fetch_response, client, task_id, address), address, path, timeout_s
        )
    except SwarmError as error:
        return await _describe_error(client, address, path, error)
