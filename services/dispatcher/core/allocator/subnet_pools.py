"""Allocates subnets for new networks from the cluster's address pools. These functions do no I/O.

Invariants:

- No two networks share an address. The store checks this again when it applies the transaction.
- No allocated subnet contains a node's address, because tasks could then not reach that node.
- No allocated subnet contains the address of a task that is still stopping.
- Subnets near the nodes' addresses, their engines' networks, or their routes are allocated only after all others.
- Subnets that overlap those networks or routes are allocated last. A VPN's route can cover a whole pool.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network
from itertools import chain

from swarmbus.kit.model.cluster_specs import NetworkingConfig
from swarmbus.kit.model.networking.network_rules import OVERLAY, ROUTER
from swarmbus.kit.model.networking.subnets import with_default_gateway, with_reserved_address
from swarmbus.kit.model.specs import IpamConfig, NetworkSpec
from swarmbus.kit.model.typed_data.node_reports import HOST_SUBNETS
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.view import StoreView

NEARBY_PREFIX_LENGTH = 16
"""The prefix length of the range around a node's address or subnet that is avoided.

Cloud providers assign the addresses of a customer's hosts from one range of this size.
"""


class PoolsExhausted(Exception):
    """No pool has a free subnet."""


def allocate_ipam_ranges(state: StoreState, spec: NetworkSpec) -> tuple[IpamConfig, ...]:
    """Return a new network's address ranges with all fields set. Raises PoolsExhausted."""
    if spec.ingress:
        return ()
    cluster = state.cluster
    config = NetworkingConfig() if cluster is None else cluster.spec.networking
    taken = [*_iter_ipv4_subnets(ranges) for ranges in (spec.ipam, *(each.ipam for each in state.networks.values()))]
    needs_one = not any(":" not in each.subnet for each in spec.ipam)
    wanted = (IpamConfig(), *spec.ipam) if needs_one else spec.ipam
    found: list[IpamConfig] = []
    for each in wanted:
        if each.subnet:
            found.append(with_default_gateway(each))
            continue
        avoided = (*_node_addresses(state), *_stopping_task_addresses(state))
        candidates = (iter_free_subnets(config, (*taken, *more), avoided) for more in _iter_ranges_to_avoid(state))
        subnet = next(chain.from_iterable(candidates), None)
        if subnet is None:
            raise PoolsExhausted
        taken.append(subnet)
        found.append(with_default_gateway(IpamConfig(subnet=str(subnet))))
    if spec.driver.name == OVERLAY:
        return tuple(with_reserved_address(each, ROUTER) for each in found)
    return tuple(found)


def iter_free_subnets(
    config: NetworkingConfig, taken: Iterable[IPv4Network], avoided: Iterable[IPv4Address]
) -> Iterator[IPv4Network]:
    """Yield the pools' free subnets that contain no avoided address, lowest first."""
    spans = [(int(net.network_address), int(net.broadcast_address)) for net in taken]
    spans += [(int(address), int(address)) for address in avoided]
    spans.sort()
    size = 1 << (32 - config.subnet_size)
    for text in config.default_address_pools:
        pool = IPv4Network(text)
        first, last = int(pool.network_address), int(pool.broadcast_address)
        for start, end in spans:
            while first + size - 1 < start and first + size - 1 <= last:
                yield IPv4Network((first, config.subnet_size))
                first += size
            if end >= first:
                first = (end // size + 1) * size
        while first + size - 1 <= last:
            yield IPv4Network((first, config.subnet_size))
            first += size


def _iter_ipv4_subnets(ranges: Iterable[IpamConfig]) -> Iterable[IPv4Network]:
    for config in ranges:
        subnet = ip_network(config.subnet) if config.subnet else None
        if isinstance(subnet, IPv4Network):
            yield subnet


def _stopping_task_addresses(state: StoreState) -> Iterable[IPv4Address]:
    """Yield the addresses of tasks that are still stopping, although their network was removed.

    The tasks' nodes continue to route these addresses until the tasks exit.
    """
    found = map(ip_address, state.addresses.orphaned_addresses(state.networks))
    return (address for address in found if isinstance(address, IPv4Address))


def _iter_ranges_to_avoid(view: StoreView) -> Iterator[Iterable[IPv4Network]]:
    """Yield the ranges that a new subnet should stay out of, from the strictest choice to none.

    The ranges around the nodes' addresses may contain DNS servers or databases, which tasks couldn't reach if a new
    network used the same addresses. Docker Swarm allocates its next subnets right after those that it has.
    """
    used = {*HOST_SUBNETS.read(node) for node in view.nodes.values()}
    narrow = {each for each in used if each.prefixlen >= NEARBY_PREFIX_LENGTH}
    addresses = (*_node_addresses(view), *(each.network_address for each in narrow))
    nearby = {IPv4Network((address, NEARBY_PREFIX_LENGTH), strict=False) for address in addresses}
    yield from (used | nearby, used, nearby, narrow, ())


def _node_addresses(view: StoreView) -> Iterable[IPv4Address]:
    """Yield the nodes' IPv4 addresses, skipping hostnames."""
    for node in view.nodes.values():
        try:
            address = ip_address(node.status.addr)
        except ValueError:
            continue
        if isinstance(address, IPv4Address):
            yield address
