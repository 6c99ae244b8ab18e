"""Allocates the node's port numbers to tasks.

A port is tested by binding it, and then belongs to the task until the task is removed. A restarted task with the same
ID therefore gets the same port.
"""

from __future__ import annotations

import contextlib
import re
import socket
import zlib
from collections.abc import Mapping
from typing import Final

from swarmbus.agent.core.ports import PortNeed
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.host.local_address import get_socket_family

FIRST_PORT: Final = 20000
LAST_PORT: Final = 29999
_COUNT: Final = LAST_PORT - FIRST_PORT + 1


class ChosenPort(Value):
    """A required port and the number that was allocated to it."""

    need: PortNeed
    number: int
    published: bool = True
    """False for a port that is allocated only because a template references it. The service then publishes no ports."""
    address: str = ""
    """The task's own network address, if it has one.

    The port is then on that address, and isn't reserved on the node.
    """


class PortRange:
    """Allocates unique ports from 20000–29999. Nodes that share a host start at different offsets."""

    def __init__(self, node_id: NodeId, addr: str) -> None:
        self._addr = addr
        self.seek(node_id)
        self._taken: set[int] = set()

    def seek(self, key: str) -> None:
        """Continue allocating at an offset that is derived from ``key``."""
        self._cursor = zlib.crc32(key.encode()) % _COUNT

    def reserve(self, ports: tuple[ChosenPort, ...]) -> None:
        """Mark previously allocated ports as in use."""
        self._taken.update(port.number for port in ports if not port.address)

    def release(self, ports: tuple[ChosenPort, ...]) -> None:
        self._taken.difference_update(port.number for port in ports if not port.address)

    def is_in_use(self, number: int, protocol: Protocol) -> bool:
        """Return whether this port is allocated to a task and currently bound.

        Both are checked because a task that has exited keeps its port allocation until it is removed.
        """
        return FIRST_PORT <= number <= LAST_PORT and number in self._taken and not self._is_free(number, protocol)

    def choose(self, need: PortNeed) -> int:
        """Allocate a free port. Raises ResourceExhausted if there is none."""
        if need.fixed_port:
            return need.fixed_port
        for _ in range(_COUNT):
            number = FIRST_PORT + self._cursor
            self._cursor = (self._cursor + 1) % _COUNT
            if number not in self._taken and self._is_free(number, need.protocol):
                self._taken.add(number)
                return number
        raise ResourceExhausted(f"all ports in the range {FIRST_PORT}–{LAST_PORT} are in use on this node")

    def _is_free(self, number: int, protocol: Protocol) -> bool:
        """Return whether the port is free on both the node's address and loopback.

        Loopback is checked because the gateway connects there to tasks that listen only on loopback.
        """
        return all(_can_bind(addr, number, protocol) for addr in {self._addr, "127.0.0.1"})


def _can_bind(addr: str, number: int, protocol: Protocol) -> bool:
    kind = socket.SOCK_DGRAM if protocol is Protocol.UDP else socket.SOCK_STREAM
    family = get_socket_family(addr)
    with socket.socket(family, kind) as probe, contextlib.suppress(OSError):
        if kind == socket.SOCK_STREAM:
            # Set SO_REUSEADDR as nearly all servers do, so that a connection in TIME_WAIT doesn't make the port appear
            # to be in use.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((addr, number))
        return True
    return False


def build_port_env_vars(ports: tuple[ChosenPort, ...]) -> dict[str, str]:
    """Return a task's port variables.

    PORT is the first port. Each port also gets PORT_<target port> (such as PORT_53_UDP), and PORT_<NAME> if it is
    named.
    """
    variables: dict[str, str] = {}
    for port in ports:
        need, number = port.need, str(port.number)
        variables.setdefault("PORT", number)
        if need.target_port:
            protocol = "" if need.protocol is Protocol.TCP else f"_{need.protocol.upper()}"
            variables.setdefault(f"PORT_{need.target_port}{protocol}", number)
    named = {port.need.name: str(port.number) for port in ports if port.need.name}
    return variables | {f"PORT_{re.sub('[^A-Za-z0-9]', '_', name).upper()}": number for name, number in named.items()}


def port_numbers_by_name(ports: tuple[ChosenPort, ...]) -> Mapping[str, int]:
    """Return the port numbers by name for ``substitute_ports_in_spec``. The empty name maps to the first port."""
    numbers = {port.need.name: port.number for port in ports if port.need.name}
    if ports:
        numbers[""] = ports[0].number
    return numbers


def build_port_statuses(ports: tuple[ChosenPort, ...]) -> tuple[PortStatus, ...]:
    return tuple(
        PortStatus(
            name=port.need.name,
            target_port=port.need.target_port,
            port=port.number,
            protocol=port.need.protocol.value,
            address=port.address,
        )
        for port in ports
        if port.published
    )
