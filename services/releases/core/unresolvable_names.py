"""Finds services that are configured to connect to another service of their stack by a name that won't resolve.

A native process is on no network unless its file sets one, and a name resolves only on a network that both services are
on. Does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import Final

from swarmbus.kit import errors
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.network_rules import WITHOUT_ENGINE
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.model.text import parse_assignments
from swarmbus.spec.stack.file import StackFile

_URL_HOST: Final = re.compile(r"://(?:[^/\s]*@)?+([\w-]+)(?::\d+)?(?=[/?,\s\"']|$)|(?:^|\s|--)host=([\w-]+)(?=\s|$)")
"""Matches the host in a URL, in ``--host=NAME``, or in a connection string such as ``host=NAME user=app``."""
_TEMPLATE: Final = re.compile(r"\{\{[^{}]*\}\}")
_HOST_VARIABLE: Final = re.compile(r"(?i)(?:_|^PG)(?:HOST|HOSTNAME|ADDR|ADDRESS)$")
_HOST_AND_PORT: Final = re.compile(r"([\w-]+)(:\d+)?")
_ADDRESS_VARIABLE: Final = re.compile(r"(?i)(?:SERVERS?|URL|ENDPOINT|BROKERS?|LOCATION|HOSTS)$")


def find_unresolvable_names(file: StackFile, changed: Iterable[ServiceSpec]) -> Iterator[errors.Problem]:
    """Yield a problem for each such name in the variables or the command of the ``changed`` services.

    The problems never include a value, which may contain a password.
    """
    declared = {each.annotations.name: each for each in file.services}
    external = {each.name for each in file.networks if each.spec is None}
    for spec in changed:
        name, container = spec.annotations.name, spec.task.container
        networks = {each.target for each in declared[name].task.networks}
        # Don't warn about unknown host names if the service uses an external network or custom DNS settings, because
        # another stack's service or that DNS server may provide the name.
        if not networks.isdisjoint(external) or container.nameservers or container.dns_search:
            continue
        known = {*re.split(r"[\s:=]", entry) for entry in container.hosts}
        for where, host in dict.fromkeys(_iter_host_references(spec)):
            target = declared.get(f"{file.name}_{host}") or declared.get(host)
            if target is None or target is declared[name] or host in known:
                continue
            is_native = spec.task.driver in WITHOUT_ENGINE or target.task.driver in WITHOUT_ENGINE
            if is_native and networks.isdisjoint(each.target for each in target.task.networks):
                reason = f"the host name {host!r} will not resolve, because {name} and {target.annotations.name} share no network"
                yield errors.Problem(
                    path=f"service {name}: {where}", reason=reason, hint=_suggest_fix(spec, target, host)
                )


def _iter_host_references(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the location and the name of each value that is certainly a host name."""
    container = spec.task.container
    for variable, value in parse_assignments(container.env).items():
        bare = _HOST_AND_PORT.fullmatch(value)
        if bare and (_HOST_VARIABLE.search(variable) or (bare[2] and _ADDRESS_VARIABLE.search(variable))):
            yield f"variable {variable}", bare[1]
        yield from ((f"variable {variable}", host) for host in _find_url_hosts(value))
    for argument in get_argv(container):
        yield from (("command", host) for host in _find_url_hosts(argument))


def _find_url_hosts(text: str) -> list[str]:
    # Replace each {{...}} template with a placeholder before searching for URLs, because a template (such as a password
    # from a secret) can contain spaces.
    return [found[1] or found[2] for found in _URL_HOST.finditer(_TEMPLATE.sub("0", text))]


def _suggest_fix(source: ServiceSpec, target: ServiceSpec, host: str) -> str:
    network = "set `networks: [default]` on both services"
    if source.task.networks or source.task.driver not in WITHOUT_ENGINE:
        return network
    for port in target.endpoint.ports:
        addresses = effective_port(port, target.annotations.labels).ingress.addresses
        if port.published_port and (not addresses or any(ip_address(each).is_loopback for each in addresses)):
            return f'connect to 127.0.0.1:{port.published_port} instead, add `extra_hosts: ["{host}:127.0.0.1"]`, or {network}'
    return f"{network}, or publish the port of {host} with `x-ingress: {{address: 127.0.0.1}}` and connect to 127.0.0.1"
