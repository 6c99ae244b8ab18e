"""Determines how gateways reach tasks on other nodes through the overlay namespace.

The overlay namespace is the network namespace that has a node's overlay devices. It forwards connections for published
ports from other nodes' gateways to local tasks. This module computes those forwarded ports, and the addresses of the
other nodes' overlay namespaces that the local gateway can connect to.

The leader derives namespace addresses and port numbers from IDs, so they can collide. Wire messages call a namespace a
``room`` and a forwarded port an ``entrance``.

Invariant: an address or port that collides with another is never used. Gateways fall back to their normal route
instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_network

from swarmbus.kit.messages.overlay import NAMESPACE_ADDRESS_RANGE, OverlayNetwork, OverlayNode, OverlayTask, SubnetPlan
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.networking.subnets import subnets_overlap
from swarmbus.kit.model.value import FrozenStruct


class ForwardedPort(FrozenStruct):
    """The destination to which the overlay namespace forwards a connection from another node's gateway."""

    address: str
    """The address of a local task."""
    port: int
    router: str
    """The source address that the task sees, so that its responses return to the overlay namespace."""


def usable_namespace_addresses(
    node_id: NodeId, held: str, nodes: Iterable[OverlayNode], networks: Iterable[OverlayNetwork]
) -> dict[NodeId, str]:
    """Return the usable overlay namespace address of each node, or an empty dict if this node's own address isn't
    usable.

    ``held`` is this node's previous address. If a network's subnet overlaps the range of namespace addresses, the
    network takes precedence and no address is usable.
    """
    # Default to the address that this node's overlay namespace already has, because the node may not have registered
    # with a new leader yet.
    addresses = {node_id: held} | {node.id: node.room for node in nodes}
    shared = Counter(addresses.values())
    unique = {node: address for node, address in addresses.items() if address and shared[address] == 1}
    subnets = (ip_network(each.subnet) for network in networks for each in network.subnets)
    if node_id not in unique or any(subnets_overlap(ip_network(NAMESPACE_ADDRESS_RANGE), subnet) for subnet in subnets):
        return {}
    return unique


def compute_forwarded_ports(
    tasks: Iterable[OverlayTask], networks: Mapping[NetworkId, OverlayNetwork]
) -> dict[int, ForwardedPort]:
    """Return the local task address and port to which each port of the overlay namespace is forwarded."""
    found: dict[int, list[ForwardedPort]] = {}
    for task in tasks:
        address, plan = next(_iter_task_ipv4_addresses(task, networks), ("", None)) if task.entrances else ("", None)
        if plan is not None:
            for number, port in task.entrances.items():
                found.setdefault(number, []).append(ForwardedPort(address=address, port=port, router=plan.router))
    return {number: candidates[0] for number, candidates in found.items() if len(candidates) == 1}


def _iter_task_ipv4_addresses(
    task: OverlayTask, networks: Mapping[NetworkId, OverlayNetwork]
) -> Iterator[tuple[str, SubnetPlan]]:
    """Yield each IPv4 address of a task with its subnet."""
    for attachment in task.networks:
        plans = () if attachment.network_id not in networks else networks[attachment.network_id].subnets
        for address in attachment.addresses:
            for plan in plans:
                if ":" not in address and ip_address(address) in ip_network(plan.subnet):
                    yield address, plan
