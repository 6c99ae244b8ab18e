"""Tracks this node's view of its overlay networks.

The view combines the local tasks that the agent reported with the leader's latest overlay table, which lists networks,
nodes, tasks, and services.

Invariants: the last known state stays in effect while there is no leader, and until all nodes have registered with a
new leader. A network exists as long as the leader or a local task refers to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from swarmbus.kit.messages.overlay import (
    JoinedNetwork,
    JoinNetworks,
    OverlayNetwork,
    OverlayNode,
    OverlayService,
    OverlayTable,
    OverlayTask,
)
from swarmbus.kit.model.ids import NetworkId, NodeId, TaskId
from swarmbus.overlay.core import kernel_state
from swarmbus.overlay.core.dns_records import ClusterDnsRecords

_NONE: Mapping[str, str] = frozendict()


class KnownNetworks:
    def __init__(self, me: NodeId) -> None:
        self.epoch = -1
        """The epoch number of the leader's latest overlay table, or -1 until the current leader has sent its first
        table.
        """
        self.has_table = False
        """Whether any leader has sent an overlay table. Until then, this node doesn't know the cluster's DNS names."""
        self.joined: dict[TaskId, JoinNetworks] = {}
        self.unavailable: dict[NetworkId, str] = {}
        """Maps each network that this node can't set up to the reason. The other networks are unaffected."""
        self._ports: dict[TaskId, Mapping[str, str]] = {}
        self._me = me
        self._networks: dict[NetworkId, OverlayNetwork] = {}
        self._nodes: dict[NodeId, OverlayNode] = {}
        self._tasks: dict[TaskId, OverlayTask] = {}
        self._services: dict[str, OverlayService] = {}

    def apply(self, table: OverlayTable) -> None:
        if table.full:
            self._networks, self._nodes, self._tasks, self._services = {}, {}, {}, {}
        for key in table.removed:
            for rows in (self._networks, self._nodes, self._tasks, self._services):
                rows.pop(key, None)  # type: ignore[call-overload]
        self._networks.update((each.id, each) for each in table.networks)
        self._nodes.update((each.id, each) for each in table.nodes)
        self._tasks.update((each.id, each) for each in table.tasks)
        self._services.update((each.key, each) for each in table.services)
        self.epoch, self.has_table = table.epoch, True

    def export_table(self) -> OverlayTable:
        """Return the part of the leader's table that DNS records are built from."""
        return OverlayTable(
            epoch=self.epoch,
            full=True,
            networks=tuple(self._networks.values()),
            tasks=tuple(self._tasks.values()),
            services=tuple(self._services.values()),
        )

    def on_leader_changed(self) -> None:
        """Record a leader change. The previous leader's table stays in effect until the new leader sends one."""
        self.epoch = -1

    def add_local_task(self, request: JoinNetworks, ports: Mapping[str, str] = _NONE) -> None:
        """Record that a local task joined networks. ``ports`` has the bridge port of each address, once it exists."""
        self.joined[request.task_id] = request
        self._ports[request.task_id] = ports

    def remove_local_task(self, task: TaskId) -> bool:
        """Remove a task, and return whether it was known."""
        self._ports.pop(task, None)
        return self.joined.pop(task, None) is not None

    def has_task_in_table(self, task: TaskId) -> bool:
        """Return whether the current leader's table includes a task.

        If so, it also includes every peer that the task can reach.
        """
        return self.epoch >= 0 and task in self._tasks

    @property
    def nodes(self) -> Mapping[NodeId, OverlayNode]:
        return self._nodes

    @property
    def networks(self) -> dict[NetworkId, OverlayNetwork]:
        found = {each.network.id: each.network for request in self.joined.values() for each in request.networks}
        return {**found, **self._networks}

    def describe_unavailable(self, networks: Iterable[OverlayNetwork]) -> str:
        """Describe the networks among these that this node can't set up, or return an empty string if there are none."""
        found = (each for each in networks if each.id in self.unavailable)
        return "; ".join(f"network {each.name or each.id}: {self.unavailable[each.id]}" for each in found)

    @property
    def has_tasks(self) -> bool:
        """Whether any local task is on a network."""
        return bool(self.joined) or any(task.node_id == self._me for task in self._tasks.values())

    def compute_desired_kernel_state(self, held: kernel_state.KernelState) -> kernel_state.KernelState:
        local_tasks = {
            task_id: kernel_state.LocalTask(
                networks={each.network.id: each.addresses for each in request.networks},
                direct=kernel_state.task_device_name(task_id) if request.makes_namespace else "",
            )
            for task_id, request in self.joined.items()
        }
        for task in self._tasks.values():
            # The agent hasn't reported this task yet, possibly after a restart, so keep the task's current device.
            if task.node_id == self._me and task.id not in local_tasks:
                attachments = {each.network_id: each.addresses for each in task.networks}
                known = {held.routes.get(address, "") for addresses in attachments.values() for address in addresses}
                direct = (
                    device
                    for device in known - {"", *map(kernel_state.network_device_name, attachments)}
                    if not kernel_state.is_remote_route(device)
                )
                local_tasks[task.id] = kernel_state.LocalTask(networks=attachments, direct=next(direct, ""))
        return kernel_state.wanted(
            self._me,
            held,
            networks={key: network for key, network in self.networks.items() if key not in self.unavailable},
            local_tasks=local_tasks,
            nodes=self._nodes.values(),
            tasks=self._tasks,
            services=self._services.values(),
            ports=self._bridge_ports_by_address(),
        )

    def _bridge_ports_by_address(self) -> dict[str, str]:
        """Return the bridge port of each local task address.

        An address that is reassigned to a new task is omitted until that task's port exists.
        """
        found: dict[str, str] = {}
        for task_id, request in self.joined.items():
            for each in request.networks:
                for address in each.addresses:
                    found.pop(address, None)
            found.update(self._ports[task_id])
        return found

    def names(self) -> ClusterDnsRecords:
        own = {task_id: request.names for task_id, request in self.joined.items()}
        return ClusterDnsRecords(self.networks, self._tasks, self._services.values(), own, is_complete=self.has_table)

    def find_task_by_address(self, address: str) -> JoinNetworks | None:
        """Return the local task with an address, even if the agent hasn't reported the task yet after a restart."""
        for request in chain(self.joined.values(), self._iter_unreported_local_tasks()):
            if any(address in each.addresses for each in request.networks):
                return request
        return None

    def _iter_unreported_local_tasks(self) -> Iterator[JoinNetworks]:
        for task in self._tasks.values():
            if task.node_id == self._me and task.id not in self.joined:
                attachments = ((self._networks.get(each.network_id), each.addresses) for each in task.networks)
                joined = tuple(
                    JoinedNetwork(network=one, addresses=found) for one, found in attachments if one is not None
                )
                yield JoinNetworks(task_id=task.id, networks=joined)

    def get_peer_public_keys(self) -> frozenset[bytes]:
        """Return the public keys of the nodes that run tasks, which local tasks may connect to.

        Only gateways use the other nodes.
        """
        with_tasks = {task.node_id for task in self._tasks.values()}
        return frozenset(node.public_key for node in self._nodes.values() if node.id in with_tasks)

    def count_nodes_and_tasks(self) -> tuple[int, int]:
        """Return the numbers of known remote nodes and of known tasks."""
        return len({task.node_id for task in self._tasks.values()} - {self._me}), len(self._tasks)


def merge_without_removals(
    desired: kernel_state.KernelState, held: kernel_state.KernelState
) -> kernel_state.KernelState:
    """Merge the desired kernel state into the current one without removing anything.

    This is used while there is no leader to confirm that missing entries were really removed.
    """
    return kernel_state.KernelState(
        networks={**held.networks, **desired.networks},
        routes={**held.routes, **desired.routes},
        ends={**held.ends, **desired.ends},
        allowed={**held.allowed, **desired.allowed},
        ports=desired.ports,
        is_open=held.is_open or desired.is_open,
        balanced={**held.balanced, **{key: tasks for key, tasks in desired.balanced.items() if tasks}},
        holders={**held.holders, **{key: address for key, address in desired.holders.items() if address}},
        namespace_address=desired.namespace_address or held.namespace_address,
        forwarded_ports={**held.forwarded_ports, **desired.forwarded_ports},
        is_behind_nat=desired.is_behind_nat,
        relayed=desired.relayed,
    )
