"""Indexes network addresses by owner, to detect a transaction that would assign an address twice.

A service holds its virtual addresses. A task holds its addresses until it terminates, or until it's marked to stop
before it was assigned to a node.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import NetworkAddresses, Service, Task
from swarmbus.kit.model.states import TaskState

Holder = Service | Task
_NONE: tuple[NetworkAddresses, ...] = ()


def get_held_addresses(holder: Holder) -> tuple[NetworkAddresses, ...]:
    if isinstance(holder, Service):
        return _NONE if holder.endpoint is None else holder.endpoint.virtual_ips
    if not holder.networks or holder.status.state.terminal:
        return _NONE
    if holder.status.state < TaskState.ASSIGNED and holder.desired_state > TaskState.COMPLETE:
        return _NONE
    return holder.networks


def iter_network_address_pairs(held: tuple[NetworkAddresses, ...]) -> Iterator[tuple[NetworkId, str]]:
    for each in held:
        for address in each.addresses:
            yield each.network_id, address


class AddressIndex:
    def __init__(self) -> None:
        self._holders: dict[NetworkId, dict[str, str]] = {}

    def add(self, holder: Holder) -> None:
        for network, address in iter_network_address_pairs(get_held_addresses(holder)):
            self._holders.setdefault(network, {})[address] = holder.id

    def discard(self, holder: Holder) -> None:
        for network, address in iter_network_address_pairs(get_held_addresses(holder)):
            held = self._holders.get(network)
            if held is not None and held.get(address) == holder.id:
                del held[address]
                if not held:
                    del self._holders[network]

    def get_address_owner_ids(self, network: NetworkId) -> frozenset[str]:
        return frozenset(self._holders.get(network, {}).values())

    def orphaned_addresses(self, networks: Container[str]) -> Iterator[str]:
        """Yield the addresses that are still held on removed networks. ``networks`` are the existing ones."""
        for network, held in self._holders.items():
            if network not in networks:
                yield from held

    def find_conflict(self, holder: Holder) -> tuple[str, str] | None:
        """Return the first address of a service or task that another holder owns, with that holder's ID."""
        for network, address in iter_network_address_pairs(get_held_addresses(holder)):
            other = self._holders.get(network, {}).get(address)
            if other is not None and other != holder.id:
                return address, other
        return None
