"""Address range arithmetic: which addresses a range can allocate, and which ranges overlap.

Used by validation, by the store (which rejects overlaps), and by the dispatcher's allocator. Ranges are in CIDR
notation (``10.1.0.0/24``), and the functions raise ValueError for any other text.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, collapse_addresses, ip_address, ip_network

from msgspec.structs import replace

from swarmbus.kit.model.specs import IpamConfig
from swarmbus.kit.model.value import Value

Subnet = IPv4Network | IPv6Network
Address = IPv4Address | IPv6Address

REPORTED_SUBNETS_MAX = 32
"""The number of ranges that a node reports for its engine, and again for its routes. Higher ranges are omitted."""


class DealtRange(Value):
    """The allocatable addresses, as integers: ``first`` to ``last``, except the reserved ones."""

    version: int
    """The IP version: 4 or 6."""
    first: int
    last: int
    reserved: frozenset[int] = frozenset()

    @property
    def size(self) -> int:
        """The number of allocatable addresses."""
        return max(0, self.last - self.first + 1 - len(self.reserved))


def allocatable_range(config: IpamConfig) -> DealtRange:
    """Return a range's allocatable addresses, which exclude the network, broadcast, and gateway addresses."""
    subnet = ip_network(config.subnet)
    part = ip_network(config.range) if config.range else subnet
    first, last = int(part.network_address), int(part.broadcast_address)
    excluded = {int(subnet.network_address)}
    if isinstance(subnet, IPv4Network):
        excluded.add(int(subnet.broadcast_address))
    excluded.update(int(ip_address(each)) for each in (config.gateway, *config.reserved.values()) if each)
    reserved = frozenset(number for number in excluded if first <= number <= last)
    return DealtRange(version=subnet.version, first=first, last=last, reserved=reserved)


def format_ip_address(version: int, number: int) -> str:
    return str(IPv4Address(number) if version == 4 else IPv6Address(number))


def with_default_gateway(config: IpamConfig) -> IpamConfig:
    """Return the range with its gateway set. The default gateway is the subnet's first address."""
    subnet = ip_network(config.subnet)
    gateway = config.gateway or str(subnet.network_address + 1)
    return replace(config, subnet=str(subnet), gateway=gateway)


def with_reserved_address(config: IpamConfig, name: str) -> IpamConfig:
    """Return the range with an additional address reserved under ``name``. The range must have a subnet.

    The reserved address is the highest free one below the subnet's last address. The last address is skipped because it
    is the IPv4 broadcast address, and container engines don't allocate it in an IPv6 /64 either.
    """
    if name in config.reserved:
        return config
    subnet = ip_network(config.subnet)
    taken = {config.gateway, *config.reserved.values()}
    last = int(subnet.broadcast_address) - 1
    free = next(
        text
        for number in range(last, last - len(taken) - 1, -1)
        if (text := format_ip_address(subnet.version, number)) not in taken
    )
    return replace(config, reserved={**config.reserved, name: free})


def find_overlapping_subnets(ours: Iterable[IpamConfig], theirs: Iterable[IpamConfig]) -> tuple[str, str] | None:
    """Return a pair of overlapping subnets, one from each argument, or None."""
    others = [ip_network(config.subnet) for config in theirs if config.subnet]
    for config in ours:
        if config.subnet:
            subnet = ip_network(config.subnet)
            for other in others:
                if subnets_overlap(subnet, other):
                    return str(subnet), str(other)
    return None


def subnets_overlap(one: Subnet, other: Subnet) -> bool:
    if isinstance(one, IPv4Network):
        return isinstance(other, IPv4Network) and one.overlaps(other)
    return isinstance(other, IPv6Network) and one.overlaps(other)


def contains_address(subnet: Subnet, address: Address) -> bool:
    return subnet.version == address.version and address in subnet


def build_subnet_report(subnets: Iterable[str]) -> tuple[IPv4Network, ...]:
    """Return the merged IPv4 ranges among these subnets."""
    merged = collapse_addresses(IPv4Network(each, strict=False) for each in subnets if ":" not in each)
    return tuple(merged)[:REPORTED_SUBNETS_MAX]
