"""Adds port 80 routes for hostnames with ACME certificates, to serve HTTP-01 challenges and redirect clients to HTTPS.

The code calls these routes "fronts". No service publishes them: they are derived from the other routes, without I/O.

Invariants:

- If a service publishes port 80 for the same hostname, its route takes precedence.
- These routes never change the settings of port 80 that apply before a client has sent a hostname, such as the
  connection limit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.networking.ingress import (
    get_certificate_hostnames,
    get_routed_hostnames,
    get_routed_paths,
    is_tls,
)
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import Protocol

FRONT_PORT = 80
SHARED_PORT_FIELDS = ("addresses", "nodes", "proxy_from", "connections_max", "idle_timeout_s")
"""The settings that all services on one port must share."""


def build_port_80_routes(routes: Iterable[Route]) -> Mapping[str, Route]:
    """Return the port 80 challenge and redirect routes for these routes, by key.

    A hostname that a service already serves on port 80 gets no such route.
    """
    routes = tuple(routes)
    acme_routes = [route for route in routes if route.ingress.tls_auto and get_certificate_hostnames(route.ingress)]
    existing = [each for each in routes if (each.published_port, each.protocol) == (FRONT_PORT, Protocol.TCP)]
    if not acme_routes or any(each.ingress.http is None or is_tls(each.ingress) for each in existing):
        return {}
    acme_routes.sort(key=lambda route: (route.service_id, route.published_port))
    claimed = {name for each in existing if _is_catch_all(each) for name in get_routed_hostnames(each.ingress)}
    fronts: dict[str, Route] = {}
    for route in acme_routes:
        hosts = tuple(host for host in get_certificate_hostnames(route.ingress) if host not in claimed)
        if hosts:
            front = _build_https_redirect_route(route, hosts, (existing or acme_routes)[0])
            fronts[front.key] = front
            claimed |= get_routed_hostnames(front.ingress)
    return fronts


def _is_catch_all(route: Route) -> bool:
    """Return whether a route serves all otherwise unclaimed paths of its hostnames."""
    return route.ingress.http is not None and "/" in get_routed_paths(route.ingress.http)


def _build_https_redirect_route(route: Route, hosts: tuple[str, ...], peer: Route) -> Route:
    """Return a port 80 route that redirects to the TLS port of ``route``, with the port-wide settings of ``peer``."""
    peer_ingress = peer.ingress
    head = peer_ingress.http or HttpConfig()
    redirected = set(map(str.lower, (route.ingress.http or HttpConfig()).redirect_from))
    http = HttpConfig(
        head_bytes_max=head.head_bytes_max,
        head_timeout_s=head.head_timeout_s,
        # Also list the redirected names in ``hosts``. An older gateway ignores ``redirect_from``, and would match every
        # host name if ``hosts`` were empty.
        hosts=hosts,
        redirect_from=tuple(host for host in hosts if host in redirected),
    )
    shared = {field: getattr(peer_ingress, field) for field in SHARED_PORT_FIELDS}
    return replace(
        route,
        published_port=FRONT_PORT,
        target_port=0,
        port_name="",
        ingress=IngressConfig(http=http, **shared),
        labels={},
        nodes=peer.nodes,
        backends=(),
        certificate=b"",
        password_hashes={},
        forward_auth_route="",
        error_page=b"",
        redirect_port=route.published_port,
        is_uncertified=not route.certificate,
        # A redirect isn't load on the service, and doesn't need a task.
        is_watched=False,
        hold_s=0.0,
        is_asleep=False,
        canary_version=0,
        canary_percent=0.0,
    )
