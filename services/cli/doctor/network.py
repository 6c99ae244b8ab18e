"""Checks the node's network: its ports, its address, connectivity to the managers, and clock skew."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
from collections.abc import AsyncIterator, Iterator, Sequence

from swarmbus.cli.doctor.findings import DiagnosticFinding, error_finding, ok_finding, warning_finding
from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.ports import HostPort, NodePorts, derive_node_ports, get_remote_address, parse_address
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import control, routes
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.model.networking.route_costs import MESH_PORT
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.host.port_owners import describe_port_owner
from swarmbus.supervisor.shell.addresses import PortUnavailable, check_free, resolve_advertise_address

REACH_TIMEOUT_S = 3.0
SKEW_WARNING_S = 1.0
SKEW_PROBLEM_S = 30.0
"""Clock skew above which a problem is reported instead of a warning.

Certificate and join token validity depend on the clock, so with more skew, nodes eventually reject one another.
"""
_NAMES = ("remote API", "join endpoint", "Raft")


def check_ports_available(ports: NodePorts) -> Iterator[DiagnosticFinding]:
    try:
        check_free(ports)
    except PortUnavailable as error:
        holders = sorted({holder for endpoint in ports if (holder := describe_port_owner(endpoint.port))})
        suffix = f" ({', '.join(holders)})" if holders else ""
        yield error_finding(
            "ports", error.reason + suffix, "stop the process that uses the port, or choose another --listen-remote-api"
        )
    else:
        yield ok_finding("ports", f"{', '.join(str(endpoint) for endpoint in ports)} are free")


async def open_port_findings(remote: HostPort, *, manager: bool) -> AsyncIterator[DiagnosticFinding]:
    """Check that a running node is reachable at its advertised address."""
    if not manager:
        yield ok_finding("ports", "a worker has no API ports; published ports and task ports open when needed")
        return
    ports = derive_node_ports(str(remote))
    unreachable = [f"{endpoint.port}: {reason}" for endpoint in ports if (reason := await _probe_tcp_port(endpoint))]
    if unreachable:
        yield error_finding(
            "ports",
            f"this manager is not reachable at its advertised address {remote.host}: {', '.join(unreachable)}",
            "correct --advertise-remote-api, or open these ports in the firewall",
        )
    else:
        yield ok_finding("ports", f"this manager is reachable at {remote} and the next two ports")


async def check_published_ports(bus: Bus, gateway_socket: str) -> AsyncIterator[DiagnosticFinding]:
    """Query the node's gateway for published ports that it can't open or serve."""
    try:
        connection = await bus.dial(LocalAddress(path=gateway_socket))
        status = await connection.call(routes.STATUS, Empty())
    except SwarmError:
        return  # Report nothing here, because the process checks already report a missing or hung gateway.
    for each in status.problems:
        yield build_published_port_warning(each)


def build_published_port_warning(found: PortProblem) -> DiagnosticFinding:
    if not found.port:
        return warning_finding(
            "ports",
            f"published ports may not respond on this node: {found.cause}",
            "check the gateway's log for the cause",
        )
    return warning_finding(
        "ports",
        f"published port {found.port} does not respond on this node: {found.cause}",
        "stop the process that uses the port, or publish a different port"
        if found.is_closed
        else "make sure that the tasks listen on the target port, and that the firewalls of their nodes allow the mesh "
        f"port, {MESH_PORT}/tcp by default; for a node behind NAT, run `swarmctl why` instead",
    )


def check_advertise_address(listen: str, advertise: str, join_addrs: tuple[str, ...]) -> Iterator[DiagnosticFinding]:
    advertised_addr = resolve_advertise_address(parse_address(listen), advertise, join_addrs)
    host = parse_address(advertised_addr).host
    try:
        found = sorted({str(each[4][0]) for each in socket.getaddrinfo(host, None)})
    except OSError as error:
        yield error_finding(
            "addresses",
            f"{host} does not resolve: {error.strerror or error}",
            "fix the DNS name, or advertise an IP address",
        )
        return
    message = f"this node advertises {advertised_addr}" + ("" if found == [host] else f" ({', '.join(found)})")
    if any(ipaddress.ip_address(each.partition("%")[0]).is_loopback for each in found):
        yield warning_finding(
            "addresses",
            f"{message}: reachable only from this host",
            "for a cluster with several hosts, listen on a routable address, or set --advertise-remote-api",
        )
    else:
        yield ok_finding("addresses", message)
    try:
        socket.getaddrinfo(socket.gethostname(), None)
    except OSError:
        yield warning_finding(
            "addresses",
            f"the host name {socket.gethostname()!r} does not resolve",
            "add it to /etc/hosts; otherwise, some applications wait for the lookup",
        )


async def check_join_addresses(addresses: Sequence[str]) -> AsyncIterator[DiagnosticFinding]:
    """Check that the managers at these join addresses are reachable.

    Used for a node that hasn't joined a cluster yet.
    """
    for address in addresses:
        ports = derive_node_ports(address)
        async for finding in _check_ports_reachable(address, (ports.remote, ports.join), _NAMES):
            yield finding


async def check_known_managers(
    bus: Bus, clock: Clock, identity: Identity, managers: Sequence[ManagerPeer], *, own_role_manager: bool
) -> AsyncIterator[DiagnosticFinding]:
    """Check each known manager: its ports, whether it accepts this node, and its clock."""
    bus.set_identity(identity)
    for peer in managers:
        if peer.node_id == identity.node_id:
            continue
        ports = derive_node_ports(peer.addr)
        wanted = (ports.remote, ports.join, ports.raft) if own_role_manager else (ports.remote, ports.join)
        worst = ok_finding("managers", "")
        async for finding in _check_ports_reachable(peer.addr, wanted, _NAMES):
            worst = finding
            yield finding
        if not worst.remedy:
            yield await _query_manager(bus, clock, peer)


async def _check_ports_reachable(
    address: str, endpoints: Sequence[HostPort], names: Sequence[str]
) -> AsyncIterator[DiagnosticFinding]:
    unreachable = [
        f"{endpoint.port} ({name}): {reason}"
        for endpoint, name in zip(endpoints, names, strict=False)
        if (reason := await _probe_tcp_port(endpoint))
    ]
    if not unreachable:
        yield ok_finding("managers", f"{address} is reachable on all {len(endpoints)} ports")
        return
    yield error_finding(
        "managers",
        f"{parse_address(address).host} is not reachable on port {', '.join(unreachable)}",
        "check that the node is running, and that firewalls allow these ports from every node to every manager",
    )


async def _probe_tcp_port(endpoint: HostPort) -> str:
    """Return the reason that a port is unreachable, or an empty string."""
    try:
        async with asyncio.timeout(REACH_TIMEOUT_S):
            _, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
    except TimeoutError:
        return "no response"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    writer.close()
    return ""


async def _query_manager(bus: Bus, clock: Clock, peer: ManagerPeer) -> DiagnosticFinding:
    address = get_remote_address(peer)
    try:
        connection = await bus.dial(address, timeout_s=REACH_TIMEOUT_S)
        before = clock.wall()
        reply = await connection.call(control.VERSION, Empty(), timeout_s=REACH_TIMEOUT_S)
        middle = (before + clock.wall()) / 2
    except SwarmError as error:
        return error_finding(
            "managers",
            f"{peer.addr} rejected this node: {error}",
            suggest(
                "check that ",
                swarmctl("node ls"),
                " lists the node; if it was removed, rename the state directory, which contains the volumes, and join again",
            ),
        )
    return (
        check_clock_skew(peer.addr, reply.at - middle)
        if reply.at
        else ok_finding("clock", f"{peer.addr} did not report its time")
    )


def check_clock_skew(address: str, skew_s: float) -> DiagnosticFinding:
    """Return the finding for a node whose clock is ``skew_s`` seconds ahead of the local clock."""
    message = f"the clock of {address} is {abs(skew_s):.2f} s {'ahead of' if skew_s > 0 else 'behind'} this host's"
    remedy = suggest("synchronize both clocks with chrony or ntpd: certificates and join tokens depend on them")
    if abs(skew_s) > SKEW_PROBLEM_S:
        return error_finding("clock", message, remedy)
    return warning_finding("clock", message, remedy) if abs(skew_s) > SKEW_WARNING_S else ok_finding("clock", message)
