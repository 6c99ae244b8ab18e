"""Applies an application's domains and maintenance mode to the spec of its site.

Labels list what was added, so that it can be removed without the stack file.

Invariant: a domain has the access controls of the site's port.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.ingress import ANY, LABELS, effective_port, get_routed_hostnames
from swarmbus.kit.model.networking.port_coverage import cover_port
from swarmbus.kit.model.networking.port_policies import list_access_controls
from swarmbus.kit.model.spec_edits import add_labels, replace_container, replace_labels, replace_ports
from swarmbus.kit.model.specs import HttpConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.model.workloads.app_variables import without_app_variables

DOMAINS_LABEL: Final = "swarmbus.domains"
"""The label that lists the hosts that were added to a service's HTTPS port, separated by spaces."""
MAINTENANCE_LABEL: Final = "swarmbus.maintenance"
"""The label that lists the target ports that were put in maintenance mode, separated by spaces."""
PROXY_LABEL: Final = "swarmbus.domains.proxy"
"""The label with the target port that a domain switched to HTTP, followed by the variable that it added, if any."""
HTTPS_PORT: Final = 443
_HTTP_PORT: Final = 80
_TRUSTED_PROXIES: Final = "FORWARDED_ALLOW_IPS=*"


def with_domains(
    spec: ServiceSpec, domains: Sequence[str], redirects: Sequence[str] = (), *, maintenance: bool | None = False
) -> ServiceSpec:
    """Return the spec with these settings instead of its earlier ones.

    Raises FailedPrecondition if its ports can't have them.
    """
    earlier, spec = find_https_port(_without_redirects(spec)), without_domains(spec)
    spec = _add_domains(spec, domains, earlier) if domains else spec
    spec = _add_redirects(spec, redirects) if redirects else spec
    return _add_maintenance(spec) if maintenance else spec


def without_domains(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with only the hosts and the maintenance mode that its stack file sets."""
    spec = _without_redirects(spec)
    labels = dict(without_maintenance(spec).annotations.labels)
    if proxy := labels.pop(PROXY_LABEL, "").split():
        labels.pop(f"{LABELS}{proxy[0]}.http", None)
        if proxy[1:] and _TRUSTED_PROXIES in (env := list(spec.task.container.env)):
            env.remove(_TRUSTED_PROXIES)
            spec = _with_env(spec, env)
    added, port = labels.pop(DOMAINS_LABEL, "").split(), find_https_port(spec)
    spec = replace_labels(spec, labels)
    if not added or port is None:
        return spec
    if hosts := [each for each in _get_http(spec, port).hosts if each not in added]:
        return _with_hosts(spec, port, hosts)
    # A user may have added access controls to this port, which also cover the others.
    return replace_ports(spec, (cover_port(each, (port,)) for each in spec.endpoint.ports if each is not port))


def without_maintenance(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with only the maintenance mode that its stack file sets."""
    labels = dict(spec.annotations.labels)
    for target in labels.pop(MAINTENANCE_LABEL, "").split():
        labels.pop(f"{LABELS}{target}.maintenance", None)
    return replace_labels(spec, labels)


def find_https_port(spec: ServiceSpec) -> PortConfig | None:
    return next((each for each in _list_routed_ports(spec) if each.published_port == HTTPS_PORT), None)


def is_in_maintenance(spec: ServiceSpec) -> bool:
    return any(_get_http(spec, port).maintenance for port in spec.endpoint.ports)


def _add_domains(spec: ServiceSpec, domains: Sequence[str], earlier: PortConfig | None) -> ServiceSpec:
    if (port := find_https_port(spec)) is None:
        port = _build_https_port(spec, domains)
        if earlier and earlier.ingress.http and list_access_controls(earlier.ingress):
            http = replace(earlier.ingress.http, hosts=tuple(domains))
            port = replace(port, ingress=replace(earlier.ingress, http=http))
        spec = replace_ports(_switch_to_http(spec), (*spec.endpoint.ports, port))
        return add_labels(spec, {DOMAINS_LABEL: " ".join(domains)})
    ingress = effective_port(port, spec.annotations.labels).ingress
    served = get_routed_hostnames(ingress)
    if ingress.http is None or not ingress.tls_secret or ANY in served:
        raise _build_port_error(spec, "publishes port 443 without the options host and tls", "set them, or remove it")
    if not (added := [each for each in domains if each not in served]):
        return spec
    return add_labels(_with_hosts(spec, port, [*ingress.http.hosts, *added]), {DOMAINS_LABEL: " ".join(added)})


def _add_redirects(spec: ServiceSpec, names: Sequence[str]) -> ServiceSpec:
    port = find_https_port(spec)
    if port is None or not (http := _get_http(spec, port)).hosts:
        raise FailedPrecondition(
            f"{names[0]} would have no domain to redirect to", hint="add the main domain first, and remove it last"
        )
    if label := _find_label(spec, port, "redirect-from"):
        raise _build_port_error(spec, f"has the label {label}", "move that option to the port's x-ingress")
    if served := [name for name in names if name in http.hosts]:
        raise _build_port_error(spec, f"serves {served[0]} itself", "remove that host")
    if not (added := [name for name in names if name not in http.redirect_from]):
        return spec
    spec = _with_http(spec, port, redirect_from=(*http.redirect_from, *added))
    return add_labels(spec, {DOMAINS_LABEL: " ".join((*_list_added(spec), *added))})


def _without_redirects(spec: ServiceSpec) -> ServiceSpec:
    if (port := find_https_port(spec)) is None or not (port.ingress.http and port.ingress.http.redirect_from):
        return spec
    own = tuple(name for name in port.ingress.http.redirect_from if name not in _list_added(spec))
    return _with_http(spec, port, redirect_from=own)


def _list_added(spec: ServiceSpec) -> list[str]:
    return spec.annotations.labels.get(DOMAINS_LABEL, "").split()


def _switch_to_http(spec: ServiceSpec) -> ServiceSpec:
    """Make the site trust forwarding headers, so that it recognizes HTTPS. On a TCP port, clients could forge them."""
    port = _get_site_port(spec)
    if effective_port(port, spec.annotations.labels).ingress.http is not None:
        return spec
    spec = add_labels(spec, {f"{LABELS}{port.target_port}.http": "true", PROXY_LABEL: str(port.target_port)})
    is_set = any(each.startswith(_TRUSTED_PROXIES[:-1]) for each in without_app_variables(spec).task.container.env)
    if is_set or any(effective_port(x, spec.annotations.labels).ingress.http is None for x in spec.endpoint.ports):
        return spec
    spec = add_labels(spec, {PROXY_LABEL: f"{port.target_port} {_TRUSTED_PROXIES}"})
    return _with_env(spec, (_TRUSTED_PROXIES, *spec.task.container.env))


def _build_https_port(spec: ServiceSpec, domains: Sequence[str]) -> PortConfig:
    """Return a copy of the site's port. It has the same name and target, so the same labels apply to it."""
    port = _get_site_port(spec)
    if label := _find_label(spec, port, "host") or _find_label(spec, port, "redirect-from"):
        raise _build_port_error(spec, f"has the label {label}", "move that option to the port's x-ingress")
    http = replace(port.ingress.http or HttpConfig(), hosts=tuple(domains), redirect_from=())
    # With the default name, removing the first domain would leave the others without a certificate for a while.
    secret = f"{spec.annotations.name[:60]}.tls"
    ingress = replace(port.ingress, http=http, tls_auto=True, tls_secret=secret)
    return replace(port, published_port=HTTPS_PORT, ingress=ingress)


def _add_maintenance(spec: ServiceSpec) -> ServiceSpec:
    others = (x for x in _list_routed_ports(spec) if effective_port(x, spec.annotations.labels).ingress.http)
    targets = sorted(
        {str(x.target_port) for x in (_get_site_port(spec), *others) if not _get_http(spec, x).maintenance}
    )
    labels = {f"{LABELS}{each}.maintenance": "true" for each in targets}
    return add_labels(spec, {**labels, MAINTENANCE_LABEL: " ".join(targets)}) if targets else spec


def _list_routed_ports(spec: ServiceSpec) -> list[PortConfig]:
    return [x for x in spec.endpoint.ports if x.protocol is Protocol.TCP and x.publish_mode is PublishMode.INGRESS]


def _get_site_port(spec: ServiceSpec) -> PortConfig:
    if not (ports := _list_routed_ports(spec)):
        raise _build_port_error(spec, "has no TCP port that gateways serve", "publish one without mode: host")
    options = [(each, effective_port(each, spec.annotations.labels).ingress) for each in ports]
    if known := [port for port, ingress in options if ingress.http is not None]:
        return known[0]
    # The port is switched to HTTP, which would break another protocol, such as SSH or the task's own TLS.
    plain = [port for port, x in options if x.tls_secret or not (x.sni or HTTPS_PORT in _get_numbers(port))]
    likely = [each for each in plain if _HTTP_PORT in _get_numbers(each)] or plain
    if len({each.target_port for each in likely}) != 1:
        raise _build_port_error(spec, "has no port that is known to serve HTTP", "set the option http on that port")
    return likely[0]


def _get_numbers(port: PortConfig) -> tuple[int, int]:
    return port.target_port, port.published_port


def _get_http(spec: ServiceSpec, port: PortConfig) -> HttpConfig:
    return effective_port(port, spec.annotations.labels).ingress.http or HttpConfig()


def _find_label(spec: ServiceSpec, port: PortConfig, option: str) -> str:
    keys = (f"{LABELS}{each}.{option}" for each in (port.target_port, port.name))
    return next((each for each in keys if each in spec.annotations.labels), "")


def _with_hosts(spec: ServiceSpec, port: PortConfig, hosts: Sequence[str]) -> ServiceSpec:
    if label := _find_label(spec, port, "host"):
        return add_labels(spec, {label: ",".join(hosts)})
    return _with_http(spec, port, hosts=tuple(hosts))


def _with_http(spec: ServiceSpec, port: PortConfig, **names: tuple[str, ...]) -> ServiceSpec:
    ingress = replace(port.ingress, http=replace(port.ingress.http or HttpConfig(), **names))
    return replace_ports(
        spec, (replace(each, ingress=ingress) if each is port else each for each in spec.endpoint.ports)
    )


def _with_env(spec: ServiceSpec, env: Iterable[str]) -> ServiceSpec:
    return replace_container(spec, env=tuple(env))


def _build_port_error(spec: ServiceSpec, reason: str, remedy: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot apply domains or maintenance mode to {spec.annotations.name}: it {reason}",
        hint=f"in the stack file, {remedy}",
    )
