"""Detects ports and hostnames that would take traffic from other services.

The store rejects only routes that gateways couldn't tell apart. It accepts a more specific hostname or path, which
takes part of another service's traffic, and the same hostname on another port, which receives its cookies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmbus.kit.model.networking.ingress import (
    ANY,
    WILDCARD,
    find_port_sharing_conflict,
    get_routed_hostnames,
    is_port_shareable,
)
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs

_WEB_PORTS = (80, 443)
"""Browsers treat a hostname on these two ports as one site."""


class RouteConflict(NamedTuple):
    service: str
    reason: str
    """What the service does, worded to follow its name."""
    hint: str = "use different hostnames, or ask an admin"


class RouteClaims:
    """An index of the ports and hostnames that some services serve, or would serve after an automatic rollback."""

    def __init__(self, services: Iterable[Service]) -> None:
        self._ports: dict[tuple[int, Protocol], tuple[str, PortConfig]] = {}
        self._hosts: defaultdict[str, dict[int, str]] = defaultdict(dict)
        """The service that serves a hostname or pattern on each port."""
        self._domains: dict[str, str] = {}
        """A service that serves a name under each wildcard."""
        for service in services:
            allocated = () if service.endpoint is None else service.endpoint.ports
            served = (port for spec in current_and_rollback_specs(service) for port in list_served_ports(spec))
            for port in (*served, *list_served_ports(service.spec, allocated)):
                key = port.published_port, port.protocol
                if port.published_port and (port.target_port or key not in self._ports):
                    self._ports[key] = service.name, port
                for host in _list_hosts(port):
                    self._hosts[host][port.published_port] = self._domains[_wildcard_of(host)] = service.name

    def find_conflicts(
        self, ports: Iterable[PortConfig], before: Iterable[PortConfig], *, allow_broader: bool
    ) -> Iterator[RouteConflict]:
        """Yield the first conflict of each port. A service keeps what it served ``before``.

        ``allow_broader`` allows a wildcard or a catch-all route next to other services' more specific names.
        """
        unchanged = set(before)
        known = {(port.published_port, host) for port in unchanged for host in _list_hosts(port)}
        for port in (each for each in ports if each not in unchanged):
            number = port.published_port
            for host in _list_hosts(port):
                # On a shared hostname, any change counts, because it could add a path.
                owner = self._hosts.get(host, {}).get(number) if number else None
                if not owner and (number, host) not in known:
                    owner = self._find_owner(host, number) or (
                        "" if allow_broader else self._find_narrower(host, number)
                    )
                if owner:
                    what = "a hostname that a route without `host` matches" if host == ANY else host
                    yield RouteConflict(owner, f"already serves {what}, so port {number} cannot use it")
                    break
            else:
                yield from self._find_port_conflict(port)

    def _find_owner(self, host: str, number: int) -> str:
        """Return a service that serves a hostname, by name or wildcard on any port, or as a catch-all."""
        for pattern in () if host == ANY else (host, _wildcard_of(host)):
            if pattern in self._hosts:
                return min(self._hosts[pattern].values())
        catch_alls = self._hosts.get(ANY, {})
        numbers = _WEB_PORTS if number in _WEB_PORTS else (number,)
        return next((catch_alls[each] for each in numbers if each and each in catch_alls), "")

    def _find_narrower(self, pattern: str, number: int) -> str:
        """Return a service that serves a hostname that a pattern matches."""
        if pattern != ANY:
            return self._domains.get(pattern, "")
        keys = ((each, Protocol.TCP) for each in (_WEB_PORTS if number in _WEB_PORTS else (number,)))
        return next((self._ports[key][0] for key in keys if key in self._ports), "")

    def _find_port_conflict(self, port: PortConfig) -> Iterator[RouteConflict]:
        """Check one of a port's services, because they all have the same port-wide settings."""
        found = self._ports.get((port.published_port, port.protocol))
        if found is None or not port.target_port:  # A derived route adapts to the port's other routes.
            return
        service, theirs = found
        # Tasks with the same host-mode port would compete for nodes.
        is_host_mode = theirs.publish_mode is PublishMode.HOST
        if reason := "uses it exclusively" if is_host_mode else find_port_sharing_conflict(theirs, port):
            hint = "choose another port, or use 0 to allocate a free one"
            yield RouteConflict(service, f"publishes port {port.published_port}/{port.protocol} and {reason}", hint)


def _list_hosts(port: PortConfig) -> list[str]:
    return sorted(get_routed_hostnames(port.ingress)) if is_port_shareable(port) else []


def _wildcard_of(host: str) -> str:
    return WILDCARD + host.partition(".")[2]
