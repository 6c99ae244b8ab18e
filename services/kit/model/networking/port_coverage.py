"""Extends the access controls of a published port to the service's other ports with the same target.

Invariants:

- A port without the option ``public`` has each kind of access control that any port with its target has.
- If a port has a login, every port with its target serves HTTP, so that it can remove the login's headers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_policies import list_access_controls
from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import DataPlane, PublishMode

UNPUBLISHED_LABEL: Final = "swarmbus.unpublished"
"""The stored ports that the leader removed because they bypassed access controls, each as ``PUBLISHED:TARGET``."""
_NO_HTTP = HttpConfig()
_USER_HEADER: Final = "x-forwarded-user"
_CREDENTIAL_HEADERS: Final = frozenset({"authorization", "cookie", "set-cookie"})
"""An application verifies these itself, and a webhook may need them."""


def list_written_ports(spec: ServiceSpec | SpecVersion) -> list[PortConfig]:
    """Return a stored spec's ports with only their own options and labels."""
    return [effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports]


def cover_port(port: PortConfig, ports: Iterable[PortConfig]) -> PortConfig:
    """Return a port with the access controls that it lacks, each from the first of ``ports`` that has it."""
    ingress = port.ingress
    for other in _select_siblings(port, ports):
        if not ingress.public:
            ingress = _add_missing_controls(ingress, other.ingress)
        elif _list_login_headers(other.ingress):
            ingress = replace(ingress, http=ingress.http or _NO_HTTP)
    return port if ingress == port.ingress else replace(port, ingress=replace(ingress, plane=DataPlane.USERLAND))


def list_covered_ports(spec: ServiceSpec) -> list[PortConfig]:
    """Return a stored spec's ports, each with the access controls of its target."""
    ports = list_written_ports(spec)
    guarded = [each for each in ports if list_access_controls(each.ingress)]
    return [cover_port(each, guarded) for each in ports]


def list_foreign_login_headers(port: PortConfig, ports: Iterable[PortConfig]) -> list[str]:
    """Return the headers that only the logins of other ports set. The target trusts them, so this port removes them."""
    names = {*_list_login_headers(each.ingress) for each in _select_siblings(port, ports)}
    return sorted(names - _list_login_headers(port.ingress) - _CREDENTIAL_HEADERS)


def without_request_headers(ingress: IngressConfig, names: Iterable[str]) -> IngressConfig:
    """Return options that also remove these headers from requests. Only an HTTP port can do that."""
    if ingress.http is None or not (rules := tuple(f"{name}:" for name in names)):
        return ingress
    return replace(ingress, http=replace(ingress.http, request_headers=(*ingress.http.request_headers, *rules)))


def format_port_numbers(port: PortConfig) -> str:
    return f"{port.published_port}:{port.target_port}"


def find_uncovered_ports(spec: ServiceSpec) -> Iterator[tuple[int, str]]:
    """Yield the index of each port on which gateways can't enforce the controls of its target, with the reason."""
    ports = list_written_ports(spec)
    h2c_ports = [x for x in ports if (x.ingress.http or _NO_HTTP).h2c and list_access_controls(x.ingress)]
    for index, (port, result) in enumerate(zip(ports, list_covered_ports(spec), strict=True)):
        own, covered = port.ingress, result.ingress
        if covered == own:
            continue
        missing = " and ".join(each for each in list_access_controls(covered) if each not in list_access_controls(own))
        # These options have another meaning on an HTTP port, or none.
        obstacles = {
            "sni": own.sni,
            "proxy-from": own.proxy_from and not own.tls_secret,
            "no h2c": any(_select_siblings(port, h2c_ports)),
        }
        cause = next((name for name, value in obstacles.items() if value and covered.http and not own.http), "")
        if cause := "mode=host" if port.publish_mode is PublishMode.HOST else cause:
            effect = "let clients forge the login headers" if own.public else f"bypass {missing}"
            yield index, f"would {effect} of target port {port.target_port}, because it has {cause}"


def _select_siblings(port: PortConfig, ports: Iterable[PortConfig]) -> Iterator[PortConfig]:
    return (each for each in ports if (each.target_port, each.protocol) == (port.target_port, port.protocol))


def _list_login_headers(ingress: IngressConfig) -> set[str]:
    """Return the names in one spelling, because gateways ignore their case and punctuation."""
    http = ingress.http or _NO_HTTP
    names = {re.sub("[^a-z0-9]", "-", name.lower()) for name in http.forward_auth_headers}
    return names | {_USER_HEADER} if http.basic_auth_secret or http.forward_auth else set()


def _add_missing_controls(own: IngressConfig, other: IngressConfig) -> IngressConfig:
    http, given = own.http or _NO_HTTP, other.http or _NO_HTTP
    if not (http.basic_auth_secret or http.forward_auth):
        http = replace(
            http,
            basic_auth_secret=given.basic_auth_secret,
            forward_auth=given.forward_auth,
            forward_auth_headers=given.forward_auth_headers,
        )
    http = replace(http, maintenance=http.maintenance or given.maintenance)
    return replace(own, allow=own.allow or other.allow, http=own.http if http == _NO_HTTP else http)
