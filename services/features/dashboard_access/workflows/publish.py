"""Publishes the dashboard at a hostname, and removes it again.

Invariants:

- The dashboard is never left on a hostname that another service's routes overlap.
- An automatic certificate has a new, random secret name, so no operator has created or read that secret.
- Browsers send their tokens to the next service with that hostname, so sessions are revoked before it is released.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.features.dashboard_access.core.service import (
    SERVICE,
    Site,
    build_dashboard_spec,
    derive_cluster_marker,
    find_route_conflict,
    find_worker_at,
    has_catch_all,
    list_dashboard_services,
    read_site,
)
from swarmbus.features.dashboard_access.objects import CERTIFICATE_PREFIX, is_certificate_name
from swarmbus.features.dashboard_access.workflows.site_check import check_site, resolve_addresses
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    SwarmError,
)
from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.reachability import warn_about_unreachable_ports
from swarmbus.operations.system_services import choose_unused_service_name, remove_service_if_exists

POLL_INTERVAL_S: Final = 0.5
PAGE_TIMEOUT_S: Final = 15.0
"""How long the gateways may take to serve the page once its tasks and its certificate exist."""
_KEEPS_TRYING: Final = (
    "the dashboard stays published: run this command again to check it, or `swarmctl dashboard unpublish` to remove it"
)


async def require_admin(context: Context) -> None:
    if not await context.is_admin():
        raise PermissionDenied("only admins can publish or unpublish the dashboard")


async def publish_dashboard(
    context: Context, site: Site, acme: AcmeConfig | None, timeout_s: float, *, allows_catch_all: bool
) -> None:
    """Create or update the dashboard's service, and return once it serves the page. Raises a SwarmError.

    ``acme`` has the directory and the contact to configure first.
    """
    client = context.client
    cluster, services = await client.clusters.get(), await client.services.list()
    existing = next(iter(list_dashboard_services(services)), None)
    current = None if existing is None else read_site(existing.spec)
    if current is not None and (current.host, current.port) != (site.host, site.port):
        raise FailedPrecondition(
            f"the dashboard is already published at {current.url}",
            hint="run `swarmctl dashboard unpublish` first, which signs everyone out",
        )
    if site.is_automatic:
        site = site._replace(secret=current.secret if current and current.is_automatic else _generate_secret_name())
    others = _list_other_services(services)
    name = choose_unused_service_name(services, SERVICE) if existing is None else existing.name
    spec = build_dashboard_spec(name, site, cluster.id, others)
    _check_routes(site, spec, others)
    await _check_key_is_private(context, site, others)
    await _check_name_avoids_workers(context, site)
    if current is None and not allows_catch_all:
        await _check_catch_alls(context, site, others)
    if acme is not None:
        await client.clusters.update(cluster.id, lambda old: _with_acme_server(old, acme))
    if existing is None:
        context.output.print_to_stderr(f"creating service {name}, which serves the dashboard on every manager")
        service = await client.services.create(spec)
        try:  # The hostname is protected only from now on, so an operator could have claimed it since the first check.
            _check_routes(site, spec, _list_other_services(await client.services.list()))
        except FailedPrecondition:
            await client.services.remove(service.id)
            raise
    else:
        service = existing if existing.spec == spec else await client.services.update(existing.id, lambda _: spec)
    context.output.on_interrupt = _KEEPS_TRYING
    try:
        await _wait_until_served(context, service, site, derive_cluster_marker(cluster.id), timeout_s)
    except (FailedPrecondition, DeadlineExceeded) as error:
        await _add_findings(context, service, error)
        error.add_note(_KEEPS_TRYING)
        raise


async def unpublish_dashboard(context: Context) -> tuple[bool, int]:
    """Remove the dashboard and its automatic certificate.

    Returns whether it was published, and the number of revoked sessions. They are revoked in either case.
    """
    client = context.client
    services, ended = list_dashboard_services(await client.services.list()), await _end_all_sessions(context)
    if services:
        for service in services:
            await remove_service_if_exists(client, service)
        ended += await _end_all_sessions(context)  # Someone may have signed in meanwhile.
    for secret in await client.secrets.list():
        if is_certificate_name(secret.name):
            with suppress(NotFound, FailedPrecondition):  # A remaining certificate is still for admins only.
                await client.secrets.remove(secret.id)
    return bool(services), ended


def _generate_secret_name() -> str:
    return CERTIFICATE_PREFIX + secrets.token_hex(8)


def _list_other_services(services: Sequence[Service]) -> list[Service]:
    own = {each.id for each in list_dashboard_services(services)}
    return [each for each in services if each.id not in own]


def _with_acme_server(spec: ClusterSpec, acme: AcmeConfig) -> ClusterSpec:
    return replace(spec, acme=replace(spec.acme, directory=acme.directory, contact=acme.contact))


def _check_routes(site: Site, spec: ServiceSpec, others: Sequence[Service]) -> None:
    if conflict := find_route_conflict(spec, others):
        raise FailedPrecondition(
            f"cannot publish the dashboard at {site.host}: {conflict}",
            hint="the dashboard needs a hostname of its own: choose another, or change that service's port",
        )


async def _check_catch_alls(context: Context, site: Site, others: Sequence[Service]) -> None:
    specs = [each.spec for each in others if has_catch_all(each.spec, site)]
    admin_only = await fetch_admin_only(context, specs)
    if name := next((each.annotations.name for each in specs if not admin_only.describe(each)), ""):
        raise FailedPrecondition(
            f"service {name} serves every hostname, so it could have obtained a certificate for {site.host}, or left "
            "scripts in browsers that read sign-in links",
            hint="if you trust everyone who can change that service, add --allow-catch-all",
        )


async def _check_name_avoids_workers(context: Context, site: Site) -> None:
    addresses = await asyncio.to_thread(resolve_addresses, site.host)
    if worker := find_worker_at(addresses, await context.client.nodes.list()):
        raise FailedPrecondition(
            f"{site.host} resolves to the worker {worker.name}, which could impersonate it",
            hint=f"point the DNS record of {site.host} to managers only",
        )


async def _check_key_is_private(context: Context, site: Site, others: Sequence[Service]) -> None:
    """Raise FailedPrecondition if another service gives the certificate's key to operators or workers."""
    specs = [*current_and_rollback_specs(each) for each in others]
    readers = [
        spec
        for spec in specs
        if any(used.secret_name.lower() == site.secret.lower() for used in spec.task.container.secrets)
    ]
    admin_only = await fetch_admin_only(context, readers)
    if name := next((each.annotations.name for each in readers if not admin_only.describe(each)), ""):
        raise FailedPrecondition(f"operators can read secret {site.secret} in service {name}: use another certificate")
    for spec in specs:
        served = {port.ingress.tls_secret.lower() for port in list_served_ports(spec)}
        if spec in readers or site.secret.lower() in served:
            name = spec.annotations.name
            raise FailedPrecondition(
                f"workers can get secret {site.secret} through service {name}: use another certificate"
            )


async def _end_all_sessions(context: Context) -> int:
    ended = 0
    for user in await context.client.users.list():
        with suppress(NotFound):
            ended += len(await context.client.sessions.revoke_all(user.name))
    return ended


async def _wait_until_served(context: Context, service: Service, site: Site, marker: str, timeout_s: float) -> None:
    clock, deadline = context.clock, context.clock.monotonic() + timeout_s
    await warn_about_unreachable_ports(context, service, is_running=False, has_new_ports=True)
    if site.is_automatic:
        await _wait_for_certificate(context, site, deadline)
    try:
        # With a timeout of its own, the wait would last that long even if a node can't open the port.
        async with asyncio.timeout(max(deadline - clock.monotonic(), PAGE_TIMEOUT_S)):
            await context.client.services.wait(service.id, stable_s=POLL_INTERVAL_S)
    except TimeoutError:
        raise DeadlineExceeded(
            "the dashboard does not run on every manager yet",
            hint=f"every manager must run this version; for details, run `swarmctl why {service.name}`",
        ) from None
    deadline = clock.monotonic() + min(timeout_s, PAGE_TIMEOUT_S)
    while (check := await asyncio.to_thread(check_site, site, marker)).problem:
        if clock.monotonic() >= deadline:
            raise FailedPrecondition(": ".join(filter(None, (check.problem, check.hint))))
        await asyncio.sleep(POLL_INTERVAL_S)
    if not check.is_trusted:
        context.output.print_to_stderr(
            "warning: this host does not trust the issuer of the dashboard's certificate; browsers need its root"
        )


async def _wait_for_certificate(context: Context, site: Site, deadline: float) -> None:
    client, is_announced = context.client, False
    while not any(each.name == site.secret for each in await client.secrets.list()):
        if not is_announced:
            context.output.print_to_stderr(f"waiting for the certificate for {site.host}")
            is_announced = True
        now = (await client.version()).at
        orders = [each for each in (await client.clusters.get()).certificate_orders if each.secret == site.secret]
        problem = orders[0].problem if orders else ""
        left_s = deadline - context.clock.monotonic()
        if left_s <= 0 or (problem and orders[0].not_before - now > left_s):
            reason = problem or "the ACME server has not issued it yet"
            raise FailedPrecondition(
                f"there is no certificate for {site.host}: {reason}",
                hint=f"point the DNS record of {site.host} to managers only, and open their ports 80 and 443",
            )
        await asyncio.sleep(POLL_INTERVAL_S)


async def _add_findings(context: Context, service: Service, error: SwarmError) -> None:
    """Add the leader's diagnosis, such as a port that another program uses, unless the error already states it."""
    with suppress(SwarmError):
        for finding in (await context.client.why(service.id)).findings:
            if not finding.certificate and finding.waits_for not in str(error):
                error.add_note(f"{finding.about} {finding.state}: {finding.waits_for}")
