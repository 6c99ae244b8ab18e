"""Verifies a recovered cluster: its services converge, and its sites respond through a gateway.

Requests go to a node's address with the site's name, because the DNS records still point to the lost hosts.
"""

from __future__ import annotations

import asyncio
import shlex
import ssl
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing
from functools import partial
from ipaddress import ip_address
from typing import Final

from swarmbus.features.recovery.core.plan_placement import list_usable_nodes
from swarmbus.features.recovery.core.progress import Remark, SiteResult, Verification, describe_host_path
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.networking.ingress import WILDCARD, is_tls
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.port_responses import GUESS_TIMEOUT_S, RESPONSE_TIMEOUT_S, RETRY_S, HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress, choose_node, has_tls_port, list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.remedy import host_script, swarmctl
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.runtime.polling import Poll
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations import http_requests
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.releases.core.rollout.limits import get_deadline, list_checked_ports
from swarmbus.releases.workflows.rollout.http_check import check_port_once

CONCURRENT_CHECKS_MAX: Final = 16
START_TIMEOUT_S: Final = 3600.0
"""How long a service can take to start, including the pull of its image, if none of its tasks fails."""
STABLE_S: Final = 3.0
"""How long tasks must keep running, so that one that crashes at startup doesn't pass."""
DIAGNOSIS_INTERVAL_S: Final = 4.0
REPORT_INTERVAL_S: Final = 30.0
_DEFAULTS: Final = ReleasePlan(stack="")


async def verify_services(context: Context, service_ids: Collection[str], unavailable: Collection[str]) -> Verification:
    """Check the services that still exist. Those in ``unavailable`` get one attempt, and can't fail the recovery."""
    services = sorted((x for x in await context.client.services.list() if x.id in service_ids), key=lambda x: x.name)
    nodes, slots = await context.client.nodes.list(), asyncio.Semaphore(CONCURRENT_CHECKS_MAX)
    checks = [_ServiceCheck(context, each, nodes, was_broken=each.id in unavailable) for each in services]
    for outcome in await asyncio.gather(*(each.run(slots) for each in checks), return_exceptions=True):
        if outcome is not None and not isinstance(outcome, NotFound):
            raise outcome
    return Verification(
        at=await fetch_cluster_time(context),
        sites=tuple(*each.sites for each in checks),
        remarks=tuple(dict.fromkeys(*each.remarks for each in checks)),
    )


class _ServiceCheck:
    def __init__(self, context: Context, service: Service, nodes: Sequence[Node], *, was_broken: bool) -> None:
        self.sites: list[SiteResult] = []
        self.remarks: list[Remark] = []
        self._context, self._service, self._nodes, self._was_broken = context, service, nodes, was_broken
        self._retry_for_s = 0.0 if was_broken else get_deadline(service.spec, _DEFAULTS)
        self._next_report_at = 0.0

    async def run(self, slots: asyncio.Semaphore) -> None:
        async with slots:
            if problem := await self._wait_unless_blocked():
                self._report(problem.text, problem.remedy)
            service = await self._context.client.services.get(self._service.id)
            addresses = [] if is_system_service(service.spec) else list(list_published_addresses(service, self._nodes))
            for address, path in list_checked_ports(addresses, service.spec, _DEFAULTS):
                result = HttpResult(path, detail="the service is not running")
                result = result if problem else await self._wait_for_site(address, path)
                url = f"{address.scheme}://{address.authority}{address.path}" if address.is_http else address.authority
                is_serving = result.is_conclusive and not result.problem
                self.sites.append(SiteResult(service=service.name, url=url, result=str(result), is_serving=is_serving))
                if not (is_serving or problem or (result.needs_https and has_tls_port(addresses))):
                    hint = result.format_host_hint(address)
                    self._report(
                        f"{service.name} at {url}: {result.problem or result}", hint, is_certain=result.is_error
                    )

    def _report(self, text: str, remedy: str, *, is_certain: bool = True) -> None:
        name = self._service.name
        text += "; it already failed in the lost cluster" if self._was_broken else ""
        remedy = remedy or f"run {swarmctl('why', name)} and {swarmctl('logs', name)}"
        self.remarks.append(Remark(text=text, remedy=remedy, is_failure=is_certain and not self._was_broken))

    def _report_wait(self, text: str) -> None:
        if (now := self._context.clock.monotonic()) >= self._next_report_at:
            self._next_report_at = now + REPORT_INTERVAL_S
            self._context.output.print_to_stderr(text)

    async def _wait_unless_blocked(self) -> Remark | None:
        """Return the reason that the service doesn't run, without further waiting if only a user can fix it."""
        services, service_id = self._context.client.services, self._service.id
        # The user may have fixed the cause of these failures before repeating the command.
        earlier = {each.id for each in await services.tasks(service_id) if each.status.state.terminal}
        async with TaskOwner("verification") as owner:
            waiting = owner.spawn("convergence", self._wait_until_converged())
            while True:
                await owner.wait(DIAGNOSIS_INTERVAL_S)
                if waiting.done():
                    return Remark(text=problem) if (problem := waiting.result()) else None
                tasks = [each for each in await services.tasks(service_id) if each.id not in earlier]
                if blocked := self._find_missing_directory(tasks) or await self._diagnose():
                    self._context.output.print_to_stderr(f"service {self._service.name} cannot start")
                    return blocked

    def _find_missing_directory(self, tasks: Sequence[Task]) -> Remark | None:
        """Return the problem of a slot for which the scheduler has tried every node."""
        reasons = ((each.slot, get_status_reason(each.status)) for each in tasks)
        attempts = Counter((slot, x.detail) for slot, x in reasons if x.code is ReasonCode.DIRECTORY_MISSING)
        for (_, path), count in attempts.items():
            if count >= len(list_usable_nodes(self._nodes)):
                create = host_script(f"mkdir -p {shlex.quote(path)} && touch {shlex.quote(path)}")
                remedy = f"copy it to the new host, or run {create} there to start without its data"
                return Remark(text=describe_host_path(self._service.name, path), remedy=remedy)
        return None

    async def _diagnose(self) -> Remark | None:
        """Return a problem that needs a user, or else report what the service waits for."""
        reply, name = await self._context.client.why(self._service.id), self._service.name
        for finding in reply.findings:
            if finding.needs_user and finding.task_name:
                text = f"service {name} cannot start: {finding.state}; it waits for {finding.waits_for}"
                return Remark(text=text, remedy=finding.remedy)
        reasons = (*(each.text for each in reply.issues), *(each.waits_for for each in reply.findings))
        self._report_wait(f"waiting for service {name}: {next(filter(None, reasons), 'it is starting')}")
        return None

    async def _wait_until_converged(self) -> str:
        """Return the reason that the service doesn't run, or an empty string."""
        reason, timeout_s = "", get_deadline(self._service.spec, _DEFAULTS) if self._was_broken else START_TIMEOUT_S
        async for _ in Poll(self._context.clock, self._retry_for_s, RETRY_S):
            try:
                async with asyncio.timeout(timeout_s):
                    await self._context.client.services.wait(self._service.id, stable_s=STABLE_S)
            except TimeoutError:
                return f"service {self._service.name} did not converge within {timeout_s:g} s"
            except SwarmError as error:
                if is_transient(error) or isinstance(error, NotFound):
                    raise
                reason = str(error)  # All services start together, so one can crash until another one is ready.
            else:
                return ""
        return reason

    async def _wait_for_site(self, address: PublishedAddress, path: str) -> HttpResult:
        clock = self._context.clock
        deadline = clock.monotonic() + self._retry_for_s
        while (result := await self._check_site(address, path)).is_error and clock.monotonic() < deadline:
            self._report_wait(f"waiting for {self._service.name} at {address.authority}: {result.problem or result}")
            await asyncio.sleep(RETRY_S)
        return result

    async def _check_site(self, address: PublishedAddress, path: str) -> HttpResult:
        """Request a task first, because a gateway's login page or its own 404 shows nothing about the application."""
        client, ingress, direct = self._context.client, address.port.ingress, None
        tasks = await client.services.tasks(self._service.id)
        if task := next((x for x in tasks if is_task_serving(x)), None):
            direct = await check_port_once(client, task.id, address, path, RESPONSE_TIMEOUT_S)
            if direct.is_error or not direct.is_conclusive or not direct.status:
                return direct
        if obstacle := await self._find_obstacle(address):
            return HttpResult(path, detail=obstacle, is_conclusive=False)
        if not path:
            return HttpResult(path, detail="the service has no running task", is_conclusive=False)
        if (host := _find_gateway_host(address, self._nodes)) is None:
            is_certain = not any(map(get_site, self._nodes))
            detail = "no node serves the port" + ", unless it is behind NAT" * (not is_certain)
            return HttpResult(path, detail=detail, is_conclusive=is_certain)
        result = await request_site(host, address, _get_public_path(address, path))
        if not result.status and (ingress.allow or ingress.proxy_from or address.is_local):
            return HttpResult(path, detail="the port accepts only certain clients", is_conclusive=False)
        if result.status in {404, 421} and direct and direct.path == result.path and direct.status != result.status:
            return HttpResult(path, detail="the gateway has no route to the service")
        if result.status and is_tls(ingress) and (problem := await find_certificate_problem(host, address)):
            remedy = f"change the DNS record, and run {swarmctl('why', self._service.name)}"
            self.remarks.append(Remark(text=f"the certificate of {address.host} is invalid: {problem}", remedy=remedy))
        return result

    async def _find_obstacle(self, address: PublishedAddress) -> str:
        """Return the reason that a gateway isn't expected to serve a site yet, or an empty string."""
        ingress = address.port.ingress
        if ingress.http is not None and ingress.http.maintenance:
            return "the site is in maintenance mode"
        if ingress.tls_auto:
            try:
                await self._context.client.secrets.get(ingress.tls_secret)
            except NotFound:
                return "the site has no certificate yet, and an order needs the new DNS record"
        return ""


def _get_public_path(address: PublishedAddress, path: str) -> str:
    """Return the path that a gateway forwards as a task's path, or the site's root if there is none."""
    http = address.port.ingress.http
    if http is not None and http.strip_prefix:
        return address.path.rstrip("/") + path
    return path if path.startswith(address.path) else address.path


def _find_gateway_host(address: PublishedAddress, nodes: Sequence[Node]) -> str | None:
    ingress = address.port.ingress
    if (node := choose_node(nodes, ingress.nodes, ())) is None or get_site(node):
        return None
    is_open = not ingress.addresses or any(ip_address(each).is_unspecified for each in ingress.addresses)
    return node.status.addr if is_open or node.status.addr in ingress.addresses else ingress.addresses[0]


async def request_site(host: str, address: PublishedAddress, path: str) -> HttpResult:
    """Request a site from the gateway at an IP address. The request has no credentials, so any certificate will do."""
    try:
        return await http_requests.follow_redirects(partial(_fetch, host, address), address, path, RESPONSE_TIMEOUT_S)
    except OSError as error:
        return HttpResult(path, detail=error.strerror or "the connection was closed")


async def find_certificate_problem(host: str, address: PublishedAddress) -> str:
    """Return the problem with the name or the dates of a site's certificate. Its issuer may be a private CA."""
    try:
        async with asyncio.timeout(GUESS_TIMEOUT_S):
            _, writer = await _connect(host, address)
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.transport.abort()
            _, writer = await _connect(host, address, certificate)
            writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except OSError as error:
        return error.strerror or "the handshake failed"
    return ""


async def _connect(
    host: str, address: PublishedAddress, trusted: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if not is_tls(address.port.ingress):
        return await asyncio.open_connection(host, address.port.published_port)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if trusted:
        tls.check_hostname = address.host != host  # Otherwise, the port has no name.
        tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        tls.load_verify_locations(cadata=trusted)
    else:
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    name = address.host.replace(WILDCARD, "www.", 1)
    return await asyncio.open_connection(host, address.port.published_port, ssl=tls, server_hostname=name)


async def _fetch(host: str, address: PublishedAddress, path: str) -> bytes:
    reader, writer = await _connect(host, address)

    async def read_chunks() -> AsyncGenerator[bytes]:
        while chunk := await reader.read(http_requests.HEAD_BYTES_MAX):
            yield chunk

    try:
        writer.write(http_requests.format_request(address, path))
        async with aclosing(read_chunks()) as chunks:
            return await http_requests.read_response(chunks)
    finally:
        writer.transport.abort()
