"""Verifies that converged services work: their tasks stay up, they respond to HTTP, and they wait for nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.client.convergence import Progress
from swarmbus.client.failure_details import describe_finding
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, NotFound, SwarmError, Unimplemented
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import Global, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import Protocol, ProxyVersion, RestartCondition, TaskState
from swarmbus.operations.context import Context
from swarmbus.operations.stack.addresses import PublishedAddress
from swarmbus.operations.stack.http_check import HttpResult, send_http_request
from swarmbus.operations.stack.last_applied import get_stored_fingerprint
from swarmbus.operations.stack.options import DeployOptions
from swarmbus.operations.stack.ttl import fetch_cluster_time
from swarmbus.spec.stack.procfile import WEB

WATCH_S: Final = 15.0
"""How long an application's tasks must run before its deployment succeeds, unless the user sets another time."""
POLL_S: Final = 0.5
RESPONSE_TIMEOUT_S: Final = 30.0
"""How long a web server has to respond, which is also the limit of Heroku's router."""
GUESS_TIMEOUT_S: Final = 3.0
"""How long to wait for a response from a port that may not serve HTTP."""
SERVER_ERRORS_MAX: Final = 3
"""The number of server errors that fail a deployment. An application may respond with 503 while it warms up."""
PORT_WAIT_S: Final = 5.0
"""How long a problem with a port or volume can last before it fails a deployment."""


def get_watch_period(spec: ServiceSpec, options: DeployOptions) -> float:
    """Return the seconds that a service's tasks must keep running."""
    if options.watch_s is not None:
        return options.watch_s
    return WATCH_S if spec.update.monitor_s == UpdateConfig().monitor_s else spec.update.monitor_s


def list_running_tasks(progress: Progress) -> list[TaskId]:
    """Return the running tasks of the new version. During a canary release, other slots run the stable version."""
    slots = () if progress.job else progress.slots
    return [slot.task_id for slot in slots if slot.state is TaskState.RUNNING and slot.current]


async def watch_for_crash(
    context: Context, watched: Mapping[TaskId, Service], options: DeployOptions
) -> tuple[Service, Task] | None:
    """Watch running tasks until each has run for its service's watch period. Return the first that exits."""
    if not watched:
        return None
    filters = Filters(service_ids=tuple({each.id for each in watched.values()}))
    deadline: float | None = None
    while True:
        is_last = deadline is not None and context.clock.monotonic() >= deadline
        tasks = [each for each in await context.client.tasks.list(filters) if each.id in watched]
        if crashed := next((each for each in tasks if _has_crashed(each, watched[each.id].spec)), None):
            return watched[crashed.id], crashed
        if deadline is None:
            now = await fetch_cluster_time(context)
            periods = ((get_watch_period(watched[each.id].spec, options), each.status.applied_at) for each in tasks)
            left_s = max((period_s - max(0.0, now - since) for period_s, since in periods), default=0.0)
            if left_s >= 1 and not options.quiet:
                context.output.print_to_stderr(f"watching for early crashes for {left_s:.0f} s")
            deadline, is_last = context.clock.monotonic() + left_s, left_s <= 0
        if is_last:
            return None
        await asyncio.sleep(max(0.0, min(POLL_S, deadline - context.clock.monotonic())))


def _has_crashed(task: Task, spec: ServiceSpec) -> bool:
    """Return whether a task failed, or exited although it is meant to keep running."""
    state = task.status.state
    return state is TaskState.FAILED or (
        state is TaskState.COMPLETE and spec.task.restart.condition is RestartCondition.ANY
    )


def select_checked_addresses(addresses: Iterable[PublishedAddress], built: Container[str]) -> list[PublishedAddress]:
    """Return the addresses that may serve HTTP. ``built`` names the services that run the application's code."""
    return [
        each
        for each in addresses
        if each.port.protocol is Protocol.TCP
        and each.port.ingress.proxy_to is ProxyVersion.NONE
        and not (each.port.ingress.sni and not each.port.ingress.tls_secret)  # The task expects TLS.
        and not (each.port.ingress.http is not None and each.port.ingress.http.h2c)  # The task expects HTTP/2.
        and (each.is_http or each.service in built)
    ]


def must_serve_http(address: PublishedAddress) -> bool:
    """Return whether the lack of a response is a failure, instead of a sign of another protocol."""
    return address.port.ingress.http is not None or (address.is_http and address.service.endswith(f"_{WEB}"))


async def check_http(
    context: Context, task_id: TaskId, address: PublishedAddress, options: DeployOptions
) -> HttpResult:
    """Request the page that shows whether a service works. Failures that may be temporary are retried."""
    timeout_s = RESPONSE_TIMEOUT_S if must_serve_http(address) else GUESS_TIMEOUT_S
    timeout_s = min(timeout_s, options.timeout_s or timeout_s)
    deadline, errors = context.clock.monotonic() + timeout_s, 0
    while True:
        result = await send_http_request(context.client, task_id, address, get_check_path(address, options), timeout_s)
        errors += result.is_server_error
        is_silent = not result.status and result.is_conclusive and must_serve_http(address)
        if not (is_silent or result.is_server_error) or errors >= SERVER_ERRORS_MAX:
            return result
        if (
            context.clock.monotonic() >= deadline
            or (await context.client.tasks.get(task_id)).task.status.state.terminal
        ):
            return result
        await asyncio.sleep(POLL_S)


async def check_http_of_any_task(
    context: Context, service: Service, task_ids: Iterable[TaskId], address: PublishedAddress, options: DeployOptions
) -> tuple[TaskId, HttpResult] | None:
    """Check the first task that autoscaling hasn't stopped. Return None if it has stopped all of them."""
    for task_id in task_ids:
        try:
            if await _is_scaled_in(context, service, task_id):
                continue
            result = await check_http(context, task_id, address, options)
        except (NotFound, FailedPrecondition):
            if not await _is_scaled_in(context, service, task_id):
                raise
        else:
            if result.status or not await _is_scaled_in(context, service, task_id):
                return task_id, result
    return None


async def _is_scaled_in(context: Context, service: Service, task_id: TaskId) -> bool:
    if service.spec.autoscale is None:
        return False
    try:
        task = (await context.client.tasks.get(task_id)).task
    except NotFound:
        return True
    return task.desired_state > TaskState.RUNNING and not _has_crashed(task, service.spec)


def get_check_path(address: PublishedAddress, options: DeployOptions) -> str:
    """Return the path to request from a task. The check bypasses the gateway, which would strip a prefix."""
    http = address.port.ingress.http
    root = "" if http is not None and http.strip_prefix else address.path
    return (root if options.check_path == "/" else options.check_path) or "/"


async def find_unmet_wait(
    context: Context, service: Service, progress: Progress, options: DeployOptions, *, is_app: bool
) -> SwarmError | None:
    """Return an error if a converged service still waits for a port or a volume's node.

    An application's service must also have its first TLS certificate and, if it is global, an eligible node.
    """
    if is_app and isinstance(service.spec.mode, Global) and not progress.desired:
        return DeadlineExceeded(f"service {service.name!r} is still waiting for an eligible node")
    if not progress.message and not (is_app and service.spec.endpoint.ports):
        return None
    started, reported = context.clock.monotonic(), ""
    while findings := await _list_waits(context, service, is_app=is_app):
        waits = "; ".join(dict.fromkeys(map(describe_finding, findings)))
        is_ordering = all(each.certificate and not each.remedy for each in findings)
        limit_s = options.timeout_s or (options.idle_s if is_ordering else PORT_WAIT_S)
        if context.clock.monotonic() - started >= limit_s:
            return DeadlineExceeded(f"service {service.name!r} runs, but is still waiting for {waits}")
        if is_app and waits != reported and not options.quiet:
            context.output.print_to_stderr(f"{service.name}: waiting for {(reported := waits)}")
        await asyncio.sleep(POLL_S)
    return None


async def _list_waits(context: Context, service: Service, *, is_app: bool) -> Sequence[Finding]:
    try:
        findings = (await context.client.why(service.id)).findings
    except Unimplemented:
        return ()
    return [each for each in findings if each.port or each.volume or (is_app and each.certificate)]


def is_same_deployment(deployed: ServiceSpec, current: ServiceSpec) -> bool:
    """Return whether a service still runs what a deployment gave it. Scaling or restarting it doesn't change that."""
    return get_stored_fingerprint(deployed) == get_stored_fingerprint(current) and deployed.task == replace(
        current.task, force_update=deployed.task.force_update
    )
