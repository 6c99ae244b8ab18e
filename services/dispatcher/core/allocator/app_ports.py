"""Limits an application's generated port to loopback, from when its first domain has a certificate until it has none.

Only the allocated port changes. So the spec, which deployments compare and restore, doesn't depend on certificates.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import effective_port, get_parent_wildcard, is_tls, list_hostnames
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.certificates import find_uncertified_hosts
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, find_https_port
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT
from swarmbus.kit.state.ports import get_published_ports
from swarmbus.kit.state.view import StoreView

LOOPBACK: Final = ("127.0.0.1", "::1")


def has_domains(service: Service) -> bool:
    return DOMAINS_LABEL in service.spec.annotations.labels


def has_closed_port(service: Service) -> bool:
    endpoint = service.endpoint
    if endpoint is None or any(port.ingress.addresses == LOOPBACK for port in endpoint.spec.ports):
        return False
    return any(port.ingress.addresses == LOOPBACK for port in endpoint.ports)


def with_generated_port_limited(view: StoreView, service: Service, now: float, *, was_closed: bool) -> Service:
    """Return an allocated service with its generated port closed or open. An expired certificate doesn't open it."""
    endpoint, https = service.endpoint, find_https_port(service.spec) if has_domains(service) else None
    if endpoint is None or len(endpoint.ports) != len(endpoint.spec.ports) or not (https or was_closed):
        return service
    is_closed = https is not None and (was_closed or _has_certificate(view, service, https, now))
    ports = []
    for written, port in zip(endpoint.spec.ports, endpoint.ports, strict=True):
        is_limited = https is not None and is_closed and _is_generated(service, written, https)
        addresses = LOOPBACK if is_limited else written.ingress.addresses
        # The store would reject the write, because services that share a port must have the same addresses.
        is_fixed = addresses == port.ingress.addresses or _is_shared(view, service, port)
        ports.append(port if is_fixed else replace(port, ingress=replace(port.ingress, addresses=addresses)))
    return (
        service if tuple(ports) == endpoint.ports else replace(service, endpoint=replace(endpoint, ports=tuple(ports)))
    )


def _has_certificate(view: StoreView, service: Service, https: PortConfig, now: float) -> bool:
    """Return whether a domain has a valid certificate. The secret can also be left over from other domains."""
    ingress = effective_port(https, service.spec.annotations.labels).ingress
    hosts = {each.lower() for each in list_hostnames(ingress)}
    hosts |= set(map(get_parent_wildcard, hosts))
    named = (each for each in view.secrets.values() if each.name.lower() == ingress.tls_secret.lower())
    current = (each.spec.data for each in named if each.superseded_by is None)
    return any(len(find_uncertified_hosts(pem, hosts, now)) < len(hosts) for pem in current)


def _is_generated(service: Service, port: PortConfig, https: PortConfig) -> bool:
    """Return whether a port is a plain way to the site whose number and addresses the user didn't choose."""
    ingress = effective_port(port, service.spec.annotations.labels).ingress
    is_site = (port.target_port, port.protocol, port.publish_mode) == (
        https.target_port,
        https.protocol,
        PublishMode.INGRESS,
    )
    is_automatic = (
        not port.published_port or f"{PUBLISHED_PORT}={port.published_port}" in service.spec.task.container.env
    )
    return is_site and is_automatic and not (ingress.public or ingress.addresses or is_tls(ingress))


def _is_shared(view: StoreView, service: Service, port: PortConfig) -> bool:
    others = (*get_published_ports(each) for each in view.services.values() if each.id != service.id)
    return any((each.published_port, each.protocol) == (port.published_port, port.protocol) for each in others)
