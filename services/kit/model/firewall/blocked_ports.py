"""Finds the ports of a service that the firewalls of its nodes block, and describes them. The service may be planned."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmbus.kit.model.firewall.report import (
    FirewallBlock,
    find_container_block,
    find_firewall_block,
    find_redirect_block,
    format_open_command,
    is_command_persistent,
)
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import Node, NodeDescription, NodeStatus, Service, format_node_name
from swarmbus.kit.model.specs import PortConfig, ServiceSpec
from swarmbus.kit.model.states import DataPlane, NodeState, Protocol, PublishMode
from swarmbus.kit.model.status.node_conditions import ENGINE_DRIVER
from swarmbus.kit.model.status.remedy import Remedy, host_script, suggest
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import FirewallReport
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints

NAMES_MAX: Final = 3
"""The number of nodes that a description names."""


class BlockedPort(NamedTuple):
    """A port, or a range of ports, that the firewalls of some nodes block in the same way."""

    protocol: Protocol
    first: int
    last: int
    block: FirewallBlock
    nodes: tuple[Node, ...]
    """Empty for the local host."""
    is_served_elsewhere: bool = False
    """Whether clients can use another node instead, as when only an edge node admits them."""

    @property
    def ports(self) -> str:
        return f"{self.first}{f'-{self.last}' * (self.last > self.first)}/{self.protocol.name.lower()}"

    @property
    def command(self) -> str:
        """The command that opens the ports, for root on each of the nodes."""
        return format_open_command(self.block.tools, self.protocol, self.first, self.last)

    @property
    def text(self) -> str:
        """A sentence without a final period, such as ``the firewall of node n1 blocks port 80/tcp``."""
        names = sorted(format_node_name(each) for each in self.nodes)
        subject = f"the firewall of node{'s' * (len(names) > 1)} {format_names(names, NAMES_MAX)}"
        subject = subject if names else "this host's firewall"
        ports = f"port{'s' * (self.last > self.first)} {self.ports}"
        if self.block.is_limited:
            return f"{subject} allows {ports} only from some sources or interfaces"
        return f"{subject} blocks {ports}"

    @property
    def remedy(self) -> Remedy:
        goal = "to allow every client, " * self.block.is_limited
        where = {0: "", 1: " on that node"}.get(len(self.nodes), " on each of these nodes")
        saving = "" if is_command_persistent(self.block.tools) else ", and add the rule to the firewall's configuration"
        return suggest(f"{goal}run ", host_script(self.command), f" as root{where}{saving}")


class NodeFirewalls:
    """The firewall reports of the ready nodes. Nodes with the same report are examined together."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._ready = [each for each in nodes if is_node_ready(each)]
        self._groups = group_values(
            ((report, 6 if ":" in node.status.addr else 4), node)
            for node in self._ready
            if (report := HOST_FIREWALL.read(node)).blocks
        )

    @property
    def has_reports(self) -> bool:
        return bool(self._groups)

    def find_blocked_ports(
        self,
        spec: ServiceSpec,
        ports: Iterable[PortConfig] | None = None,
        task_nodes: Collection[NodeId] | None = None,
    ) -> list[BlockedPort]:
        """Return the blocked ports among those that a service serves, including the port 80 that ``tls=auto`` implies.

        ``ports`` are the allocated ports, and default to those in the spec. ``task_nodes`` run the service's tasks, and
        default to all nodes that satisfy its constraints.
        """
        served = list_served_ports(spec, ports) if self._groups else ()
        found: dict[tuple[Protocol, FirewallBlock, tuple[NodeId, ...], bool], list[BlockedPort]] = {}
        for port in sorted((each for each in served if each.published_port), key=lambda each: each.published_port):
            groups = self._group_by_block(spec, port, task_nodes)
            is_elsewhere = bool(groups) and self._has_other_node(spec, port, groups.values())
            for block, nodes in groups.items():
                number = port.published_port
                ranges = found.setdefault((port.protocol, block, tuple(each.id for each in nodes), is_elsewhere), [])
                first = ranges.pop().first if ranges and ranges[-1].last >= number - 1 else number
                ranges.append(BlockedPort(port.protocol, first, number, block, tuple(nodes), is_elsewhere))
        return sorted((*ranges for ranges in found.values()), key=lambda each: each.first)

    def _has_other_node(self, spec: ServiceSpec, port: PortConfig, blocking: Iterable[Iterable[Node]]) -> bool:
        """Return whether another node serves the same tasks, at an address that other hosts can reach."""
        has_own_address = any(not ip_address(each).is_unspecified for each in port.ingress.addresses)
        if port.publish_mode is PublishMode.HOST or has_own_address:
            return False
        excluded = {node.id for nodes in blocking for node in nodes}
        others = [
            each for each in self._ready if each.id not in excluded and not (_is_on_loopback(each) or get_site(each))
        ]
        return any(_select_serving(others, spec, port, None))

    def _group_by_block(
        self, spec: ServiceSpec, port: PortConfig, task_nodes: Collection[NodeId] | None
    ) -> dict[FirewallBlock, list[Node]]:
        is_host_mode = port.publish_mode is PublishMode.HOST
        listened = [ip_address(each) for each in port.ingress.addresses if not is_host_mode]
        external = [each for each in listened if not each.is_loopback]
        if listened and not external:
            return {}
        versions = {each.version for each in external}
        found: dict[FirewallBlock, list[Node]] = {}
        for (report, default_version), nodes in self._groups.items():
            version = default_version if default_version in versions else min(versions, default=default_version)
            for block, affected in _find_blocks(report, version, spec, port, nodes, task_nodes or ()):
                if block is None:
                    continue
                # A node that has a loopback address listens only there, unless the port has addresses of its own.
                exposed = [each for each in affected if external or not _is_on_loopback(each)]
                if serving := list(_select_serving(exposed, spec, port, task_nodes)):
                    found.setdefault(block, []).extend(serving)
        if not found or not external or any(each.is_unspecified for each in external):
            return found
        return self._select_owners(found, {str(each) for each in external}, port, spec)

    def _select_owners(
        self, found: dict[FirewallBlock, list[Node]], addresses: set[str], port: PortConfig, spec: ServiceSpec
    ) -> dict[FirewallBlock, list[Node]]:
        """Keep the nodes that have a port's addresses. If those are unknown, every candidate must block the port."""
        candidates = list(_select_serving(self._ready, spec, port, None))
        owners = {each.id for each in candidates if each.status.addr in addresses}
        closed = {block: nodes for block, nodes in found.items() if not block.is_limited}
        if not owners:
            return closed if sum(map(len, closed.values())) == len(candidates) else {}
        selected = {block: [each for each in nodes if each.id in owners] for block, nodes in found.items()}
        return {block: nodes for block, nodes in selected.items() if nodes}


def find_blocked_host_ports(
    report: FirewallReport, address: str, spec: ServiceSpec, ports: Iterable[PortConfig] | None = None
) -> list[BlockedPort]:
    """Return the blocked ports on the local host, which has this address and runs the service."""
    node = Node(
        id=NodeId(""),
        description=HOST_FIREWALL.add(NodeDescription(), report),
        status=NodeStatus(state=NodeState.READY, addr=address),
    )
    return [each._replace(nodes=()) for each in NodeFirewalls((node,)).find_blocked_ports(spec, ports, {node.id})]


def list_assigned_ports(service: Service) -> tuple[PortConfig, ...]:
    """Return a service's ports, with the numbers that the cluster has allocated to those in ingress mode."""
    written = service.spec.endpoint.ports
    allocated = written if service.endpoint is None else service.endpoint.ports
    ingress = (each for each in allocated if each.publish_mode is PublishMode.INGRESS)
    return (*ingress, *(each for each in written if each.publish_mode is PublishMode.HOST))


def depends_on_task_nodes(spec: ServiceSpec) -> bool:
    """Return whether ``task_nodes`` affects which of a service's ports are blocked."""
    ports = get_effective_ports(spec)
    return any(each.publish_mode is PublishMode.HOST or each.ingress.plane is not DataPlane.USERLAND for each in ports)


def _is_on_loopback(node: Node) -> bool:
    return node.status.addr.startswith(("127.", "::1"))


def _find_blocks(
    report: FirewallReport,
    version: int,
    spec: ServiceSpec,
    port: PortConfig,
    nodes: Sequence[Node],
    task_nodes: Collection[NodeId],
) -> Iterator[tuple[FirewallBlock | None, Iterable[Node]]]:
    """Yield the block for each path that a port's packets take through a firewall, with the nodes that have this path."""
    query = report, port.published_port, port.protocol, version
    if port.publish_mode is PublishMode.HOST:
        is_container = spec.task.driver == ENGINE_DRIVER and spec.task.driver_options.get("network") != "host"
        yield (find_container_block if is_container else find_firewall_block)(*query), nodes
    elif port.ingress.plane is DataPlane.NFT and port.protocol is Protocol.TCP:
        yield find_redirect_block(*query), (each for each in nodes if each.id in task_nodes)
        yield find_firewall_block(*query), (each for each in nodes if each.id not in task_nodes)
    else:
        yield find_firewall_block(*query), nodes


def _select_serving(
    nodes: Sequence[Node], spec: ServiceSpec, port: PortConfig, task_nodes: Collection[NodeId] | None
) -> Iterator[Node]:
    is_host_mode = port.publish_mode is PublishMode.HOST
    if is_host_mode and task_nodes is not None:
        return (each for each in nodes if each.id in task_nodes)
    constraints = parse_constraints(spec.task.placement.constraints if is_host_mode else port.ingress.nodes)
    if not (is_host_mode or constraints or port.ingress.addresses):
        return (each for each in nodes if not get_site(each))  # Requests reach a site through the tunnel.
    return (each for each in nodes if not constraints or satisfies_all_constraints(each, constraints))
