"""Adds the data that a port's options name to its route: password hashes, an error page, and a login service's route.

Invariant: if an object is missing or invalid, its data is empty, and gateways then reject requests that need a login.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_policies import (
    PAYLOAD_BYTES_MAX,
    find_login_port,
    list_access_controls,
    parse_forward_auth,
    parse_htpasswd,
)
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.specs import HttpConfig, PortConfig
from swarmbus.kit.state.view import StoreView

_NO_HTTP = HttpConfig()


def get_served_port(service: Service, port: PortConfig) -> PortConfig:
    """Return one of a service's allocated ports, with its labels applied.

    After an update, the allocated ports are briefly those of the previous spec, which the new labels may not match.
    Such a port keeps the access controls of its previous labels until the allocator replaces it.
    """
    current, previous = effective_port(port, service.spec.annotations.labels), service.previous_spec
    if previous is None or service.endpoint is None or service.endpoint.spec == service.spec.endpoint:
        return current
    before = effective_port(port, previous.annotations.labels)
    return before if set(list_access_controls(before.ingress)) - set(list_access_controls(current.ingress)) else current


def with_policy_data(view: StoreView, route: Route) -> Route:
    http = route.ingress.http
    if http is None:
        return route
    page = read_current_data(view.configs, http.error_page_config)
    return replace(
        route,
        redirect_host=http.hosts[0].lower() if http.redirect_from and http.hosts else "",
        password_hashes=read_password_hashes(view, http.basic_auth_secret),
        forward_auth_route=find_login_route_key(view, http.forward_auth),
        error_page=page if len(page) <= PAYLOAD_BYTES_MAX else b"",
    )


def has_references(route: Route) -> bool:
    """Return whether a route's options name a secret, config, or service."""
    http = route.ingress.http or _NO_HTTP
    return bool(route.ingress.tls_secret or http.basic_auth_secret or http.error_page_config or http.forward_auth)


def is_route_using(route: Route, obj: Secret | Config | Service) -> bool:
    http, name = route.ingress.http or _NO_HTTP, obj.name.lower()
    match obj:
        case Secret():
            return name in {route.ingress.tls_secret.lower(), http.basic_auth_secret.lower()}
        case Config():
            return name == http.error_page_config.lower()
        case Service():
            return name == http.forward_auth.partition(":")[0].lower()


def find_current_version(objects: Mapping[Any, Secret] | Mapping[Any, Config], name: str) -> Secret | Config | None:
    """Return the current version of a secret or config, ignoring the case of its name."""
    current = (each for each in objects.values() if each.superseded_by is None and each.name.lower() == name.lower())
    return next(current, None) if name else None


def read_current_data(objects: Mapping[Any, Secret] | Mapping[Any, Config], name: str) -> bytes:
    """Return the data of a secret or config, or empty bytes if there is none with this name."""
    found = find_current_version(objects, name)
    return b"" if found is None else found.spec.data


def read_password_hashes(view: StoreView, secret_name: str) -> dict[str, str]:
    return _parse_password_hashes(read_current_data(view.secrets, secret_name))


@lru_cache(maxsize=128)
def _parse_password_hashes(data: bytes) -> dict[str, str]:
    """Parse a file once for all ports that use it. Callers must not change the result."""
    with suppress(ValueError):
        return parse_htpasswd(data)
    return {}


def find_login_route_key(view: StoreView, forward_auth: str) -> str:
    """Return the key of the route that ``forward-auth`` names, or an empty string if there is no such route."""
    target = parse_forward_auth(forward_auth)
    login = None if target is None else view.find_service_by_name(target.service)
    # Require the login service's name to match in case too. Permission checks are case-sensitive, and two stacks can
    # have names that differ only in case.
    if target is None or login is None or login.name != target.service:
        return ""
    if (port := find_login_port(login, target)) is None:
        return ""
    return Route(service_id=login.id, published_port=port.published_port, ingress=port.ingress).key
