"""Adds routes without backends for reserved hostnames, so that catch-all routes never receive their traffic.

Invariants:

- These routes exist only next to a catch-all route, so they open no port, and they have its port-wide settings.
- A route that serves all paths of the hostname, by name or wildcard, takes precedence. Only admins can add one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.exclusive_hostnames import RESERVED_ID_PREFIX
from swarmbus.kit.model.networking.ingress import (
    ANY,
    get_parent_wildcard,
    get_routed_hostnames,
    get_routed_paths,
    is_routed_by_name,
    is_tls,
)
from swarmbus.kit.model.networking.port_sharing import SHARED_PORT_FIELDS
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.model.states import Protocol


def build_reserved_routes(reserved: Mapping[str, Collection[int]], routes: Iterable[Route]) -> dict[str, Route]:
    """Return the routes by key. ``reserved`` has the ports of each hostname."""
    if not (numbers := {*each for each in reserved.values()}):
        return {}
    shared: defaultdict[int, list[Route]] = defaultdict(list)
    for route in routes:
        if route.published_port in numbers and route.protocol is Protocol.TCP and is_routed_by_name(route.ingress):
            shared[route.published_port].append(route)
    built = (_build_route(host, shared[number]) for host, ports in reserved.items() for number in ports)
    return {route.key: route for route in built if route is not None}


def _select_routes(routes: Iterable[Route], *names: str) -> list[Route]:
    found = (each for each in routes if not get_routed_hostnames(each.ingress).isdisjoint(names))
    return sorted(found, key=lambda each: each.key)


def _build_route(host: str, peers: Sequence[Route]) -> Route | None:
    if not (catch_alls := _select_routes(peers, ANY)):
        return None
    matches = _select_routes(peers, host, get_parent_wildcard(host))
    if any(each.ingress.http is None or "/" in get_routed_paths(each.ingress.http) for each in matches):
        return None
    named = _select_routes(matches, host)
    peer = (named or catch_alls)[0]
    ingress = IngressConfig(**{field: getattr(peer.ingress, field) for field in SHARED_PORT_FIELDS})
    route = Route(service_id=ServiceId(RESERVED_ID_PREFIX + host), published_port=peer.published_port, nodes=peer.nodes)
    if is_tls(peer.ingress) and not named:
        return replace(route, ingress=replace(ingress, sni=(host,)))
    # Either route of a hostname can get its TLS handshakes, so both need the certificate.
    own = peer.ingress.http or HttpConfig()
    http = HttpConfig(
        hosts=(host,), head_bytes_max=own.head_bytes_max, head_timeout_s=own.head_timeout_s, http2=own.http2
    )
    ingress = replace(ingress, http=http, tls_secret=peer.ingress.tls_secret)
    return replace(route, ingress=ingress, certificate=peer.certificate, certificate_nodes=peer.certificate_nodes)
