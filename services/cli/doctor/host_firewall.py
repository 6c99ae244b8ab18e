"""Checks whether the host's own firewall blocks a port that the node serves."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from swarmbus.agent.shell.database import read_active_specs
from swarmbus.cli.doctor.findings import DiagnosticFinding, ok_finding, warning_finding
from swarmbus.client.client import Client
from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.bus.ports import derive_node_ports, parse_address
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import overlay, routes, supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.firewall.blocked_ports import BlockedPort, find_blocked_host_ports
from swarmbus.kit.model.specs import Annotations, EndpointSpec, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import DataPlane, Protocol, PublishMode, Role
from swarmbus.kit.model.typed_data.report_types import TunnelReport
from swarmbus.kit.runtime.host.host_firewall import read_host_firewall
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.supervisor.config import NodeSettings

TIMEOUT_S = 3.0


async def check_host_firewall(
    settings: NodeSettings, bus: Bus, status: supervise.StatusReply | None
) -> list[DiagnosticFinding]:
    """Return no finding if the rules block nothing, or can't be read, or if no node is running."""
    try:
        if status is None or not (report := await read_host_firewall()).blocks:
            return []
        gateway = await (await bus.dial(LocalAddress(path=str(settings.run_dir / "gateway.sock")))).call(
            routes.STATUS, Empty()
        )
    except SystemCommandFailed, SwarmError:
        return []
    address = parse_address(status.remote_addr).host
    published = find_blocked_host_ports(report, address, _to_spec(gateway.external_ports))
    published += find_blocked_host_ports(report, address, _to_spec(gateway.kernel_ports, DataPlane.NFT))
    ingress_count = len(published)
    for version in read_active_specs(settings.state_dir / "worker"):
        spec = ServiceSpec(annotations=version.annotations, task=version.task, endpoint=version.endpoint)
        ports = [each for each in spec.endpoint.ports if each.publish_mode is PublishMode.HOST]
        published += find_blocked_host_ports(report, address, spec, ports)
    numbers = [gateway.mesh_port]
    if status.role is Role.MANAGER:
        numbers += (each.port for each in derive_node_ports(status.remote_addr))
        numbers = numbers if await _has_other_nodes(bus, status.control_socket) else []
    keys, tunnel = [f"{each}/tcp" for each in numbers], await _fetch_tunnel(settings, bus)
    if tunnel.is_in_site:
        keys, published = [], published[ingress_count:]  # Requests arrive through the tunnel, which this node opens.
    elif tunnel.port and numbers:
        keys.append(f"{tunnel.port}/udp")
    cluster = find_blocked_host_ports(report, address, _to_spec(keys))
    return list(describe_blocked_ports(list(dict.fromkeys(published)), cluster))


def describe_blocked_ports(
    published: Sequence[BlockedPort], cluster: Sequence[BlockedPort]
) -> Iterator[DiagnosticFinding]:
    for each in published:
        if each.block.is_deliberate:
            yield ok_finding("firewall", f"{each.text}; {each.remedy}")
        else:
            yield warning_finding("firewall", f"{each.text}, which a service publishes", each.remedy)
    for each in (each for each in cluster if not each.block.is_limited):
        yield warning_finding("firewall", f"{each.text}, which the other nodes connect to", each.remedy)


def _to_spec(keys: Iterable[str], plane: DataPlane = DataPlane.USERLAND) -> ServiceSpec:
    """Return a spec that publishes the ports, which have the form ``80/tcp``."""
    pairs = (each.split("/") for each in keys)
    ingress = IngressConfig(plane=plane)
    ports = tuple(
        PortConfig(target_port=0, published_port=int(port), protocol=Protocol(name), ingress=ingress)
        for port, name in pairs
    )
    return ServiceSpec(annotations=Annotations(name=""), endpoint=EndpointSpec(ports=ports))


async def _fetch_tunnel(settings: NodeSettings, bus: Bus) -> TunnelReport:
    with suppress(SwarmError):
        connection = await bus.dial(LocalAddress(path=str(settings.run_dir / "overlay.sock")))
        return (await connection.call(overlay.STATUS, Empty())).report
    return TunnelReport()


async def _has_other_nodes(bus: Bus, control_socket: str) -> bool:
    with suppress(SwarmError):
        async with Client(control_socket, bus=bus, timeout_s=TIMEOUT_S) as client:
            return len(await client.nodes.list(stale=True)) > 1
    return False
