"""Checks that the cluster can order the automatic TLS certificates (``tls=auto``) that a service requests."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.kit.errors import Problem
from swarmbus.kit.model.cluster_specs import ACME_DISABLED_LABEL, LETS_ENCRYPT
from swarmbus.kit.model.networking.ingress import WILDCARD, get_acme_hosts_by_secret
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.certificates import ORDERS_BYTES_MAX, max_acme_order_bytes
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.remedy import Placeholder, swarmctl
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.kit.state.transaction import Action, build_update_op
from swarmbus.kit.state.view import StoreView

SET_ACME_SERVER_COMMAND = swarmctl(
    "cluster update --acme-directory", Placeholder("URL"), "--acme-contact", Placeholder("ADDRESS"), backticks=False
)
SET_DNS_DRIVER_COMMAND = swarmctl("cluster update --acme-dns-driver", Placeholder("DRIVER"), backticks=False)


def has_acme_server(view: StoreView) -> bool:
    return view.cluster is not None and bool(view.cluster.spec.acme.directory)


def with_default_acme_server(view: StoreView, result: RequestResult) -> RequestResult:
    """Add the write that selects Let's Encrypt, if these authorized writes add a domain that needs it.

    This applies to operators too, who can neither choose the server nor override an admin's choice.
    """
    service, cluster = result.obj, view.cluster
    if cluster is None or not isinstance(service, Service) or not _uses_default_server(view, service.spec):
        return result
    old = view.services.get(service.id)
    is_written = any(op.id == service.id and op.action is not Action.REMOVE for op in result.ops)
    if not is_written or (old and get_acme_hosts_by_secret(old.spec) == get_acme_hosts_by_secret(service.spec)):
        return result
    spec = replace(cluster.spec, acme=replace(cluster.spec.acme, directory=LETS_ENCRYPT))
    return replace(result, ops=(*result.ops, build_update_op(replace(cluster, spec=spec))))


def _uses_default_server(view: StoreView, spec: ServiceSpec) -> bool:
    """Return whether a spec has an application's domain, in a cluster that never had ACME turned on or off."""
    if (cluster := view.cluster) is None or has_acme_server(view) or DOMAINS_LABEL not in spec.annotations.labels:
        return False
    is_disabled = cluster.acme_account is not None or ACME_DISABLED_LABEL in cluster.spec.annotations.labels
    return not is_disabled and bool(get_acme_hosts_by_secret(spec))


def acme_setup_problems(view: StoreView, spec: ServiceSpec, already_requested: Container[str]) -> Iterator[Problem]:
    """Yield a problem for each newly requested certificate that can't be ordered with the current ACME settings."""
    secrets = {each.name.lower() for each in view.secrets.values()}
    for secret, hosts in sorted(get_acme_hosts_by_secret(spec).items()):
        if secret in secrets or secret in already_requested:
            continue
        if not has_acme_server(view) and not _uses_default_server(view, spec):
            reason = "requires an ACME server, but none is configured"
            yield Problem(
                path="endpoint.ports", reason=reason, value="tls=auto", hint=f"configure one: {SET_ACME_SERVER_COMMAND}"
            )
        elif not has_acme_challenge_for_hosts(view, hosts):
            reason = "requires a DNS driver to validate the wildcard, but none is configured"
            hint = f"configure one (see docs/reference/driver-protocols.md): {SET_DNS_DRIVER_COMMAND}; or list each hostname"
            yield Problem(path="endpoint.ports", reason=reason, value=min(hosts), hint=hint)


def too_many_orders(view: StoreView, spec: ServiceSpec, already_requested: Container[str]) -> Iterator[Problem]:
    """Yield a problem if a service requests new certificates while too many ACME orders are pending.

    The limit keeps pending orders from filling the store when the ACME server is unresponsive or rejects them.
    """
    secrets = {each.name.lower() for each in view.secrets.values()}
    new = {
        name: hosts
        for name, hosts in get_acme_hosts_by_secret(spec).items()
        if name not in secrets and name not in already_requested
    }
    if not new:
        return
    waiting: dict[str, frozenset[str]] = {}
    for service in view.services.values():
        for secret, hosts in get_acme_hosts_by_secret(service.spec).items():
            if secret not in secrets:
                waiting[secret] = waiting.get(secret, frozenset()) | hosts
    every = {**waiting, **{name: waiting.get(name, frozenset()) | hosts for name, hosts in new.items()}}
    if sum(map(max_acme_order_bytes, every.values())) > ORDERS_BYTES_MAX // 2:
        reason = (
            f"would leave certificate orders pending for {sum(map(len, every.values())):,} names, which exceeds the "
            "limit"
        )
        hint = (
            "publish some of them later, or use a wildcard; run `swarmctl why SERVICE` to see why the other orders "
            "are pending"
        )
        yield Problem(path="endpoint.ports", reason=reason, value=min(min(hosts) for hosts in new.values()), hint=hint)


def has_acme_challenge_for_hosts(view: StoreView, hosts: Iterable[str]) -> bool:
    """Return whether an ACME challenge type is available for each of these hostnames."""
    has_driver = view.cluster is not None and bool(view.cluster.spec.acme.dns_driver)
    return has_driver or not any(host.startswith(WILDCARD) for host in hosts)
