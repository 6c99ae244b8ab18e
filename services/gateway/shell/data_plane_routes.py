"""Converts the leader's routes for published ports to the format that the gateway's proxy workers receive."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.plane import messages
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.networking.ingress import WEBSOCKET, is_tls, list_hostnames
from swarmbus.kit.model.networking.port_policies import format_task_socket_name, parse_forward_auth
from swarmbus.kit.model.networking.route_costs import TASK_PORTS
from swarmbus.kit.model.specs import HttpConfig
from swarmbus.kit.runtime.host.local_address import LOOPBACK


def localize_route(route: Route, node_id: str, translated: Mapping[str, str]) -> Route:
    """Give a node's own tasks its local address, because a host behind NAT often can't connect to its public one."""
    if not translated:
        return route
    backends = (
        replace(each, addr=translated.get(each.addr, each.addr)) if each.node_id == node_id else each
        for each in route.backends
    )
    return replace(route, backends=tuple(backends))


def to_data_plane_route(route: Route, node_id: str, workers: int) -> messages.PortRoute:
    """Convert a route to the data plane's format. The connection limit is divided among the node's ``workers``."""
    ingress = route.ingress
    http = ingress.http
    versions = (Route(service_id=route.service_id, published_port=0, ingress=each) for each in route.task_options)
    settings = messages.PortSettings(
        algorithm=ingress.algorithm.value,
        slow_start_s=ingress.slow_start_s,
        local_first=ingress.local_first,
        idle_timeout_s=ingress.idle_timeout_s,
        connections_max=-(-ingress.connections_max // workers),
        proxy_from=list(ingress.proxy_from),
        proxy_to=ingress.proxy_to.value,
        hosts=list(list_hostnames(ingress)),
        is_tls=is_tls(ingress),
        tls_pem=route.certificate.decode(errors="replace"),
        tls_ends=bool(ingress.tls_secret),
        transparent=ingress.transparent,
        https_port=route.redirect_port,
        rate_burst=0,
        logged_as=(route.service_name or route.service_id) if route.is_logged or (http and http.access_log) else "",
        is_uncertified=route.is_uncertified,
        allow=list(ingress.allow),
        task_options=[to_data_plane_route(each, node_id, workers).settings for each in versions],
        local_addresses=(list(ingress.addresses) or None) if route.nodes is None or node_id in route.nodes else [],
    )
    if http is not None:
        settings = settings._replace(
            http_head_bytes_max=http.head_bytes_max,
            http_head_timeout_s=http.head_timeout_s,
            paths=list(http.paths),
            http_body_bytes_max=http.body_bytes_max,
            hsts_s=int(http.hsts_s),
            rate_per_s=http.rate_per_s,
            rate_burst=http.rate_burst or max(1, math.ceil(http.rate_per_s)),
            answer_timeout_s=http.answer_timeout_s,
            upgrades=[protocol.lower() for protocol in (WEBSOCKET, *http.upgrades)],
            policy=_build_policy_settings(route, http),
            trusted_proxies=list(http.trusted_proxies),
            http2=http.http2,
            h2c=http.h2c,
            compress=http.compress,
        )
    build_endpoint = _build_socket_endpoint if ingress.task_socket else _build_backend_endpoint
    endpoints = [end for backend in route.backends if (end := build_endpoint(backend, node_id)) is not None]
    scaling = messages.RouteScaling(
        service_id=route.service_id,
        hold_s=route.hold_s,
        is_asleep=route.is_asleep,
        canary_version=route.canary_version,
        canary_percent=route.canary_percent,
        is_watched=route.is_watched,
        update_delay_s=route.update_delay_s,
        holder_id=route.holder_id,
    )
    if http is not None:
        scaling = scaling._replace(no_wake=list(http.no_wake), canary_header=http.canary_header)
    return messages.PortRoute(route.key, endpoints, settings, scaling)


def _build_policy_settings(route: Route, http: HttpConfig) -> HttpPolicySettings | None:
    """Return a route's policy, or None if it has none, which enables the data plane's fast paths."""
    login = parse_forward_auth(http.forward_auth)
    settings = HttpPolicySettings(
        redirect_from=list(http.redirect_from),
        redirect_to=route.redirect_host,
        request_headers=list(http.request_headers),
        response_headers=list(http.response_headers),
        strip_prefix=http.strip_prefix,
        password_hashes=route.password_hashes if http.basic_auth_secret else None,
        forward_auth_path=(login.path if login else "/") if http.forward_auth else "",
        forward_auth_route=route.forward_auth_route,
        forward_auth_headers=list(http.forward_auth_headers),
        error_page=route.error_page.decode("latin-1"),
        maintenance=http.maintenance,
        sticky_cookie=http.sticky_cookie,
        stack=route.stack,
    )
    return None if settings == HttpPolicySettings() else settings


def _may_use_loopback(backend: Backend, node_id: str) -> bool:
    """Return whether a task on this node was assigned its port on loopback as well as on the node's address."""
    is_assigned = backend.node_id == node_id and backend.port in TASK_PORTS and not backend.is_isolated
    return is_assigned and backend.addr != LOOPBACK


def get_local_task_ports(routes: Collection[Route], node_id: str) -> frozenset[str]:
    """Return the ports, such as ``20001/tcp``, at which a published port would intercept connections to a local task."""
    if not any(route.published_port in TASK_PORTS for route in routes):
        return frozenset()
    return frozenset(
        f"{backend.port}/{route.protocol.value}"
        for route in routes
        for backend in route.backends
        if _may_use_loopback(backend, node_id)
    )


def find_task_with_port(routes: Collection[Route], published: Route, node_id: str) -> str:
    """Return the ID of the local task that was assigned the number of a published port, or an empty string."""
    if published.published_port not in TASK_PORTS:
        return ""
    for route in routes:
        # A task that is reached at its target port has its own address, so it doesn't use the node's port.
        if route.protocol is published.protocol and route.target_port != published.published_port:
            for backend in route.backends:
                if (backend.node_id, backend.port) == (node_id, published.published_port):
                    return backend.task_id
    return ""


def _build_socket_endpoint(backend: Backend, node_id: str) -> messages.BackendEndpoint | None:
    """Return an endpoint that leads only to the task's Unix socket, or to the gateway on the task's node."""
    end = _build_backend_endpoint(backend, node_id)
    if end is None or not (end.local or end.via):
        return None
    return end._replace(loopback="", entrance="", socket_name=format_task_socket_name(end.port) if end.local else "")


def _build_backend_endpoint(backend: Backend, node_id: str) -> messages.BackendEndpoint | None:
    """Return the endpoint through which a node reaches a task, or None if the task is unreachable."""
    local = backend.node_id == node_id
    is_relayed = backend.is_private and not local
    if is_relayed and not backend.via:
        return None
    return messages.BackendEndpoint(
        task_id=backend.task_id,
        addr=backend.addr,
        port=backend.port,
        draining=backend.draining,
        weight=backend.weight,
        local=local,
        node_id=backend.node_id,
        via=backend.via if is_relayed else "",
        loopback=LOOPBACK if _may_use_loopback(backend, node_id) else "",
        entrance="" if local else backend.entrance,
        is_canary=backend.is_canary,
        options_index=backend.options_index,
        is_node_down=backend.is_node_down,
        is_standby=backend.is_standby,
    )
