"""Keeps a stored domain from taking another service's traffic when a user with more permissions applies it.

An operator can store any domain in an application's record or a plan, and the leader checks only the user who applies it.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import HOSTNAMES_KIND, get_record_key
from swarmbus.kit.model.networking.exclusive_hostnames import find_named_overlap
from swarmbus.kit.model.networking.ingress import effective_port, get_routed_hostnames
from swarmbus.kit.model.specs import PortConfig, ServiceSpec
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, find_https_port
from swarmbus.kit.state.route_claims import RouteClaims
from swarmbus.operations.apps import fetch_app
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep


async def check_new_domains(client: Client, plan: DeploymentPlan, chosen: Collection[str], *, is_admin: bool) -> None:
    """Raise PermissionDenied if a plan adds a domain that is taken, unless an admin approved it or it is ``chosen``."""
    if not (added := {host: port for host, port in _list_new_domains(plan.steps) if host not in chosen}):
        return
    variables = await fetch_app(client, plan.stack)
    approved = {domain.host for domain in variables.domains if domain.is_approved}
    sites = _list_sites(plan.steps)
    routes = RouteClaims(each for each in await client.services.list() if each.name not in sites)
    # The leader denies the reserved names to every other user.
    records = await client.resources.list(Filters(kinds=(HOSTNAMES_KIND,))) if is_admin else ()
    reserved = [get_record_key(each.id) for each in records]
    reasons = {}
    for host in sorted(added.keys() - approved):
        if conflict := next(routes.find_conflicts([added[host]], (), allow_broader=False), None):
            reasons[host] = f"service {conflict.service} {conflict.reason}"
        elif find_named_overlap(reserved, added[host]):
            reasons[host] = f"{host} overlaps a name that is reserved for the dashboard"
    if reasons:
        error = PermissionDenied(
            f"cannot add a domain that an operator may have stored for {plan.stack}: {'; '.join(reasons.values())}"
        )
        hosts = shlex.join(reasons)
        if reasons.keys() <= {*variables.hosts, *variables.redirects}:
            error.add_note(f"remove it with `swarmctl app domain rm {hosts} -a {plan.stack}`")
        else:
            error.add_note(f"to serve it anyway, run `swarmctl app domain add {hosts} -a {plan.stack}`")
        raise error


def _list_sites(steps: Sequence[ServiceStep]) -> set[str]:
    """Return the services that have the application's domains before or after the steps."""
    return {x.name for x in steps for spec in (x.old, x.spec) if spec and DOMAINS_LABEL in spec.annotations.labels}


def _list_new_domains(steps: Sequence[ServiceStep]) -> Iterator[tuple[str, PortConfig]]:
    """Yield each new domain with a port that serves only that name. An operator can forge the old spec's label."""
    for step in steps:
        if step.spec and (port := _find_port(step.spec)) and (http := port.ingress.http):
            old = _find_port(step.old) if step.old else None
            for host in step.spec.annotations.labels.get(DOMAINS_LABEL, "").split():
                if old is None or host not in get_routed_hostnames(old.ingress):
                    own = replace(http, hosts=(host,), redirect_from=())
                    yield host, replace(port, ingress=replace(port.ingress, http=own))


def _find_port(spec: ServiceSpec) -> PortConfig | None:
    port = find_https_port(spec)
    return None if port is None else effective_port(port, spec.annotations.labels)
