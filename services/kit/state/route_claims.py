"""Detects ports and hostnames that would take traffic from other services.

The store rejects only routes that gateways couldn't distinguish. It accepts a more specific hostname or path, which
takes part of another service's traffic, and the same hostname on another port, which receives its cookies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.kit.model.networking.exclusive_hostnames import WEB_PORTS
from swarmbus.kit.model.networking.ingress import (
    ANY,
    get_parent_wildcard,
    get_routed_hostnames,
    get_routed_paths,
)
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict, is_port_shareable
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Service, get_allocated_ports
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs

_ALL_PATHS = frozenset({"/"})


class RouteConflict(NamedTuple):
    service: str
    reason: str
    """The conflicting claim, worded to follow the service's name."""
    hint: str = "use different hostnames, or ask an admin"


class RouteClaims:
    """An index of the ports and hostnames that some services serve, or would serve after an automatic rollback."""

    def __init__(self, services: Iterable[Service]) -> None:
        self._ports: dict[tuple[int, Protocol], tuple[str, PortConfig]] = {}
        self._hosts: defaultdict[str, dict[int, str]] = defaultdict(dict)
        """The service that serves a hostname or pattern on each port."""
        self._domains: dict[str, str] = {}
        """A service that serves a name under each wildcard."""
        self._matches: defaultdict[str | int, dict[str, None]] = defaultdict(dict)
        """The hostnames under each wildcard, and on each port."""
        for service in services:
            allocated = get_allocated_ports(service)
            served = (*list_served_ports(spec) for spec in current_and_rollback_specs(service))
            for port in (*served, *list_served_ports(service.spec, allocated)):
                key = port.published_port, port.protocol
                if port.published_port and (port.target_port or key not in self._ports):
                    self._ports[key] = service.name, port
                elif not port.target_port and key in self._ports:
                    name, known = self._ports[key]
                    self._ports[key] = name, known if known.target_port else _merge_derived_ports(known, port)
                for host in _list_hosts(port):
                    self._hosts[host][port.published_port] = self._domains[get_parent_wildcard(host)] = service.name
                    self._matches[get_parent_wildcard(host)][host] = self._matches[port.published_port][host] = None

    def find_conflicts(
        self, ports: Iterable[PortConfig], before: Iterable[PortConfig], *, allow_broader: bool
    ) -> Iterator[RouteConflict]:
        """Yield the first conflict of each port. A service keeps what it served ``before``.

        ``allow_broader`` allows a wildcard or a catch-all route on a port where the more specific names of other
        services take precedence.
        """
        unchanged = set(before)
        known = {(port.published_port, host, _get_paths(port)) for port in unchanged for host in _list_hosts(port)}
        for port in (each for each in ports if each not in unchanged):
            conflict, number, paths = None, port.published_port, _get_paths(port)
            for host in _list_hosts(port):
                # On a shared hostname, any change counts, because options such as redirects apply to all its paths.
                is_shared = number and number in self._hosts.get(host, ())
                if is_shared or known.isdisjoint(((number, host, paths), (number, host, _ALL_PATHS))):
                    conflict = conflict or self._find_owner(host, number)
                    conflict = conflict or (self._find_exposed if allow_broader else self._find_narrower)(host, number)
            port_conflict = self._find_port_conflict(port)
            if conflict := (conflict or port_conflict) if is_port_shareable(port) else (port_conflict or conflict):
                yield conflict

    def _find_owner(self, host: str, number: int) -> RouteConflict | None:
        """Find a service that serves a hostname, by name or wildcard on any port, or as a catch-all."""
        if host != ANY:
            for pattern in (host, get_parent_wildcard(host)):
                if pattern in self._hosts:
                    return RouteConflict(min(self._hosts[pattern].values()), f"already serves {host}")
        for each in _list_site_ports(number):
            if service := self._hosts.get(ANY, {}).get(each):
                hint = "use another port, or ask an admin to set the port option host on that service"
                return RouteConflict(service, f"already serves every hostname on port {each}", hint)
        return None

    def _find_narrower(self, pattern: str, number: int) -> RouteConflict | None:
        """Find a service that serves a hostname that a pattern matches."""
        if pattern in self._domains:
            return RouteConflict(self._domains[pattern], f"already serves a hostname that {pattern} matches")
        if pattern != ANY:
            return None
        for each in _list_site_ports(number):
            if found := self._ports.get((each, Protocol.TCP)):
                return RouteConflict(found[0], f"already serves a hostname on port {each}", "set the port option host")
        return None

    def _find_exposed(self, pattern: str, number: int) -> RouteConflict | None:
        """Find a hostname that a pattern would serve, because the name has no route of its own on this port."""
        for key in _list_site_ports(number) if pattern == ANY else (pattern,):
            for host in self._matches.get(key, ()):
                if not number or number not in self._hosts[host]:
                    return RouteConflict(min(self._hosts[host].values()), f"already serves {host} on another port")
        return None

    def _find_port_conflict(self, port: PortConfig) -> RouteConflict | None:
        """Check one of a port's services, because they all have the same port-wide settings."""
        found = self._ports.get((port.published_port, port.protocol))
        if found is None or not port.target_port:  # A derived route adapts to the port's other routes.
            return None
        service, theirs = found
        # Tasks with the same host-mode port would compete for nodes.
        is_host_mode = theirs.publish_mode is PublishMode.HOST
        reason = "uses it exclusively" if is_host_mode else find_port_sharing_conflict(theirs, port)
        hint = "choose another port, or use 0 to allocate a free one"
        described = f"publishes port {port.published_port}/{port.protocol} and {reason}"
        return RouteConflict(service, described, hint) if reason else None


def _merge_derived_ports(one: PortConfig, other: PortConfig) -> PortConfig:
    """Keep only the restrictions that both ports have, as the route table does."""
    ours, theirs = one.ingress, other.ingress
    addresses = ours.addresses if set(ours.addresses) == set(theirs.addresses) else ()
    nodes = ours.nodes if set(ours.nodes) == set(theirs.nodes) else ()
    return replace(one, ingress=replace(ours, addresses=addresses, nodes=nodes))


def _list_hosts(port: PortConfig) -> list[str]:
    if is_port_shareable(port):
        return sorted(get_routed_hostnames(port.ingress))
    return [ANY] if port.protocol is Protocol.TCP and port.published_port in WEB_PORTS else []


def _get_paths(port: PortConfig) -> frozenset[str]:
    return _ALL_PATHS if port.ingress.http is None else get_routed_paths(port.ingress.http)


def _list_site_ports(number: int) -> tuple[int, ...]:
    """Return the ports on which a hostname is the same site. A port that isn't allocated yet has none."""
    if number in WEB_PORTS:
        return WEB_PORTS
    if number:
        return (number,)
    return ()
