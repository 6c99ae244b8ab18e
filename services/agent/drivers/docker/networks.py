"""Maps cluster networks to the local networks of a Docker Engine. The docker driver uses this module, which does no
I/O.

When the first task on a node needs a cluster network, the engine creates a local network with the same subnet. Tasks on
that node reach each other on it by name and address.

For an ``overlay`` network, the engine uses a Linux bridge that the node's overlay process created, which connects to
tasks on other nodes. The overlay process also handles DNS. DNS aliases therefore aren't passed to the engine, which
would resolve them only to tasks on this node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_interface, ip_network
from itertools import pairwise
from typing import Any

from swarmbus.agent.core.task_bundle import Attachment
from swarmbus.kit.messages.overlay import JoinNetworksReply, to_overlay_network
from swarmbus.kit.model.networking import engine_names
from swarmbus.kit.model.networking.network_rules import BRIDGE, OVERLAY, ROUTER
from swarmbus.kit.model.networking.subnets import find_overlapping_subnets
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import IpamConfig

_BRIDGE_NAME = "com.docker.network.bridge.name"
_MTU = "com.docker.network.driver.mtu"

Json = dict[str, object]


def conflicting_networks(network: Network, existing: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the engine's networks that belong to removed cluster networks and overlap the new network's addresses."""
    for each in existing:
        ranges = _list_ipam_configs(each)
        held = [IpamConfig(subnet=one.get("Subnet", "")) for one in ranges]
        if (
            engine_names.is_cluster_network(each["Name"])
            and each["Name"] != engine_names.to_engine_network_name(network.id)
            and find_overlapping_subnets(network.ipam, held)
        ):
            yield each["Name"]


def list_foreign_subnets(existing: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the subnets of the engine's networks that don't belong to swarmbus, such as Docker Swarm's."""
    for each in existing:
        if not engine_names.is_cluster_network(each["Name"]):
            yield from filter(None, (one.get("Subnet") for one in _list_ipam_configs(each)))


def list_free_address_ranges(network: Mapping[str, Any]) -> Iterator[str]:
    """Yield the ranges, as ``FIRST-LAST``, from which an inspected network assigns its next container's addresses."""
    containers = (network.get("Containers") or {}).values()
    used = [
        ip_interface(each[key]).ip for each in containers for key in ("IPv4Address", "IPv6Address") if each.get(key)
    ]
    for config in _list_ipam_configs(network):
        subnet = ip_network(config["Subnet"], strict=False)
        gateway = ip_interface(config.get("Gateway") or subnet[1]).ip
        taken = {subnet[0], subnet[-1], gateway, *(each for each in used if each in subnet)}
        for low, high in pairwise(sorted(taken, key=int)):
            if int(high) - int(low) > 1:
                yield f"{low + 1}-{high - 1}"


def is_overlay_bridge(network: Mapping[str, Any]) -> bool:
    """Return whether an inspected network is the local part of an overlay network."""
    return any(ROUTER in each.get("AuxiliaryAddresses", ()) for each in _list_ipam_configs(network))


def is_overlay(attachment: Attachment) -> bool:
    return attachment.network.spec.driver.name == OVERLAY


def build_network_create_options(network: Network, overlay: JoinNetworksReply | None) -> Json:
    """Return the engine's options for creating a network. ``overlay`` lists the bridges of the node's overlay process."""
    spec = network.spec
    ranges: list[Json] = [{"Subnet": each.subnet, "Gateway": each.gateway} for each in network.ipam]
    driver, options = spec.driver.name or BRIDGE, dict(spec.driver.options)
    bridge = next((each for each in overlay.bridges if each.network_id == network.id), None) if overlay else None
    if bridge is not None:
        driver, options = BRIDGE, {_BRIDGE_NAME: bridge.name, _MTU: str(bridge.mtu)}
        for config, each in zip(ranges, to_overlay_network(network).subnets, strict=True):
            # Limit the engine's allocation range to the router address, which is reserved. The engine then has no free
            # addresses, so a manually attached container can't take a task's address.
            config |= {
                "IPRange": f"{each.router}/{ip_address(each.router).max_prefixlen}",
                "AuxiliaryAddresses": {ROUTER: each.router},
            }
    return {
        "name": engine_names.to_engine_network_name(network.id),
        "driver": driver,
        "options": options,
        "ipam": {"Driver": "default", "Config": ranges},
        "internal": spec.internal,
        "enable_ipv6": spec.ipv6,
        "check_duplicate": True,
        "labels": {
            # `docker stack rm` and `docker compose down` remove the networks that have their labels.
            **{key: text for key, text in spec.annotations.labels.items() if not key.startswith("com.docker.")},
            engine_names.NETWORK_LABEL: network.id,
            engine_names.NAME_LABEL: spec.annotations.name,
        },
    }


def build_endpoint_config(attachment: Attachment) -> Json:
    """Return the engine's endpoint configuration for attaching a new container to a network."""
    config: Json = {"Aliases": [] if is_overlay(attachment) else list(attachment.aliases)}
    addresses = _addresses_by_ip_version(attachment)
    if addresses:
        config["IPAMConfig"] = {f"IPv{family}Address": address for family, address in addresses.items()}
    if attachment.options:
        config["DriverOpts"] = dict(attachment.options)
    return config


def build_network_connect_options(attachment: Attachment) -> Json:
    """Return the options for connecting an existing container to a network."""
    config: Json = {"aliases": [] if is_overlay(attachment) else list(attachment.aliases)}
    config |= {f"ipv{family}_address": address for family, address in _addresses_by_ip_version(attachment).items()}
    if attachment.options:
        config["driver_opt"] = dict(attachment.options)
    return config


def _addresses_by_ip_version(attachment: Attachment) -> dict[int, str]:
    return {ip_address(address).version: address for address in attachment.addresses}


def _list_ipam_configs(network: Mapping[str, Any]) -> Iterable[Mapping[str, Any]]:
    return (network.get("IPAM") or {}).get("Config") or ()
