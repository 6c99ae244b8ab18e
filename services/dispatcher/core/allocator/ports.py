"""Allocates a published port number for each service port that doesn't specify one.

As in SwarmKit, numbers are allocated sequentially (next-fit) from 30000–32767, and nodes choose host-mode ports
themselves.

A port keeps its number when the service's other ports are added or removed, as long as its name, protocol, and target
are unchanged. SwarmKit reallocates all numbers in that case. A port that a deployment removed gets its number again
when it returns, as in a rollback, unless a service has requested that number since.

Each cluster starts at a different number, so that several clusters on one host don't compete for the same ports.
"""

from __future__ import annotations

import zlib

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.stack_history import PortKey, map_allocated_ports
from swarmbus.dispatcher.core.planning.control_loop import (
    PlannerView,
)
from swarmbus.kit.model.networking.route_costs import DYNAMIC_PORTS
from swarmbus.kit.model.objects import (
    Service,
)
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import Protocol, PublishMode
from swarmbus.kit.state.ports import get_published_ports

PORT_FIRST = DYNAMIC_PORTS[0]
PORT_LAST = DYNAMIC_PORTS[-1]
PORT_COUNT = PORT_LAST - PORT_FIRST + 1

AllocatedPorts = set[tuple[int, Protocol]]
"""The ports that were allocated in the current run of the allocator loop."""


class PortAllocator:
    """Allocates port numbers. Its only state is the next number to try."""

    def __init__(self) -> None:
        self._next: int | None = None

    def assign_published_ports(
        self, view: PlannerView, service: Service, allocated: AllocatedPorts
    ) -> tuple[PortConfig, ...] | None:
        """Return the service's ports with all numbers assigned, or None if the range is exhausted."""
        retained = find_allocated_numbers(service)
        earlier: dict[tuple[str, PortKey], int] | None = None
        ports: list[PortConfig] = []
        for port in service.spec.endpoint.ports:
            if port.published_port or port.publish_mode is PublishMode.HOST:
                ports.append(port)
                continue
            if (number := retained.get(key := _port_identity_key(port))) is None:
                earlier = map_allocated_ports(view) if earlier is None else earlier
                number = earlier.get((service.name, key))
                if number is None or not (
                    _is_free(view, number, port.protocol, allocated) or _is_released(view, service, port, number)
                ):
                    reserved = allocated | {(each, protocol) for (_, (_, protocol, _, _)), each in earlier.items()}
                    number = self._find_next_free_port(view, port.protocol, reserved)
                    number = number or self._find_next_free_port(view, port.protocol, allocated)
            if number is None:
                return None
            allocated.add((number, port.protocol))
            ports.append(replace(port, published_port=number))
        return tuple(ports)

    def _find_next_free_port(self, view: PlannerView, protocol: Protocol, allocated: AllocatedPorts) -> int | None:
        if self._next is None:
            self._next = compute_first_dynamic_port("" if view.cluster is None else view.cluster.id)
        for _ in range(PORT_COUNT):
            number = self._next
            self._next = PORT_FIRST if number == PORT_LAST else number + 1
            if _is_free(view, number, protocol, allocated):
                return number
        return None


def _is_free(view: PlannerView, number: int, protocol: Protocol, allocated: AllocatedPorts) -> bool:
    return (number, protocol) not in allocated and not view.port_is_taken(number, protocol)


def _is_released(view: PlannerView, service: Service, port: PortConfig, number: int) -> bool:
    """Return whether a service has a number only for itself, and its new spec no longer requests that number."""
    held = ((each.id, x) for each in view.services.values() for x in get_published_ports(each))
    owners = {owner for owner, each in held if (each.published_port, each.protocol) == (number, port.protocol)}
    return owners == {service.id} and all(each.published_port != number for each in service.spec.endpoint.ports)


def compute_first_dynamic_port(cluster_id: str) -> int:
    """Return the first port number that a cluster allocates."""
    return PORT_FIRST + zlib.crc32(cluster_id.encode()) % PORT_COUNT


def find_allocated_numbers(service: Service) -> dict[PortKey, int]:
    """Return the previously allocated numbers that the service can keep."""
    old = service.endpoint
    if old is None:
        return {}
    named = {
        (p.published_port, p.protocol) for p in (*service.spec.endpoint.ports, *old.spec.ports) if p.published_port
    }
    was_allocated = {_port_identity_key(port) for port in old.spec.ports if not port.published_port}
    return {
        _port_identity_key(port): port.published_port
        for port in old.ports
        if _port_identity_key(port) in was_allocated
        and port.published_port
        and (port.published_port, port.protocol) not in named
    }


def _port_identity_key(port: PortConfig) -> PortKey:
    return port.name, port.protocol, port.target_port, port.ingress.slot
