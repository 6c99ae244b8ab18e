"""Validates network specs and the network attachments of tasks. Used by ``validate`` and by the dispatcher.

The dispatcher checks the rules that depend on other objects, such as whether a subnet is free or a network exists.
"""

from __future__ import annotations

from collections import Counter
from ipaddress import IPv4Network, ip_address, ip_network

from swarmbus.kit.model.cluster_specs import NetworkingConfig
from swarmbus.kit.model.networking.subnets import (
    Subnet,
    allocatable_range,
    contains_address,
    find_overlapping_subnets,
    with_default_gateway,
    with_reserved_address,
)
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import IpamConfig, NetworkSpec, TaskSpec

INGRESS = "ingress"
"""The name of the predefined network for published ports."""
BRIDGE = "bridge"
OVERLAY = "overlay"
ROUTER = "swarmbus"
"""The key under which an overlay network reserves the address of each node's DNS server."""
PREDEFINED_LABEL = "com.docker.swarm.predefined"
ENGINE_BUILTIN_NETWORKS = frozenset({"bridge", "host", "none"})
"""Networks that every engine has. A service selects one with the driver option ``network``."""
WITHOUT_ENGINE = frozenset({"process", "oci"})
"""The task drivers that have no container engine to create a bridge.

Their tasks use the host network or overlay networks.
"""
SUBNET_SIZE_MIN = 8
SUBNET_SIZE_MAX = 29
"""The longest allowed prefix length. A subnet of this size still has five addresses to allocate."""
POOLS_MAX = 32
ADDRESSES_MIN = 4
"""The minimum subnet size: a network address, a gateway, a broadcast address, and one task address."""


def check_network_spec(problems: Problems, spec: NetworkSpec) -> None:
    name = spec.annotations.name
    if name.lower() in ENGINE_BUILTIN_NETWORKS:
        problems.add("annotations.name", "is reserved for a built-in network of the container engine", name)
    if PREDEFINED_LABEL in spec.annotations.labels:
        problems.add("annotations.labels", "is reserved", PREDEFINED_LABEL)
    if spec.driver.name.lower() in {"host", "null", "none"}:
        hint = "set the driver option network=host (or none) on the service"
        problems.add(
            "driver.name", "is a built-in network of the container engine and cannot be created", spec.driver.name, hint
        )
    if spec.ingress and spec.attachable:
        problems.add("attachable", "cannot be combined with ingress")
    if spec.ipam_driver.name not in {"", "default"}:
        problems.add(
            "ipam_driver.name", "is not supported", spec.ipam_driver.name, "swarmbus allocates addresses itself"
        )
    elif spec.ipam_driver.options:
        problems.add("ipam_driver.options", "are not supported", ", ".join(sorted(spec.ipam_driver.options)))
    _check_ipam(problems, spec)


def check_networking_config(problems: Problems, path: str, config: NetworkingConfig) -> None:
    problems.check_range(f"{path}.subnet_size", config.subnet_size, SUBNET_SIZE_MIN, SUBNET_SIZE_MAX)
    pools: list[IPv4Network] = []
    where = f"{path}.default_address_pools"
    if not 1 <= len(config.default_address_pools) <= POOLS_MAX:
        problems.add(where, f"must be 1 to {POOLS_MAX} pools", len(config.default_address_pools))
    for index, text in enumerate(config.default_address_pools):
        pool = _parse_subnet(problems, f"{where}[{index}]", text)
        if pool is None:
            continue
        if not isinstance(pool, IPv4Network):
            problems.add(f"{where}[{index}]", "must be an IPv4 range", text)
        elif pool.prefixlen > config.subnet_size:
            problems.add(f"{where}[{index}]", f"is smaller than a subnet of /{config.subnet_size}", text)
        elif any(pool.overlaps(other) for other in pools):
            problems.add(f"{where}[{index}]", "overlaps another pool", text)
        else:
            pools.append(pool)


def check_task_networks(problems: Problems, path: str, task: TaskSpec) -> None:
    if not task.networks:
        return
    if "network" in task.driver_options:
        problems.add(f"{path}.driver_options.network", "cannot be combined with cluster networks")
    for index, attachment in enumerate(task.networks):
        where = f"{path}.networks[{index}]"
        if not attachment.target:
            problems.add(f"{where}.target", "must specify a network")
        if attachment.addresses:
            hint = "omit them: each task is assigned its own address"
            problems.add(f"{where}.addresses", "cannot be set", ", ".join(attachment.addresses), hint)
    for target, times in Counter(each.target for each in task.networks).items():
        if times > 1:
            problems.add(f"{path}.networks", "must not list a network twice", target)


def _check_ipam(problems: Problems, spec: NetworkSpec) -> None:
    if spec.ingress and spec.ipam:
        problems.add("ipam", "the ingress network has no addresses: nothing is attached to it")
    before = len(problems.found)
    is_overlay = spec.driver.name == OVERLAY
    families = [
        _check_ipam_range(problems, f"ipam[{index}]", config, is_overlay=is_overlay)
        for index, config in enumerate(spec.ipam)
    ]
    if len(problems.found) > before:
        return
    for index, config in enumerate(spec.ipam):
        shared = find_overlapping_subnets((config,), spec.ipam[:index])
        if shared is not None:
            problems.add(f"ipam[{index}].subnet", f"overlaps {shared[1]}", shared[0])
    if spec.ipv6 and 6 not in families:
        problems.add("ipv6", "requires an IPv6 subnet", hint="the default pools are IPv4 only")
    if 6 in families and not spec.ipv6:
        problems.add("ipam", "has an IPv6 subnet, but IPv6 is not enabled", hint="set ipv6")


def _check_ipam_range(problems: Problems, path: str, config: IpamConfig, *, is_overlay: bool) -> int:
    """Validate one range and return its IP version. A range without a subnet is assigned an IPv4 subnet."""
    if not config.subnet:
        if config.range or config.gateway or config.reserved:
            problems.add(f"{path}.subnet", "is required if a range, a gateway, or reserved addresses are set")
        return 4
    subnet = _parse_subnet(problems, f"{path}.subnet", config.subnet)
    if subnet is None:
        return 0
    before = len(problems.found)
    _check_subnet_contents(problems, path, config, subnet)
    if len(problems.found) == before and (
        subnet.num_addresses < ADDRESSES_MIN or _count_allocatable_addresses(config, is_overlay) < 1
    ):
        problems.add(f"{path}.subnet", "has no address left for a task", config.subnet)
    return subnet.version


def _count_allocatable_addresses(config: IpamConfig, is_overlay: bool) -> int:
    """Return the number of allocatable addresses in a range. An overlay network reserves one for DNS."""
    whole = with_default_gateway(config)
    return allocatable_range(with_reserved_address(whole, ROUTER) if is_overlay else whole).size


def _check_subnet_contents(problems: Problems, path: str, config: IpamConfig, subnet: Subnet) -> None:
    if config.range:
        part = _parse_subnet(problems, f"{path}.range", config.range)
        if part is not None and not _is_within_subnet(part, subnet):
            problems.add(f"{path}.range", f"is not within {subnet}", config.range)
    if config.gateway:
        _check_address_in_subnet(problems, f"{path}.gateway", config.gateway, subnet)
    for name, address in sorted(config.reserved.items()):
        _check_address_in_subnet(problems, f"{path}.reserved.{name}", address, subnet)


def _check_address_in_subnet(problems: Problems, path: str, text: str, subnet: Subnet) -> None:
    try:
        address = ip_address(text)
    except ValueError:
        problems.add(path, "is not an IP address", text)
        return
    if not contains_address(subnet, address):
        problems.add(path, f"is not in {subnet}", text)
    elif address == subnet.network_address and subnet.num_addresses > 1:
        problems.add(path, f"is the network address of {subnet}", text)


def _is_within_subnet(part: Subnet, subnet: Subnet) -> bool:
    whole = part.prefixlen >= subnet.prefixlen
    return part.version == subnet.version and whole and contains_address(subnet, part.network_address)


def _parse_subnet(problems: Problems, path: str, text: str) -> Subnet | None:
    try:
        return ip_network(text)
    except ValueError:
        problems.add(
            path, "is not an address range", text, "use CIDR notation such as 10.1.0.0/24, with no host bits set"
        )
        return None
