"""Overlay networks: the leader sends each node a table of the tasks and services on its networks, with their locations.

A node only receives data about the networks that its own tasks are on. Its ``overlay`` process applies the newest table
to the kernel and acknowledges it. Each version of the table has a sequence number, called its epoch. Before a task
stops, every node stops sending it new connections for its service, as the ``routes`` protocol does for published ports.
"""

from __future__ import annotations

from ipaddress import ip_network

from msgspec import field

from swarmbus.kit.messages.method import NODES, Call, Empty, Owner, Part, declare_leader_stream, declare_node_report
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.networking.network_rules import ROUTER
from swarmbus.kit.model.networking.subnets import format_ip_address
from swarmbus.kit.model.objects import Network, NetworkAddresses, get_stack_name
from swarmbus.kit.model.typed_data.report_types import TunnelReport
from swarmbus.kit.model.value import Value

NAMESPACE_ADDRESS_RANGE = "240.0.0.0/5"
"""The address range for the nodes' overlay network namespaces, through which gateways reach tasks on other nodes.

The range isn't used on the Internet, and is large enough that two nodes never share an address.
"""


class SubnetPlan(Value):
    """One subnet of a network, with its reserved addresses."""

    subnet: str
    gateway: str
    """The address of the network's default gateway. Every node provides a local default gateway at this address."""
    router: str
    """The address of the node's overlay router, which serves DNS."""


class OverlayNetwork(Value):
    """A network, in the form that nodes use."""

    id: NetworkId
    name: str = ""
    subnets: tuple[SubnetPlan, ...] = ()
    internal: bool = False
    """Whether the network has no external access. DNS queries for names outside the cluster are also rejected."""
    encrypted: bool = True
    """Whether task traffic between nodes must be encrypted. If False, nodes also accept unencrypted packets.

    All networks in a cluster have the same value.
    """
    stack: str = ""
    """The stack that owns the network, if any. The stack's tasks look up DNS names on this network first."""


def to_overlay_network(network: Network, *, encrypted: bool = True) -> OverlayNetwork:
    """Convert a network to the form that nodes use."""
    return OverlayNetwork(
        id=network.id,
        name=network.name,
        subnets=tuple(
            SubnetPlan(
                subnet=each.subnet,
                gateway=each.gateway,
                router=each.reserved.get(ROUTER) or _get_last_host_address(each.subnet),
            )
            for each in network.ipam
        ),
        internal=network.spec.internal,
        encrypted=encrypted,
        stack=get_stack_name(network),
    )


def _get_last_host_address(subnet: str) -> str:
    whole = ip_network(subnet)
    return format_ip_address(whole.version, int(whole.broadcast_address) - 1)


class OverlayNode(Value):
    """A node that takes part in the overlay.

    Either it has tasks on one of the networks, or its gateway connects to remote tasks from an overlay network
    namespace.
    """

    id: NodeId
    public_key: bytes
    """The 32-byte public key of the node's WireGuard tunnel.

    Empty if the node hasn't contacted the current leader yet. In that case, the address of its overlay namespace is
    unchanged.
    """
    addr: str
    port: int
    """The tunnel's UDP port."""
    plain_port: int = 0
    """The UDP port for unencrypted packets, or 0 if the node doesn't accept them."""
    room: str = ""
    """The address of the node's overlay network namespace, in ``NAMESPACE_ADDRESS_RANGE``.

    The node's gateway connects to remote tasks from this address, and other gateways reach the node's tasks at it.
    In a cluster without sites, it is empty if the tunnel runs in user space, because the routing mesh is then faster.
    """
    is_namespace_unencrypted: bool = field(default=False, name="is_room_plain")
    """Whether the traffic between gateways and this node's tasks may be unencrypted when task traffic is unencrypted."""
    is_mesh_only: bool = False
    """Whether ``room`` carries only the routing mesh to and from sites, and has no forwarded ports."""
    site: str = ""
    """The site of a node behind NAT. Only the nodes of that site can use ``addr``."""
    is_relay: bool = False


class OverlayTask(Value):
    """A task on an overlay network. It is listed from when it is assigned to a node until it stops."""

    id: TaskId
    node_id: NodeId
    networks: tuple[NetworkAddresses, ...] = ()
    names: tuple[str, ...] = ()
    """The task's name and its hostname."""
    entrances: dict[int, int] = {}
    """Maps each forwarded port to the port that the task listens on.

    The forwarded ports are on the node's overlay network namespace, where the gateways of other nodes connect to them.
    """
    service_id: ServiceId = ServiceId("")
    slot: int = 0
    """The slot number for the task's DNS names. Each service name followed by it, as in ``db.1``, resolves to the task.

    0 if the task has no such name, for example while another task has the slot.
    """
    stack: str = ""
    """The task's stack, if any."""


def build_service_key(service: ServiceId, network: NetworkId) -> str:
    return f"{service}/{network}"


class OverlayService(Value):
    """A service on one network."""

    id: ServiceId
    network_id: NetworkId
    names: tuple[str, ...] = ()
    """The service's DNS name and its aliases on this network.

    With the prefix ``tasks.``, each name resolves to the addresses of the service's tasks.
    """
    addresses: tuple[str, ...] = ()
    """The virtual IPs. Empty if the names resolve directly to the tasks."""
    tasks: tuple[TaskId, ...] = ()
    """The tasks that accept new connections."""
    stack: str = ""
    """The service's stack, if any."""
    is_routed_to_holder: bool = False
    """Whether ``tasks`` has only the lease holder. A node then resets the virtual IPs' connections to other tasks."""

    @property
    def key(self) -> str:
        """The key that identifies this entry in ``OverlayTable``."""
        return build_service_key(self.id, self.network_id)


class WatchOverlays(Value):
    """A node's overlay process requests its table, and reports how other nodes can reach it."""

    public_key: bytes
    port: int
    plain_port: int = 0
    """The UDP port for unencrypted packets, or 0 if the node doesn't accept them.

    It is reported only after the port is open, so that no node sends to it earlier.
    """
    tunnel: str = ""
    """The tunnel implementation: ``wireguard`` (in the kernel) or ``wireguard-go``."""
    in_parts: bool = False
    """Always set, because a 0.5.0 leader checks it."""


class OverlayTable(Part):
    """A node's overlay table. The first message has the full table, and later ones have changes.

    A changed entry is sent in full and replaces the previous one.
    """

    epoch: int
    """The table's sequence number, which increases with each change.

    A node may see gaps in the numbers, because it isn't sent the changes that don't affect it.
    """
    full: bool
    networks: tuple[OverlayNetwork, ...] = ()
    nodes: tuple[OverlayNode, ...] = ()
    tasks: tuple[OverlayTask, ...] = ()
    services: tuple[OverlayService, ...] = ()
    removed: tuple[str, ...] = ()
    """The IDs of removed networks, nodes, and tasks, and the keys of removed services."""


class AckOverlays(Value):
    """Confirms that this node's kernel has applied the overlay table with this sequence number."""

    epoch: int


WATCH = declare_leader_stream("overlay.watch", WatchOverlays, OverlayTable, NODES)
ACK = declare_node_report("overlay.ack", AckOverlays, Empty)


class JoinedNetwork(Value):
    """A task's attachment to a network."""

    network: OverlayNetwork
    addresses: tuple[str, ...]


class JoinNetworks(Value):
    """Attach a local task that is about to start to its overlay networks.

    After a restart, the agent repeats the request for each running task.
    """

    task_id: TaskId
    networks: tuple[JoinedNetwork, ...]
    names: tuple[str, ...] = ()
    """Additional DNS names of the task, which apply only on this node and aren't sent to the leader."""
    name_servers: tuple[str, ...] = ()
    """The DNS servers for names outside the cluster. They override the node's own servers."""
    makes_namespace: bool = False
    """Whether to create a network namespace for the task, with an interface for each network.

    This is needed if the task has no container engine that creates one.
    """
    pid: int = 0
    """The PID of the task's first process, once a container engine has started it.

    From then on, packets with the task's source addresses are accepted only from the task's own interfaces.
    """
    replaces_engine_dns: bool = False
    """Whether the overlay's DNS server also receives the container's queries for the engine's embedded server.

    Not set if the container can be on one of the engine's local networks, whose names only the engine can resolve.
    """


class Bridge(Value):
    """The network bridge that a container engine attaches its containers to."""

    network_id: NetworkId
    name: str
    """The name of the device on the node. It already exists and is connected to the other nodes."""
    mtu: int


class JoinNetworksReply(Value):
    """The task's network configuration.

    When this reply is sent, the task's networks can reach all tasks that the leader has reported so far.
    """

    bridges: tuple[Bridge, ...] = ()
    name_servers: tuple[str, ...] = ()
    """The DNS servers that the task should use."""
    namespace: str = ""
    """The path of the task's network namespace, if one was requested."""


class LeaveNetworks(Value):
    """Detach a task whose containers or processes have been removed."""

    task_id: TaskId


class OverlayPeer(Value):
    """Another node, as a peer of this node's tunnel."""

    addr: str
    port: int
    last_handshake_at: float = field(default=0.0, name="heard_at")
    """The time of the last WireGuard handshake, which occurs every two minutes. 0 if there has been none."""
    is_behind_nat: bool = False
    """Whether the node is in a site. For a node outside that site, ``addr`` and ``port`` belong to a router."""


class OverlayStatus(Value):
    """The status of one node's overlay process."""

    epoch: int = -1
    """The sequence number of the overlay table that the kernel has applied, or -1 before the first table."""
    carrier: str = ""
    """The tunnel type: ``wireguard`` (in the kernel), ``wireguard-go``, or ``vxlan`` if traffic is unencrypted."""
    port: int = 0
    mtu: int = 0
    networks: tuple[str, ...] = ()
    nodes: int = 0
    tasks: int = 0
    problem: str = ""
    """A human-readable description of the current failure. Empty if there is none."""
    peers: tuple[OverlayPeer, ...] = ()
    underlay_mtu: int = 0
    """The MTU of the host's devices that connect to other nodes. The host fragments larger packets of the tunnel."""
    report: TunnelReport = TunnelReport()


JOIN = Call(name="overlay.join", request=JoinNetworks, reply=JoinNetworksReply, owner=Owner.OVERLAY, idempotent=True)
LEAVE = Call(name="overlay.leave", request=LeaveNetworks, reply=Empty, owner=Owner.OVERLAY, idempotent=True)
STATUS = Call(name="overlay.status", request=Empty, reply=OverlayStatus, owner=Owner.OVERLAY, idempotent=True)
