"""Adds port 80 routes for hostnames with ACME certificates, to serve HTTP-01 challenges and redirect clients to HTTPS.

The code calls these routes "fronts". No service publishes them: they are derived from the other routes, without I/O.

Invariants:

- If a service publishes port 80 for the same hostname, its route takes precedence.
- These routes never change the settings of port 80 that apply before a client has sent a hostname, such as the
  connection limit.
- One service's route never restricts the addresses or nodes that serve another service's route.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.routes import (
    Route,
)
from swarmbus.kit.model.networking.ingress import get_routed_hostnames, get_routed_paths, is_tls
from swarmbus.kit.model.networking.port_sharing import SHARED_PORT_FIELDS
from swarmbus.kit.model.networking.served_ports import REDIRECT_PORT, derive_redirect_port
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import Protocol


def build_port_80_routes(routes: Iterable[Route]) -> Mapping[str, Route]:
    """Return the port 80 challenge and redirect routes for these routes, by key.

    A hostname that a service already serves on port 80 gets no such route.
    """
    routes = tuple(routes)
    derived = [(route, port.ingress) for route in routes if (port := derive_redirect_port(route.ingress))]
    existing = [each for each in routes if (each.published_port, each.protocol) == (REDIRECT_PORT, Protocol.TCP)]
    if not derived or any(each.ingress.http is None or is_tls(each.ingress) for each in existing):
        return {}
    derived.sort(key=lambda each: (each[0].service_id, each[0].published_port))
    peer = existing[0] if existing else _merge_listener_settings(derived)
    claimed = {*get_routed_hostnames(each.ingress) for each in existing if _is_catch_all(each)}
    fronts: dict[str, Route] = {}
    for route, ingress in derived:
        assert ingress.http is not None
        if hosts := tuple(host for host in ingress.http.hosts if host not in claimed):
            redirected = tuple(host for host in ingress.http.redirect_from if host not in claimed)
            front = _build_https_redirect_route(
                route, replace(ingress.http, hosts=hosts, redirect_from=redirected), peer
            )
            fronts[front.key] = front
            claimed.update(hosts)
    return fronts


def _merge_listener_settings(derived: Sequence[tuple[Route, IngressConfig]]) -> Route:
    """Return a route with the settings of port 80. An address or node restriction applies only if all routes have it."""
    route, ingress = derived[0]
    if any(set(other.addresses) != set(ingress.addresses) for _, other in derived):
        ingress = replace(ingress, addresses=())
    if any(other.nodes != route.nodes for other, _ in derived):
        route, ingress = replace(route, nodes=None), replace(ingress, nodes=())
    return replace(route, ingress=ingress)


def _is_catch_all(route: Route) -> bool:
    """Return whether a route serves all otherwise unclaimed paths of its hostnames."""
    return route.ingress.http is not None and "/" in get_routed_paths(route.ingress.http)


def _build_https_redirect_route(route: Route, http: HttpConfig, peer: Route) -> Route:
    """Return a port 80 route that redirects to the TLS port of ``route``, with the port-wide settings of ``peer``."""
    peer_ingress = peer.ingress
    head = peer_ingress.http or HttpConfig()
    http = replace(http, head_bytes_max=head.head_bytes_max, head_timeout_s=head.head_timeout_s)
    shared = {field: getattr(peer_ingress, field) for field in SHARED_PORT_FIELDS}
    return replace(
        route,
        published_port=REDIRECT_PORT,
        target_port=0,
        port_name="",
        ingress=IngressConfig(http=http, **shared),
        labels={},
        nodes=peer.nodes,
        backends=(),
        certificate=b"",
        certificate_nodes=None,
        password_hashes={},
        stack="",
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
        task_options=(),
    )
