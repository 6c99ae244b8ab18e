"""Finds out where the user reaches the nodes, and warns about published ports that clients can't reach.

Nothing here fails a command: the services work, and a closed port may be deliberate.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import fetch_gateway_status
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.firewall.blocked_ports import (
    BlockedPort,
    NodeFirewalls,
    depends_on_task_nodes,
    list_assigned_ports,
)
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.published_addresses import (
    PUBLIC_HOSTS_MAX,
    PublishedAddress,
    choose_node,
    is_public_host,
    list_published_addresses,
    with_blocked_ports,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Protocol, TaskState
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.operations.context import Context

CONNECT_TIMEOUT_S: Final = 4.0
"""Long enough for two retransmissions of the first packet."""
RETRY_S: Final = 0.5
CONNECTIONS_MAX: Final = 20
"""The number of ports that are tried from the user's host."""


async def find_public_hosts(context: Context, specs: Iterable[ServiceSpec]) -> dict[NodeId, str]:
    """Return the hosts at which the user reaches the nodes that represent these services' ports.

    Behind NAT, a node doesn't know that address. It is the host of the connection in use, or of a remembered ssh login.
    """
    constraints = {port.ingress.nodes for spec in specs for port in get_effective_ports(spec)}
    if not constraints or not (context.ssh_targets or context.client.remote):
        return {}
    from swarmbus.operations.ssh.known_nodes import load_known_nodes  # noqa: PLC0415 - loaded only for remote clusters

    hosts: dict[NodeId, str] = {}
    with suppress(SwarmError):
        hosts = await _find_connected_host(context)
        if selective := sorted(filter(None, constraints))[: PUBLIC_HOSTS_MAX - 1]:
            nodes, logins = await context.client.nodes.list(stale=True), load_known_nodes().logins
            for node in filter(None, (choose_node(nodes, each, hosts) for each in selective)):
                if node.id not in hosts and node.id in logins:
                    hosts[node.id] = await _resolve_ssh_target(logins[node.id].target)
    return {node_id: host for node_id, host in hosts.items() if is_public_host(host)}


async def find_public_host(context: Context) -> str:
    """Return the host at which the user reaches the connected node, or an empty string to use the node's address."""
    with suppress(SwarmError):
        return next(filter(is_public_host, (await _find_connected_host(context)).values()), "")
    return ""


async def _find_connected_host(context: Context) -> dict[NodeId, str]:
    connected = (await context.client.version()).node_id
    if (remote := context.client.remote) is not None:
        return {connected: parse_address(remote.through).host}
    if connected in context.ssh_targets and not (await fetch_gateway_status(context.client)).has_one_address:
        return {connected: await _resolve_ssh_target(context.ssh_targets[connected])}
    return {}


async def _resolve_ssh_target(target: str) -> str:
    """Return the host behind an alias, or an empty string if ssh reaches it only through another host."""
    from swarmbus.operations.ssh.command import read_ssh_config  # noqa: PLC0415 - loaded only for remote clusters

    config = await asyncio.to_thread(read_ssh_config, target)
    is_direct = all(config.get(each, "none") == "none" for each in ("proxyjump", "proxycommand"))
    return config.get("hostname", "") if is_direct else ""


class Reachability:
    """The reasons that clients can't reach some published ports."""

    def __init__(self, context: Context, public_hosts: Mapping[NodeId, str]) -> None:
        self.public_hosts = public_hosts
        self._context = context
        self._nodes: Sequence[Node] = ()
        self._blocked: dict[str, list[BlockedPort]] = {}
        self._failed: dict[tuple[str, int], str] = {}
        """The error of a connection from the user's host, by service name and TCP port."""
        self._connected: set[tuple[str, int]] = set()

    async def check(self, services: Iterable[Service], *, is_running: bool) -> None:
        """Print a warning for each port that a firewall blocks. If the services are running, also connect to them."""
        if not (services := [each for each in services if each.spec.endpoint.ports]):
            return
        with suppress(SwarmError):
            self._nodes = await self._context.client.nodes.list(stale=True)
            firewalls = NodeFirewalls(self._nodes)
            if firewalls.has_reports:
                for service in services:
                    task_nodes = await self._find_task_nodes(service) if is_running else None
                    ports = list_assigned_ports(service) if is_running else None
                    self._blocked[service.name] = firewalls.find_blocked_ports(service.spec, ports, task_nodes)
                    for each in self._blocked[service.name]:
                        level = "note" if each.block.is_deliberate else "warning"
                        self._print(f"{level}: {service.name}: {each.text}\n  hint: {each.remedy}")
        if is_running and self.public_hosts:
            await self._connect_from_outside([each for each in services if not is_asleep(each)])

    def annotate(self, address: PublishedAddress) -> PublishedAddress:
        """Return an address with the reason that it isn't available, if there is one."""
        key = address.service, address.port.published_port
        blocked = with_blocked_ports(address, self._blocked.get(address.service, ()), self._nodes)
        is_connected = key in self._connected and address.port.protocol is Protocol.TCP
        address = replace(blocked, problem=address.problem) if is_connected else blocked
        error = self._failed.get(key)
        if error and address.port.protocol is Protocol.TCP and not address.problem:
            return replace(address, problem=f"a connection from this host failed: {error}")
        return address

    async def _find_task_nodes(self, service: Service) -> set[NodeId] | None:
        if not depends_on_task_nodes(service.spec):
            return None
        tasks = await self._context.list_service_tasks(service)
        return {each.node_id for each in tasks if each.node_id and each.desired_state <= TaskState.RUNNING}

    async def _connect_from_outside(self, services: Iterable[Service]) -> None:
        """Try each port on the user's own route to its node, because the DNS record of its name may not exist yet."""
        targets = [
            (address, self.public_hosts[node.id])
            for service in services
            for address in list_published_addresses(service, self._nodes, self.public_hosts)
            if address.port.protocol is Protocol.TCP and not address.port.ingress.addresses
            if not self._is_closed(address)
            if (node := choose_node(self._nodes, address.port.ingress.nodes, self.public_hosts))
            and node.id in self.public_hosts
        ][:CONNECTIONS_MAX]
        errors = await asyncio.gather(*(_connect(host, each.port.published_port) for each, host in targets))
        for (address, host), error in zip(targets, errors, strict=True):
            port = address.port.published_port
            if not error:
                self._connected.add((address.service, port))
            elif not self.annotate(address).problem:  # Otherwise, the host's firewall explains the error.
                self._failed[address.service, port] = error
                self._print(
                    f"warning: {address.service}: cannot connect to port {port} of {host} from this host: {error}\n"
                    f"  hint: allow port {port}/tcp in your provider's firewall or security group; behind a router, "
                    "forward that port"
                )

    def _is_closed(self, address: PublishedAddress) -> bool:
        closed = (each for each in self._blocked.get(address.service, ()) if not each.block.is_limited)
        return bool(with_blocked_ports(address, closed, self._nodes).problem)

    def _print(self, text: str) -> None:
        for line in text.splitlines():
            self._context.output.print_to_stderr(line)


async def _connect(host: str, port: int) -> str:
    """Return the reason that no connection was established, or an empty string. A gateway may still be opening the port."""
    reason = "timed out"
    with suppress(TimeoutError):
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            while True:
                try:
                    _, writer = await asyncio.open_connection(host, port, happy_eyeballs_delay=RETRY_S)
                except OSError as error:
                    reason = (
                        os.strerror(error.errno).lower() if error.errno and error.errno > 0 else "no usable address"
                    )
                    await asyncio.sleep(RETRY_S)
                else:
                    writer.close()
                    return ""
    return reason


async def warn_about_unreachable_ports(
    context: Context, service: Service, *, is_running: bool, has_new_ports: bool
) -> None:
    """Check one service that a command has just changed. Only new ports are worth the time of a connection attempt."""
    if not service.spec.endpoint.ports:
        return
    with suppress(SwarmError):
        hosts = await find_public_hosts(context, (service.spec,)) if is_running and has_new_ports else {}
        current = await context.client.services.get(service.id) if is_running else service
        await Reachability(context, hosts).check((current,), is_running=is_running)
