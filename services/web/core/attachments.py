"""Converts the network addresses of services and tasks to Docker's format. Docker's clients require a prefix length."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.networking.network_rules import BRIDGE
from swarmbus.kit.model.objects import Network, NetworkAddresses
from swarmbus.spec.json import Json, omit_empty_values
from swarmbus.web.core.times import format_rfc3339

Subnet = IPv4Network | IPv6Network


class NetworkAddressFormatter:
    """The cluster's networks. Each is converted to Docker's format once, however many tasks use it."""

    def __init__(self, found: Iterable[Network] = ()) -> None:
        self._found = {each.id: each for each in found}
        self._converted: dict[NetworkId, Json] = {}
        self._subnets: dict[NetworkId, list[Subnet]] = {}

    def format_virtual_ips(self, held: Iterable[NetworkAddresses]) -> list[Json]:
        return [
            {"NetworkID": each.network_id, "Addr": address}
            for each in held
            for address in self._to_cidr_addresses(each)
        ]

    def format_attachments(self, held: Iterable[NetworkAddresses]) -> list[Json]:
        """Return a task's network attachments with the full networks. A removed network has only its ID."""
        return [
            {"Network": self._get_network_json(each.network_id), "Addresses": self._to_cidr_addresses(each)}
            for each in held
        ]

    def _to_cidr_addresses(self, held: NetworkAddresses) -> list[str]:
        if held.network_id not in self._subnets:
            network = self._found.get(held.network_id)
            ranges = network.ipam if network else ()
            self._subnets[held.network_id] = [ip_network(each.subnet, strict=False) for each in ranges if each.subnet]
        subnets = self._subnets[held.network_id]
        found = [ip_address(address) for address in held.addresses]
        return [f"{one}/{next((net.prefixlen for net in subnets if one in net), one.max_prefixlen)}" for one in found]

    def _get_network_json(self, network_id: NetworkId) -> Json:
        if network_id not in self._converted:
            found = self._found.get(network_id)
            self._converted[network_id] = {"ID": network_id} if found is None else _network_to_json(found)
        return self._converted[network_id]


def _network_to_json(found: Network) -> Json:
    spec = found.spec
    driver = {"Name": spec.driver.name or BRIDGE, **omit_empty_values({"Options": dict(spec.driver.options)})}
    ranges = [
        omit_empty_values({"Subnet": each.subnet, "Range": each.range, "Gateway": each.gateway}) for each in found.ipam
    ]
    flags = {
        "IPv6Enabled": spec.ipv6,
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
    }
    return {
        "ID": found.id,
        "Version": {"Index": found.meta.version},
        "CreatedAt": format_rfc3339(found.meta.created_at),
        "UpdatedAt": format_rfc3339(found.meta.updated_at),
        "Spec": {
            "Name": spec.annotations.name,
            "Labels": dict(spec.annotations.labels),
            "DriverConfiguration": driver,
            **omit_empty_values(flags),
            "Scope": "swarm",
        },
        "DriverState": driver,
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": ranges},
    }
