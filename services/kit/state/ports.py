"""Indexes published ports by service, to detect a transaction that would cause a port conflict.

As in SwarmKit, an ingress port excludes every other use of the same port and protocol, but two host-mode ports can be
equal because the scheduler places them on different nodes. Unlike in SwarmKit, services that are routed by name can
share a port (``kit/model/networking/port_sharing.py``).
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.networking.route_costs import RouteCost
from swarmbus.kit.model.objects import Service, get_allocated_ports
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol

Key = tuple[int, Protocol]


def get_published_ports(service: Service) -> Iterator[PortConfig]:
    """Yield the ports that have a published number, whether it's allocated or set in the spec."""
    seen: set[Key] = set()
    allocated = get_allocated_ports(service)
    for port in (*service.spec.endpoint.ports, *allocated):
        key = (port.published_port, port.protocol)
        if port.published_port and key not in seen:
            seen.add(key)
            yield effective_port(port, service.spec.annotations.labels)


class PortIndex:
    def __init__(self) -> None:
        self._holders: dict[Key, dict[str, PortConfig]] = {}
        self.costs: dict[str, RouteCost] = {}
        """A cache by service ID, which the leader fills. An entry is dropped when its service changes."""

    def add(self, service: Service) -> None:
        for port in get_published_ports(service):
            self._holders.setdefault((port.published_port, port.protocol), {})[service.id] = port

    def discard(self, service: Service) -> None:
        self.costs.pop(service.id, None)
        for port in get_published_ports(service):
            key = (port.published_port, port.protocol)
            holders = self._holders.get(key)
            if holders is not None:
                holders.pop(service.id, None)
                if not holders:
                    del self._holders[key]

    def is_port_taken(self, port: int, protocol: Protocol) -> bool:
        return (port, protocol) in self._holders

    def find_conflict(self, service: Service) -> tuple[PortConfig, str, str] | None:
        """Return a service's first port that conflicts with another service, with that service's ID and the reason."""
        for port in get_published_ports(service):
            for holder, held in self._holders.get((port.published_port, port.protocol), {}).items():
                reason = "" if holder == service.id else find_port_sharing_conflict(held, port)
                if reason:
                    return port, holder, reason
        return None
