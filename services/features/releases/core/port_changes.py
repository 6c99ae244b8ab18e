"""Compares the published ports of service specs, to find conflicts and lost access controls."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmbus.kit.model.networking.ingress import effective_port, list_hostnames
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.specs import PortConfig, ServiceSpec


class _Route(NamedTuple):
    published: int
    target: int
    protocol: str
    hosts_and_paths: tuple[str, ...]


def list_port_conflicts(holder: ServiceSpec | None, taker: ServiceSpec | None) -> list[tuple[PortConfig, PortConfig]]:
    """Return the pairs of ports, with their options, that two services can't publish at the same time."""
    if holder is None or taker is None:
        return []
    pairs = (
        (effective_port(held, holder.annotations.labels), effective_port(wanted, taker.annotations.labels))
        for held in holder.endpoint.ports
        for wanted in taker.endpoint.ports
        if held.published_port and (held.published_port, held.protocol) == (wanted.published_port, wanted.protocol)
    )
    return [pair for pair in pairs if find_port_sharing_conflict(*pair)]


def describe_lost_controls(before: Iterable[ServiceSpec], after: Mapping[str, ServiceSpec]) -> Iterator[str]:
    """Yield each control, with its port, that the services in ``after`` lack or have with another value."""
    for old in before:
        service = old.annotations.name
        yield from (control for control, _ in find_controls_lost_in_move(old, after.values()))
        for route, name, value, _ in sorted(set(find_dropped_controls(old, after.get(service, old)))):
            yield f"{name}={value} on port {route.target} of {service}"


def find_controls_lost_in_move(old: ServiceSpec | None, specs: Iterable[ServiceSpec]) -> Iterator[tuple[str, str]]:
    """Yield each control that changes, with its new value, on a port that another service takes over."""
    if old is None or not any(get_controls_by_route(old).values()):
        return
    for taker in (each for each in specs if each.annotations.name != old.annotations.name):
        for held, port in list_port_conflicts(old, taker):
            for name, value in format_access_options(held.ingress).items():
                if (wanted := format_access_options(port.ingress).get(name, "")) != value:
                    moved = f"which moves from {old.annotations.name} to {taker.annotations.name}"
                    yield f"{name}={value} on port {port.published_port}, {moved}", wanted


def find_dropped_controls(old: ServiceSpec, new: ServiceSpec) -> Iterator[tuple[_Route, str, str, str]]:
    """Yield each control that a route's successor lacks, with its old and new value. Closing a port drops none."""
    before, after = get_controls_by_route(old), get_controls_by_route(new)
    for route, controls in before.items():
        successors = (
            [route]
            if route in after
            else [each for each in after if each not in before or each.published == route.published != 0]
        )
        for name, value in controls.items():
            for wanted in {after[each].get(name, "") for each in successors} - {value}:
                yield route, name, value, wanted


def get_controls_by_route(spec: ServiceSpec) -> dict[_Route, dict[str, str]]:
    controls = {}
    for port in spec.endpoint.ports:
        ingress = effective_port(port, spec.annotations.labels).ingress
        names = (*list_hostnames(ingress), *(ingress.http.paths if ingress.http else ()))
        controls[_Route(port.published_port, port.target_port, port.protocol, names)] = format_access_options(ingress)
    return controls
