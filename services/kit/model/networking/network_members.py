"""The services, tasks, and nodes that are attached to a network."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.objects import NetworkAddresses, Node, Service, Task
from swarmbus.kit.model.value import FrozenStruct


class Attached(FrozenStruct):
    network_id: NetworkId
    services: tuple[Service, ...] = ()
    """Sorted by name."""
    tasks: tuple[Task, ...] = ()
    """The assigned tasks that haven't terminated, sorted by service and slot."""
    nodes: Mapping[NodeId, Node]
    """The nodes of those tasks."""

    def addresses(self, thing: Service | Task) -> tuple[str, ...]:
        if isinstance(thing, Task):
            return self._addresses_on_network(thing.networks)
        return () if thing.endpoint is None else self._addresses_on_network(thing.endpoint.virtual_ips)

    def _addresses_on_network(self, attachments: Iterable[NetworkAddresses]) -> tuple[str, ...]:
        return next((each.addresses for each in attachments if each.network_id == self.network_id), ())
