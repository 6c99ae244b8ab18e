"""Models a node's overlay networking state in the kernel, and computes the changes between two states.

This module does no I/O; ``shell.kernel`` applies the changes. All of the state is in a dedicated network namespace,
called the overlay namespace. It has a tunnel to the other nodes and a device on each network.

The namespace itself responds to every address in a network's subnet that has no route to a task. A connection to an
address without a task is therefore rejected immediately, whether the task exited, its node failed, or it never existed.

Invariants: any state can be changed to any other, in any order and repeatedly. No step of a change makes a task that
exists in both states unreachable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import field
from msgspec.structs import replace

from swarmbus.kit.messages.overlay import OverlayNetwork, OverlayNode, OverlayService, OverlayTask
from swarmbus.kit.model.ids import NetworkId, NodeId, TaskId
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.overlay.core.forwarded_ports import ForwardedPort, compute_forwarded_ports, usable_namespace_addresses

TUNNEL = "tunnel"
"""The overlay namespace's device for encrypted traffic to other nodes."""
SITE_TUNNEL = f"{TUNNEL} site"
"""The route target for traffic into or out of a site. It has the smallest MTU, because a home's uplink is unknown."""
LEARNED = ("", 0)
"""The endpoint of a peer behind NAT. WireGuard learns the real one from the peer's packets, and it must not be set."""
PLAIN = "plain"
"""The device for unencrypted traffic to other nodes."""

_Peer = tuple[bytes, tuple[str, int]]
"""A tunnel peer: the node's public key and its UDP endpoint."""


def network_device_name(network: NetworkId) -> str:
    """Return the name of the device that connects to a network's local tasks.

    Device names have at most 15 characters.
    """
    return f"n{network[:12]}"


def task_device_name(task: TaskId) -> str:
    """Return the name of a task's dedicated network device.

    A task has one only if its network namespace wasn't created by a container engine.
    """
    return f"t{task[:12]}"


def format_unencrypted_route(addr: str) -> str:
    """Return the route target, used instead of a device name, for unencrypted traffic to the node at an address."""
    return f"{PLAIN} {addr}"


def is_remote_route(device: str) -> bool:
    """Return whether a task's route goes to another node."""
    return device.partition(" ")[0] in {TUNNEL, PLAIN}


class KernelState(FrozenStruct):
    networks: Mapping[NetworkId, OverlayNetwork] = field(default_factory=dict)
    routes: Mapping[str, str] = field(default_factory=dict)
    """Maps a task's address to the device that it is routed through, or to an ``format_unencrypted_route`` target."""
    ends: Mapping[bytes, tuple[str, int]] = field(default_factory=dict)
    """Maps a node's tunnel key to its UDP endpoint."""
    allowed: Mapping[str, bytes] = field(default_factory=dict)
    """Maps a remote task's address to its node's key. Only that node can send packets with this source address."""
    balanced: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Maps a virtual IP to the addresses of its backend tasks."""
    holders: Mapping[str, str] = field(default_factory=dict)
    """Maps a virtual IP that leads only to a lease holder to that task's address, or to an empty string if there is none."""
    ports: Mapping[str, str] = field(default_factory=dict)
    """Maps a local task's address to its bridge port. Packets from this address are accepted only on that port."""
    is_open: bool = False
    """Whether unencrypted packets from other nodes are also accepted."""
    namespace_address: str = ""
    """The overlay namespace's own IP address, which gateways connect to. Empty if gateways use another route."""
    forwarded_ports: Mapping[int, ForwardedPort] = field(default_factory=dict)
    """Maps a port of the overlay namespace to the local task that it is forwarded to."""
    is_behind_nat: bool = False
    relayed: Mapping[str, NodeId] = field(default_factory=dict)
    """Maps each address that is reached through the relay to its node."""

    @property
    def has_tasks(self) -> bool:
        """Whether any local task is on a network."""
        return not all(map(is_remote_route, self.routes.values()))


class KernelStateDiff(FrozenStruct):
    """The changes from one state to another. The fields are in the order in which they must be applied."""

    new_networks: tuple[OverlayNetwork, ...] = ()
    opens: bool = False
    ends: Mapping[bytes, tuple[str, int]] = field(default_factory=dict)
    allowed: Mapping[str, bytes] = field(default_factory=dict)
    """The node key for each new or moved remote address.

    These are applied before the routes, so that the tunnel can already deliver the routed packets. Assigning an address
    to a node immediately removes it from its previous node.
    """
    routes: Mapping[str, str] = field(default_factory=dict)
    balanced: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The changed backends of virtual IPs.

    They are applied before routes are removed, so that no connection is sent to a removed task.
    """
    unbalanced: tuple[str, ...] = ()
    gone_routes: tuple[str, ...] = ()
    gone_ends: tuple[bytes, ...] = ()
    gone_networks: tuple[OverlayNetwork, ...] = ()
    closes: bool = False
    """Whether to stop accepting unencrypted traffic.

    This is applied after the routes, so that no route still uses the unencrypted device.
    """
    ports: Mapping[str, str] | None = None
    """All bridge ports if any of them changed, or None."""
    forwarded_ports: Mapping[int, ForwardedPort] | None = None
    """All forwarded ports if any of them changed, or None."""
    redirected: tuple[str, ...] = ()
    """The addresses whose flows must be reset because their destination changed.

    A UDP flow never closes, so it would otherwise keep using the old destination.
    """
    new_holders: Mapping[str, str] = field(default_factory=dict)
    """The changed entries of ``KernelState.holders``. The flows of these virtual IPs to other addresses must be reset."""

    def __bool__(self) -> bool:
        """Return whether there is anything to apply to the kernel. Resetting flows doesn't count."""
        return replace(self, redirected=(), new_holders={}) != KernelStateDiff()


def diff_kernel_states(held: KernelState, wanted: KernelState) -> KernelStateDiff:
    return KernelStateDiff(
        new_networks=tuple(_find_new_or_changed_items(held.networks, wanted.networks).values()),
        opens=wanted.is_open and not held.is_open,
        ends=_find_new_or_changed_items(held.ends if held.is_behind_nat == wanted.is_behind_nat else {}, wanted.ends),
        allowed=_find_new_or_changed_items(held.allowed, wanted.allowed),
        routes=_find_new_or_changed_items(held.routes, wanted.routes),
        balanced=_find_new_or_changed_items(held.balanced, wanted.balanced),
        unbalanced=_removed_keys(held.balanced, wanted.balanced),
        gone_routes=_removed_keys(held.routes, wanted.routes),
        gone_ends=_removed_keys(held.ends, wanted.ends),
        gone_networks=tuple(held.networks[each] for each in _removed_keys(held.networks, wanted.networks)),
        closes=held.is_open and not wanted.is_open,
        ports=None if held.ports == wanted.ports else wanted.ports,
        forwarded_ports=None
        if (held.namespace_address, held.forwarded_ports) == (wanted.namespace_address, wanted.forwarded_ports)
        else wanted.forwarded_ports,
        redirected=tuple(_find_rerouted_addresses(held, wanted)),
        new_holders=_find_new_or_changed_items(held.holders, wanted.holders),
    )


def _find_rerouted_addresses(held: KernelState, wanted: KernelState) -> Iterable[str]:
    def get_route_destination(state: KernelState, address: str) -> tuple[str, bytes | None]:
        device = state.routes.get(address, "")
        return TUNNEL if is_remote_route(device) else device, state.allowed.get(address)

    for address in held.routes:
        if address in held.relayed and address in wanted.relayed:  # Connections survive a change of the relay.
            if held.relayed[address] != wanted.relayed[address]:
                yield address
        elif get_route_destination(held, address) != get_route_destination(wanted, address):
            yield address
    for virtual, tasks in wanted.balanced.items():
        if tasks and not held.balanced.get(virtual):
            yield virtual


class LocalTask(FrozenStruct):
    """A local task and its addresses, as reported by the agent."""

    networks: Mapping[NetworkId, tuple[str, ...]]
    direct: str = ""
    """The task's dedicated device, or empty if the task is attached to its network's bridge."""


def wanted(
    node_id: NodeId,
    held: KernelState,
    *,
    networks: Mapping[NetworkId, OverlayNetwork],
    local_tasks: Mapping[TaskId, LocalTask],
    nodes: Iterable[OverlayNode],
    tasks: Mapping[TaskId, OverlayTask],
    services: Iterable[OverlayService],
    ports: Mapping[str, str],
) -> KernelState:
    """Return the desired kernel state. ``local_tasks`` has the local tasks, and the other arguments come from the leader."""
    nodes, services = tuple(nodes), tuple(services)
    ends = {
        node.id: (node.public_key, (node.addr, node.port)) for node in nodes if node.id != node_id and node.public_key
    }
    namespace_addresses = usable_namespace_addresses(node_id, held.namespace_address, nodes, networks.values())
    remote = [
        (node, address) for node, address in _iter_task_node_addresses(tasks.values(), networks) if node != node_id
    ]
    ends |= _find_unregistered_peers(
        held, ends, [each for each in (*remote, *namespace_addresses.items()) if each[0] not in {node_id, *ends}]
    )
    own = next((node for node in nodes if node.id == node_id), OverlayNode(id=node_id, public_key=b"", addr="", port=0))
    relayed = {node.id for node in nodes if own.site and node.site not in {"", own.site}}
    ends = _select_site_peers(own, nodes, ends)
    tunnels = {node.id: SITE_TUNNEL for node in nodes if node.site != own.site}
    plain = _unencrypted_routes_by_node(node_id, nodes) | tunnels
    # Between reachable nodes, namespace addresses serve only forwarded ports.
    unused = {node.id for node in nodes if (own.is_mesh_only or node.is_mesh_only) and not (own.site or node.site)}
    unencrypted_namespaces = {node.id for node in nodes if node.is_namespace_unencrypted}
    targets = [(node, address, plain.get(node, TUNNEL)) for node, address in remote]
    targets += [
        (node, address, (plain if node in unencrypted_namespaces else tunnels).get(node, TUNNEL))
        for node, address in namespace_addresses.items()
        if node not in unused
    ]
    routes = {address: target for node, address, target in targets if node in ends}
    allowed = {address: ends[node][0] for node, address, _ in targets if node in ends}
    for placed in local_tasks.values():
        for network_id, addresses in placed.networks.items():
            if network_id not in networks:
                continue
            routes.update(dict.fromkeys(addresses, placed.direct or network_device_name(network_id)))
            for address in addresses:
                allowed.pop(address, None)
    return KernelState(
        networks=networks,
        routes=routes,
        ends=dict(ends.values()),
        allowed=allowed,
        balanced=dict(_iter_virtual_ip_backends(services, tasks, networks, routes)),
        holders=dict(_iter_holder_addresses(services, tasks, networks)),
        ports=ports,
        is_open=any(not each.encrypted for each in networks.values()),
        namespace_address=namespace_addresses.get(node_id, ""),
        forwarded_ports=compute_forwarded_ports([task for task in tasks.values() if task.node_id == node_id], networks)
        if node_id in namespace_addresses and not own.is_mesh_only
        else {},
        is_behind_nat=bool(own.site),
        relayed={address: node for node, address, _ in targets if node in relayed and address in allowed},
    )


def _select_site_peers(
    own: OverlayNode, nodes: Sequence[OverlayNode], ends: dict[NodeId, _Peer]
) -> dict[NodeId, _Peer]:
    """Return the peer for each node. A reachable node waits for a site's packets, and other sites use the relay."""
    hidden = {node.id for node in nodes if node.site not in {"", own.site}}
    if not own.site:
        return {node: (key, LEARNED if node in hidden else endpoint) for node, (key, endpoint) in ends.items()}
    direct = {node: peer for node, peer in ends.items() if node not in hidden}
    relay = next((direct.get(node.id) for node in nodes if node.is_relay), None)
    return direct if relay is None else direct | dict.fromkeys(sorted(hidden), relay)


def _iter_task_node_addresses(
    tasks: Iterable[OverlayTask], networks: Mapping[NetworkId, OverlayNetwork]
) -> Iterator[tuple[NodeId, str]]:
    """Yield the node and address of each task attachment on these networks."""
    for task in tasks:
        for attachment in task.networks:
            if attachment.network_id in networks:
                for address in attachment.addresses:
                    yield task.node_id, address


def _unencrypted_routes_by_node(node_id: NodeId, nodes: Iterable[OverlayNode]) -> dict[NodeId, str]:
    """Return the unencrypted route target of each node that can be reached without encryption.

    The kernel uses the same UDP port at both ends, so only nodes whose port matches this node's port are included.
    """
    ports = {node.id: node.plain_port for node in nodes if node.plain_port}
    return {
        node.id: format_unencrypted_route(node.addr)
        for node in nodes
        if node.id != node_id and ports.get(node.id, 0) == ports.get(node_id)
    }


def _find_unregistered_peers(
    held: KernelState, known: Mapping[NodeId, _Peer], node_addresses: Iterable[tuple[NodeId, str]]
) -> dict[NodeId, _Peer]:
    """Return the tunnel peers of nodes that haven't registered with a new leader yet.

    The new leader doesn't know their keys and endpoints, so those are taken from the current kernel state.
    """
    taken = {key for key, _ in known.values()}
    found: dict[NodeId, _Peer] = {}
    for node, address in node_addresses:
        # Use only addresses that have a route, because the tunnel may still list the address of a removed task.
        key = held.allowed.get(address) if is_remote_route(held.routes.get(address, "")) else None
        if key is not None and key in held.ends and key not in taken:
            found[node] = (key, held.ends[key])
    return found


def list_task_addresses(service: OverlayService, tasks: Mapping[TaskId, OverlayTask]) -> tuple[str, ...]:
    """Return the addresses of a service's tasks on the service's network."""
    attachments = (*tasks[task_id].networks for task_id in service.tasks if task_id in tasks)
    return tuple(*each.addresses for each in attachments if each.network_id == service.network_id)


def _iter_virtual_ip_backends(
    services: Iterable[OverlayService],
    tasks: Mapping[TaskId, OverlayTask],
    networks: Mapping[NetworkId, OverlayNetwork],
    routes: Mapping[str, str],
) -> Iterable[tuple[str, tuple[str, ...]]]:
    for service in services:
        if service.network_id not in networks:
            continue
        backends = [address for address in list_task_addresses(service, tasks) if address in routes]
        for virtual in service.addresses:
            yield virtual, tuple(sorted(address for address in backends if (":" in address) == (":" in virtual)))


def _iter_holder_addresses(
    services: Iterable[OverlayService],
    tasks: Mapping[TaskId, OverlayTask],
    networks: Mapping[NetworkId, OverlayNetwork],
) -> Iterable[tuple[str, str]]:
    for service in services:
        if service.is_routed_to_holder and service.network_id in networks:
            addresses = list_task_addresses(service, tasks)
            for virtual in service.addresses:
                yield virtual, next((each for each in addresses if (":" in each) == (":" in virtual)), "")


def _find_new_or_changed_items[KeyT, ValueT](
    held: Mapping[KeyT, ValueT], wanted: Mapping[KeyT, ValueT]
) -> dict[KeyT, ValueT]:
    return {key: value for key, value in wanted.items() if key not in held or held[key] != value}


def _removed_keys[KeyT, ValueT](held: Mapping[KeyT, ValueT], wanted: Mapping[KeyT, ValueT]) -> tuple[KeyT, ...]:
    return tuple(key for key in held if key not in wanted)
