"""Compares the published ports of service specs, to find conflicts."""

from __future__ import annotations

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.specs import PortConfig, ServiceSpec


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
