"""Builds the overlay table, which lists the tasks and services on each overlay network, and the tasks' nodes.

Each version of the table has a number, called its epoch. A node receives only the rows for networks that its own tasks
are attached to, so its table grows with those networks and not with the cluster. It receives a full table when it joins
or leaves a network, and otherwise only changes.

Invariants:

- A task is in the table as soon as it is assigned to a node, so that other nodes have a route to it before it starts.
- A task is listed as a backend of its service while it is running and isn't being stopped. If the service has a
  published port, its canary tasks aren't listed until they are promoted, nor are its held tasks (``held_tasks.py``).
- A service that routes to its lease holder lists only that task, whatever its state (see ``single_backends.py``).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmbus.dispatcher.core.leases.stored import get_leased_service_id
from swarmbus.dispatcher.core.routing.canary_traffic import find_canary_tasks, has_gateway_port
from swarmbus.dispatcher.core.routing.forwarded_ports import get_task_forwarded_ports
from swarmbus.dispatcher.core.routing.single_backends import list_single_backend
from swarmbus.dispatcher.core.routing.slot_dns_names import SlotDnsNames, is_task_on_live_node
from swarmbus.dispatcher.core.tasks.held_tasks import HeldTasks, list_changed_holds
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.overlay import (
    OverlayNetwork,
    OverlayNode,
    OverlayService,
    OverlayTable,
    OverlayTask,
    WatchOverlays,
    to_overlay_network,
)
from swarmbus.kit.model.data_mounts import expand_slot_hostname
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_node_ready, is_node_up, is_task_running
from swarmbus.kit.model.networking.ip_addresses import overlay_namespace_address
from swarmbus.kit.model.networking.network_drivers import is_overlay
from swarmbus.kit.model.networking.sites import SiteIndex, get_site, is_relay, supports_sites
from swarmbus.kit.model.objects import (
    Cluster,
    Network,
    Node,
    Service,
    Task,
    get_allocated_ports,
    get_spec_stack,
    get_stack_name,
)
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.leases import is_routed_to_holder
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView, get_task_spec

GATEWAY_NETWORK = NetworkId("between-rooms")
"""The ID of a pseudo-network for traffic between gateways.

Its members are the nodes whose gateways reach each other's tasks through the overlay tunnel (see
``forwarded_ports.py``). While the cluster has a site, every node that supports sites is a member.
"""
KERNEL_TUNNEL = "wireguard"
"""The tunnel type that runs in the kernel. Using it is cheaper than proxying connections between gateways."""
KEY_BYTES = 32
_CONTAINER_NAME = re.compile("[0-9a-f]{12}")
"""The container ID prefix that serves as its hostname unless the service sets one."""

Row = OverlayNetwork | OverlayNode | OverlayTask | OverlayService


class _OverlayTableEntry(NamedTuple):
    networks: frozenset[NetworkId]
    """Nodes on any of these networks receive the row."""
    row: Row


class OverlayTableBuilder:
    def __init__(self, view: StoreView) -> None:
        self.epoch = 0
        self._entries: dict[str, _OverlayTableEntry] = {}
        self._changed: dict[str, frozenset[NetworkId]] = {}
        """The rows that changed in the newest table version, with the networks that they were on before."""
        self._tunnel_endpoints: dict[NodeId, WatchOverlays] = {}
        self._gateway_network_nodes: set[NodeId] = set()
        """The nodes on the ``GATEWAY_NETWORK`` pseudo-network."""
        self._on_node: dict[NodeId, dict[TaskId, frozenset[NetworkId]]] = {}
        """The tasks that are attached to overlay networks, by node."""
        self._of_service: dict[ServiceId, tuple[str, ...]] = {}
        self._networks: dict[NetworkId, None] = {}
        self._tasks: dict[TaskId, None] = {}
        self._services: dict[ServiceId, None] = {}
        self._published: dict[ServiceId, None] = {}
        """Services whose published ports, canary version, or hold changed, which changes their tasks' rows."""
        self._members: dict[NodeId, None] = {}
        """The nodes whose rows may have changed since the last refresh.

        The dicts above do the same for other objects.
        """
        self._slots = SlotDnsNames()
        self._site_index = SiteIndex(view.nodes.values())
        self._are_all_nodes_stale = bool(self._site_index.sites)
        self._relays = {each.id for each in view.nodes.values() if is_relay(each)}
        if any(is_overlay(network) for network in view.networks.values()):
            self._networks = dict.fromkeys(view.networks)
            for task in view.tasks.values():
                if task.networks:
                    self._slots.apply(task, is_gone=False)
                    self._tasks[task.id] = None
            self._services = dict.fromkeys(view.services)
        self.refresh(view)

    @property
    def is_stale(self) -> bool:
        return bool(self._networks or self._tasks or self._services or self._members or self._are_all_nodes_stale)

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        obj = event.object
        if isinstance(obj, Task):
            if obj.networks and _task_changed(event.old, event.new):
                self._tasks |= {obj.id: None, **dict.fromkeys(self._slots.apply(obj, is_gone=event.new is None))}
                self._services[obj.service_id] = None
        elif isinstance(obj, Service):
            if obj.spec.task.networks or obj.id in self._of_service:
                self._services[obj.id] = None
                if _get_service_fields_for_tasks(event.old) != _get_service_fields_for_tasks(event.new):
                    self._published[obj.id] = None
        elif isinstance(obj, Node):
            self._on_node_change(event, obj)
        elif isinstance(obj, Network) and is_overlay(obj):
            self._networks[obj.id] = None
        elif isinstance(obj, Cluster) and _encryption_settings(event.old) != _encryption_settings(event.new):
            rows = [entry.row for entry in self._entries.values()]
            self._networks |= {row.id: None for row in rows if isinstance(row, OverlayNetwork)}
            self._members |= dict.fromkeys(self._tunnel_endpoints)
        elif (leased := get_leased_service_id(obj)) is not None and self._is_routed_to_holder(leased):
            self._services[leased] = None
        else:
            held = dict.fromkeys(each for each in list_changed_holds(event) if each in self._of_service)
            self._services |= held
            self._published |= held

    def _is_routed_to_holder(self, service_id: ServiceId) -> bool:
        rows = (self._entries[key].row for key in self._of_service.get(service_id, ()))
        return any(isinstance(row, OverlayService) and row.is_routed_to_holder for row in rows)

    def _on_node_change(self, event: ObjectChangeEvent, node: Node) -> None:
        """Mark a node's rows for recomputation. Its tasks are omitted from the table while it is down."""
        self._are_all_nodes_stale |= self._site_index.apply(node, is_removed=event.new is None)
        (self._relays.add if is_relay(node) else self._relays.discard)(node.id)
        if self._entries and _get_node_fields(event.old) != _get_node_fields(event.new):
            self._members[node.id] = None

    def set_tunnel_endpoint(self, view: StoreView, node: NodeId, tunnel_endpoint: WatchOverlays) -> None:
        """Record a node's tunnel endpoint. It is retained while the node's overlay process is temporarily down.

        Raises InvalidArgument in two cases:

        - The public key is malformed. Such a key would make the other nodes' tunnels reject their whole configuration.
        - Another live node has the same key. That node's packets would be misrouted.
        """
        if len(tunnel_endpoint.public_key) != KEY_BYTES:
            raise InvalidArgument(f"a node's WireGuard tunnel key must be {KEY_BYTES} bytes long")
        if self._tunnel_endpoints.get(node) != tunnel_endpoint:
            owners = [
                other
                for other, known in self._tunnel_endpoints.items()
                if known.public_key == tunnel_endpoint.public_key
            ]
            if any(other != node and _is_node_ready(view, other) for other in owners):
                raise InvalidArgument("another node in this cluster uses the same WireGuard tunnel key")
            self._tunnel_endpoints[node] = tunnel_endpoint
            self._members[node] = None
            self._refresh_gateway_network(view, node)

    def refresh(self, view: StoreView) -> bool:
        """Recompute the rows that may have changed. Return whether that created a new version of the table."""
        if not self.is_stale:
            return False
        changed: dict[str, frozenset[NetworkId]] = {}
        for network_id in _pop_stale_keys(self._networks):
            self._set_entry(changed, network_id, _build_network_entry(view, network_id))
        moved = dict.fromkeys((*self._members, *(view.nodes if self._are_all_nodes_stale else ())))
        self._are_all_nodes_stale = False
        self._mark_stale_tasks(view)
        for task_id in _pop_stale_keys(self._tasks):
            moved |= dict.fromkeys(self._refresh_task(view, changed, task_id))
        for service_id in _pop_stale_keys(self._services):
            self._refresh_service(view, changed, service_id)
        for node in moved:
            self._set_entry(changed, node, self._build_node_entry(view, node))
        if not changed:
            return False
        self._changed = changed
        self.epoch += 1
        return True

    def _mark_stale_tasks(self, view: StoreView) -> None:
        """Mark tasks as stale if their node or published ports changed."""
        for node in _pop_stale_keys(self._members):
            for task in view.tasks_of_node(node).values():
                if task.networks:
                    self._tasks |= {task.id: None, **dict.fromkeys(self._slots.get_tasks_in_slot(task))}
                    self._services[task.service_id] = None
        for service_id in _pop_stale_keys(self._published):
            self._tasks |= {task.id: None for task in view.tasks_of_service(service_id).values() if task.networks}

    def get_node_networks(self, node: NodeId) -> frozenset[NetworkId]:
        """Return a node's networks: those of its tasks, and ``GATEWAY_NETWORK`` if it is a member.

        The relay also gets the networks that have tasks in several sites.
        """
        own = self._get_task_networks(node)
        if node in self._relays:
            sites = self._site_index.sites.items()
            pairs = {(network, site) for member, site in sites for network in self._get_task_networks(member)}
            own |= {network for network, count in Counter(network for network, _ in pairs).items() if count > 1}
        return own | {GATEWAY_NETWORK} if node in self._gateway_network_nodes else own

    def _get_task_networks(self, node: NodeId) -> frozenset[NetworkId]:
        return frozenset(*networks for networks in self._on_node.get(node, {}).values())

    def build_full_table(self, networks: frozenset[NetworkId]) -> OverlayTable:
        rows = (entry.row for entry in self._entries.values() if entry.networks & networks)
        return _build_overlay_table(self.epoch, rows, (), full=True)

    def build_incremental_update(self, networks: frozenset[NetworkId]) -> OverlayTable | None:
        """Return the changes in the newest table version for a node on these networks, or None if there are none."""
        rows, removed = [], []
        for key, before in self._changed.items():
            entry = self._entries.get(key)
            if entry is not None and entry.networks & networks:
                rows.append(entry.row)
            elif before & networks:
                removed.append(key)
        return _build_overlay_table(self.epoch, rows, removed, full=False) if rows or removed else None

    def routes_to(self, task: Task) -> bool:
        """Return whether the service's name or virtual IP can route to a task, and must stop before the task stops."""
        is_listed = bool(task.networks) and task.service_id in self._of_service
        return is_listed and task.status.state is TaskState.RUNNING and not self._is_routed_to_holder(task.service_id)

    # -- table entries

    def _set_entry(self, changed: dict[str, frozenset[NetworkId]], key: str, entry: _OverlayTableEntry | None) -> None:
        before = self._entries.get(key)
        if before == entry:
            return
        changed.setdefault(key, before.networks if before is not None else frozenset())
        if entry is None:
            self._entries.pop(key, None)
        else:
            self._entries[key] = entry

    def _refresh_task(
        self, view: StoreView, changed: dict[str, frozenset[NetworkId]], task_id: TaskId
    ) -> Iterator[NodeId]:
        """Recompute a task's row, and yield the nodes whose networks may have changed."""
        before = self._entries.get(task_id)
        task = view.tasks.get(task_id)
        entry = (
            None if task is None else _build_task_entry(view, task, has_slot=self._slots.resolves_to_task(view, task))
        )
        self._set_entry(changed, task_id, entry)
        if before is not None and isinstance(before.row, OverlayTask):
            node = before.row.node_id
            self._on_node.get(node, {}).pop(task_id, None)
            if not self._on_node.get(node):
                self._on_node.pop(node, None)
            yield node
        if entry is not None and isinstance(entry.row, OverlayTask):
            self._on_node.setdefault(entry.row.node_id, {})[task_id] = entry.networks
            yield entry.row.node_id

    def _refresh_service(
        self, view: StoreView, changed: dict[str, frozenset[NetworkId]], service_id: ServiceId
    ) -> None:
        service = view.services.get(service_id)
        entries = {} if service is None else {entry.row.key: entry for entry in _build_service_entries(view, service)}
        for key in self._of_service.pop(service_id, ()):
            if key not in entries:
                self._set_entry(changed, key, None)
        for key, entry in entries.items():
            self._set_entry(changed, key, _OverlayTableEntry(entry.networks, entry.row))
        if entries:
            self._of_service[service_id] = tuple(entries)

    def _build_node_entry(self, view: StoreView, node_id: NodeId) -> _OverlayTableEntry | None:
        tunnel_endpoint, node = self._tunnel_endpoints.get(node_id), view.nodes.get(node_id)
        if node is None or not node.status.addr:
            return None
        if tunnel_endpoint is None:
            return self._unregistered_node_entry(node)
        self._refresh_gateway_network(view, node_id)
        networks = self.get_node_networks(node_id)
        if not networks:
            return None
        site, is_member = self._site_index.sites.get(node_id, ""), node_id in self._gateway_network_nodes
        row = OverlayNode(
            id=node_id,
            public_key=tunnel_endpoint.public_key,
            addr=node.status.addr,
            port=tunnel_endpoint.port,
            plain_port=0 if site or _is_overlay_encrypted(view.cluster) else tunnel_endpoint.plain_port,
            room=overlay_namespace_address(node_id) if is_member else "",
            is_namespace_unencrypted=_is_gateway_network_unencrypted(view),
            is_mesh_only=is_member and (bool(site) or not _has_kernel_path(view, tunnel_endpoint)),
            site=site,
            is_relay=is_relay(node),
        )
        return _OverlayTableEntry(networks, row)

    def _refresh_gateway_network(self, view: StoreView, node: NodeId) -> None:
        """Add a node to ``GATEWAY_NETWORK`` if the kernel handles its tunnel traffic or sites need it, or else remove it."""
        if _has_kernel_path(view, self._tunnel_endpoints[node]) or self._connects_to_sites(view.nodes.get(node)):
            self._gateway_network_nodes.add(node)
        else:
            self._gateway_network_nodes.discard(node)

    def _connects_to_sites(self, node: Node | None) -> bool:
        return bool(self._site_index.sites) and node is not None and supports_sites(node) and not node.status.archived

    def _unregistered_node_entry(self, node: Node) -> _OverlayTableEntry | None:
        """Return a placeholder row for a node that hasn't sent its tunnel endpoint to this leader yet.

        The placeholder makes other nodes keep their existing routes to the node's overlay namespace.
        """
        if node.id not in self._on_node and not self._connects_to_sites(node):
            return None
        row = OverlayNode(
            id=node.id,
            public_key=b"",
            addr=node.status.addr,
            port=0,
            room=overlay_namespace_address(node.id),
            is_mesh_only=node.id in self._site_index.sites,
            site=self._site_index.sites.get(node.id, ""),
            is_relay=is_relay(node),
        )
        return _OverlayTableEntry(frozenset((GATEWAY_NETWORK,)), row)


class _ServiceEntry(NamedTuple):
    networks: frozenset[NetworkId]
    row: OverlayService


def _build_network_entry(view: StoreView, network_id: NetworkId) -> _OverlayTableEntry | None:
    if not _is_overlay_network(view, network_id):
        return None
    return _OverlayTableEntry(
        frozenset((network_id,)),
        to_overlay_network(view.networks[network_id], encrypted=_is_overlay_encrypted(view.cluster)),
    )


def _build_task_entry(view: StoreView, task: Task, *, has_slot: bool) -> _OverlayTableEntry | None:
    if task.node_id is None or not is_task_on_live_node(view, task):
        return None
    attachments = tuple(each for each in task.networks if _is_overlay_network(view, each.network_id))
    if not attachments:
        return None
    spec = get_task_spec(view, task)
    row = OverlayTask(
        id=task.id,
        node_id=task.node_id,
        networks=attachments,
        names=tuple(_iter_task_dns_names(view, task)),
        entrances=get_task_forwarded_ports(view, task),
        service_id=task.service_id,
        slot=task.slot if has_slot else 0,
        stack="" if spec is None else get_spec_stack(spec),
    )
    return _OverlayTableEntry(frozenset(each.network_id for each in attachments), row)


def _iter_task_dns_names(view: StoreView, task: Task) -> Iterable[str]:
    spec = get_task_spec(view, task)
    if spec is not None:
        yield f"{spec.annotations.name}.{task.slot or task.node_id}.{task.id}"
        host = expand_slot_hostname(
            spec.task.container.hostname, spec, task.service_id, task.slot or NodeId(task.node_id or "")
        )
        if host:
            yield host
    container = _CONTAINER_NAME.match(task.status.container_id)
    # Accept the container ID as a DNS name only if it is hexadecimal. A node reports this value, and could otherwise
    # claim another task's name.
    if container:
        yield container[0]


def _build_service_entries(view: StoreView, service: Service) -> Iterable[_ServiceEntry]:
    virtual = {} if service.endpoint is None else {x.network_id: x.addresses for x in service.endpoint.virtual_ips}
    attachment_configs = {
        config.target: config for config in service.spec.task.networks if _is_overlay_network(view, config.target)
    }
    if not attachment_configs:
        return
    tasks = [task for task in view.tasks_of_service(service.id).values() if _accepts_connections(view, task)]
    if is_routed_to_holder(service.spec):
        tasks = list_single_backend(view, service, slot=0)
    elif has_gateway_port(service):
        tasks = HeldTasks(view, service).select_routable(tasks)
        canary = find_canary_tasks(view, service, tasks)
        tasks = [task for task in tasks if task.id not in canary.current and task.id not in canary.withdrawn]
    for network_id, config in attachment_configs.items():
        row = OverlayService(
            id=service.id,
            network_id=network_id,
            names=tuple(dict.fromkeys((service.spec.annotations.name, *config.aliases))),
            addresses=virtual.get(network_id, ()),
            stack=get_stack_name(service),
            tasks=tuple(
                sorted(task.id for task in tasks if any(each.network_id == network_id for each in task.networks))
            ),
            is_routed_to_holder=is_routed_to_holder(service.spec),
        )
        yield _ServiceEntry(frozenset((network_id,)), row)


def _accepts_connections(view: StoreView, task: Task) -> bool:
    if not is_task_running(task) or task.node_id is None:
        return False
    node = view.nodes.get(task.node_id)
    return is_node_up(node)


def _get_service_fields_for_tasks(service: object) -> object:
    """Return the fields that determine the forwarded ports of a service's tasks, and which tasks have slot names."""
    if not isinstance(service, Service):
        return (), 0
    canary_version = 0 if get_canary_status(service) is None else service.spec_version
    return get_allocated_ports(service), canary_version


def _is_overlay_encrypted(cluster: object) -> bool:
    return not isinstance(cluster, Cluster) or cluster.spec.networking.overlay_encrypted


def _has_kernel_path(view: StoreView, endpoint: WatchOverlays) -> bool:
    uses_vxlan = bool(endpoint.plain_port) and _is_gateway_network_unencrypted(view)
    return uses_vxlan or endpoint.tunnel == KERNEL_TUNNEL


def _is_gateway_network_unencrypted(view: StoreView) -> bool:
    return not any(_encryption_settings(view.cluster))


def _encryption_settings(cluster: object) -> tuple[bool, bool]:
    """Return whether task traffic is encrypted, and whether traffic between gateways is encrypted."""
    return _is_overlay_encrypted(cluster), not isinstance(cluster, Cluster) or cluster.spec.ingress.encrypted


def _is_overlay_network(view: StoreView, network_id: NetworkId) -> bool:
    network = view.networks.get(network_id)
    return network is not None and is_overlay(network)


def _task_changed(old: object, new: object) -> bool:
    if not isinstance(old, Task) or not isinstance(new, Task):
        return True
    return (old.node_id, old.status.state, old.desired_state, old.networks, old.status.container_id) != (
        new.node_id,
        new.status.state,
        new.desired_state,
        new.networks,
        new.status.container_id,
    )


def _is_node_ready(view: StoreView, node_id: NodeId) -> bool:
    node = view.nodes.get(node_id)
    return is_node_ready(node)


def _get_node_fields(node: object) -> object:
    if not isinstance(node, Node):
        return None
    status = node.status
    return status.addr, status.state, status.archived, get_site(node), is_relay(node), supports_sites(node)


def _pop_stale_keys[KeyT](stale: dict[KeyT, None]) -> tuple[KeyT, ...]:
    """Return and clear the stale keys."""
    taken = tuple(stale)
    stale.clear()
    return taken


def _build_overlay_table(epoch: int, rows: Iterable[Row], removed: Iterable[str], *, full: bool) -> OverlayTable:
    known = group_values((type(row), row) for row in rows)
    return OverlayTable(
        epoch=epoch,
        full=full,
        networks=tuple(known.get(OverlayNetwork, ())),  # type: ignore[arg-type]
        nodes=tuple(known.get(OverlayNode, ())),  # type: ignore[arg-type]
        tasks=tuple(known.get(OverlayTask, ())),  # type: ignore[arg-type]
        services=tuple(known.get(OverlayService, ())),  # type: ignore[arg-type]
        removed=tuple(removed),
    )
