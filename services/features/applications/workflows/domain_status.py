"""Finds out whether an application's domains have their certificates and DNS records."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, Literal

from swarmbus.features.applications.workflows.domains import fetch_site
from swarmbus.kit.model.networking.ingress import ANY, get_certificate_hostnames, get_effective_ports, is_tls
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import choose_node
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.reachability import find_public_hosts

DNS_TIMEOUT_S: Final = 5.0
POLL_INTERVAL_S: Final = 0.5
CERTIFICATE_TIMEOUT_S: Final = 30.0
CertificateState = Literal["issued", "pending", "failed", "custom", "none"]


class DomainStatus(Value):
    name: str
    certificate: CertificateState
    """``custom`` is a certificate that the user provides, which isn't checked."""
    problem: str
    """Why there is no certificate, and what happens next."""
    dns: Literal["ok", "missing", "elsewhere", "unknown"]
    """Whether the caller's host resolves the name to a node. A proxy or NAT causes ``elsewhere``."""
    record: str
    """The DNS record that points the name to the cluster."""

    @property
    def id(self) -> str:
        return self.name


async def list_domains(context: Context, app: str, *, awaited: Collection[str]) -> list[DomainStatus]:
    """Return a site's hosts, including those of its stack file. Wait briefly for the certificates of ``awaited``."""
    site = await fetch_site(context, app)
    states = {}
    async for _ in Poll(context.clock, CERTIFICATE_TIMEOUT_S, POLL_INTERVAL_S):
        states = await _fetch_certificate_states(context, site)
        if all(states[x][0] != "pending" for x in states.keys() & awaited):
            break
    nodes, public = await context.client.nodes.list(stale=True), await find_public_hosts(context, [site.spec])
    node = choose_node(nodes, get_effective_ports(site.spec)[-1].ingress.nodes, public)
    target = public.get(node.id, node.status.addr) if node else ""
    own, *resolved = await asyncio.gather(*map(resolve_host, (target, *states)))
    known = {*(own or ()), *(each.status.addr for each in nodes if not get_site(each))}
    return [
        DomainStatus(
            name=host,
            certificate=state,
            problem=problem,
            dns="unknown" if found is None else "ok" if found & known else "elsewhere" if found else "missing",
            record=_format_record(host, target),
        )
        for (host, (state, problem)), found in zip(states.items(), resolved, strict=True)
    ]


async def _fetch_certificate_states(context: Context, site: Service) -> dict[str, tuple[CertificateState, str]]:
    findings, states = (await context.client.why(site.id)).findings, dict[str, tuple[CertificateState, str]]()
    for ingress in sorted((port.ingress for port in get_effective_ports(site.spec)), key=is_tls):
        for host in (each for each in get_certificate_hostnames(ingress) if each != ANY):
            found = [x for x in findings if host in x.uncertified_hosts or x.certificate == ingress.tls_secret.lower()]
            if not ingress.tls_auto:
                states[host] = "custom" if is_tls(ingress) else "none", ""
            elif found and found[0].remedy:
                states[host] = "failed", f"the cluster waits for {found[0].waits_for}; {found[0].remedy}"
            else:
                states[host] = ("pending", "it is being ordered") if found else ("issued", "")
    return states


async def resolve_host(host: str) -> set[str] | None:
    """Return a name's addresses, or None if the lookup failed."""
    with suppress(OSError, UnicodeError):
        try:
            lookup = asyncio.get_running_loop().getaddrinfo(host.replace("*", "any"), None, type=socket.SOCK_STREAM)
            return {str(each[4][0]) for each in await asyncio.wait_for(lookup, DNS_TIMEOUT_S)}
        except socket.gaierror as error:
            return None if error.errno == socket.EAI_AGAIN else set()
    return None


def _format_record(host: str, target: str) -> str:
    if not is_ip_address(target):
        return f"{host} CNAME {target}" if target and target != host else f"{host} A (a node's public address)"
    advice = "" if ip_address(target).is_global else " (or that node's public address)"
    return f"{host} {'AAAA' if ':' in target else 'A'} {target}{advice}"
