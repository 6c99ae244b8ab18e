"""Adds the data that a port's options name to its route: password hashes, an error page, and a login service's route.

Invariant: if an object is missing or invalid, its data is empty, and gateways then reject requests that need a login.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_coverage import cover_port, list_written_ports
from swarmbus.kit.model.networking.port_policies import (
    PAYLOAD_BYTES_MAX,
    find_login_port,
    get_basic_auth_secret_names,
    is_restricted,
    list_access_controls,
    parse_forward_auth,
    parse_htpasswd,
)
from swarmbus.kit.model.objects import Config, Secret, Service, SpecVersion, get_allocated_ports
from swarmbus.kit.model.specs import HttpConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.workloads.spec_equivalence import is_same_code
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView

_NO_HTTP = HttpConfig()


def find_version_spec(view: StoreView, service: Service, version: int) -> ServiceSpec | SpecVersion:
    """Return the spec with the port options for the tasks of a spec version.

    The template is the last resort, because it lacks the changes to options that replaced no tasks.
    """
    template = view.spec(service.id, version)
    if template is None or version == service.spec_version or is_same_code(template, service.spec):
        return service.spec
    previous = service.previous_spec
    return previous if previous is not None and is_same_code(template, previous) else template


def find_version_port(source: ServiceSpec | SpecVersion, service: Service, port: PortConfig) -> PortConfig:
    """Return one of a service's ports as another spec has it, or unchanged if that spec lacks the port."""
    others = {each.published_port for each in service.spec.endpoint.ports} - {0, port.published_port}
    targets = {each.target_port for each in service.spec.endpoint.ports}
    matches = (
        each
        for each in list_written_ports(source)
        if (each.target_port, each.protocol, each.publish_mode) == (port.target_port, port.protocol, port.publish_mode)
        # An earlier target needs identical options, so that it is never exposed without its own access controls.
        or (each.target_port not in targets and replace(each, target_port=port.target_port) == port)
        if each.published_port not in others
    )
    return min(matches, key=lambda p: (p.published_port != port.published_port, p.name != port.name), default=port)


def get_served_port(service: Service, port: PortConfig) -> PortConfig:
    """Return one of a service's allocated ports, with its labels and the access controls of its target."""
    served = _apply_labels(service, port)
    allocated = get_allocated_ports(service)
    if len(allocated) < 2 and len(service.spec.endpoint.ports) < 2:
        return served
    siblings = (_apply_labels(service, each) for each in allocated if each.target_port == port.target_port)
    return cover_port(served, (*siblings, *list_written_ports(service.spec)))


def _apply_labels(service: Service, port: PortConfig) -> PortConfig:
    """Return an allocated port with its labels applied.

    After an update, the allocated ports are briefly those of the previous spec, which the new labels may not match.
    Such a port keeps the access controls of its previous labels until the allocator replaces it.
    """
    current, previous = effective_port(port, service.spec.annotations.labels), service.previous_spec
    if previous is None or service.endpoint is None or service.endpoint.spec == service.spec.endpoint:
        return current
    before = effective_port(port, previous.annotations.labels)
    return before if set(list_access_controls(before.ingress)) - set(list_access_controls(current.ingress)) else current


def with_task_socket(service: Service, port: PortConfig) -> PortConfig:
    """Return a port with the ``task_socket`` that the service's kind requires, which no update can set or remove."""
    kind = classify_system_task(service.spec)
    is_required = kind is not None and kind.HAS_EXCLUSIVE_HOSTNAMES and port.protocol is Protocol.TCP
    if port.ingress.task_socket == is_required:
        return port
    return replace(port, ingress=replace(port.ingress, task_socket=is_required))


def may_change_access(old: Service | None, new: Service) -> bool:
    """Return whether a service has a restricted port, and a change affects the settings of its ports."""
    labels = new.spec.annotations.labels
    if old and (old.spec.annotations.labels, old.spec.endpoint, old.endpoint) == (
        labels,
        new.spec.endpoint,
        new.endpoint,
    ):
        return False
    ports = (*new.spec.endpoint.ports, *(get_allocated_ports(new)))
    return any(is_restricted(effective_port(port, labels).ingress) for port in ports)


def is_password_secret(view: StoreView, secret: Secret) -> bool:
    return any(secret.name.lower() in get_basic_auth_secret_names(each.spec) for each in view.services.values())


def build_old_password_error(secret: Secret, nodes: Iterable[str] = ()) -> FailedPrecondition:
    return FailedPrecondition(
        f"secret {secret.name} was rotated, but its old passwords may work on {', '.join(nodes) or 'some nodes'} "
        "until each gateway has the change: check the nodes with `swarmctl node ls`"
    )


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
    return Route(
        service_id=login.id, published_port=port.published_port, ingress=get_served_port(login, port).ingress
    ).key
