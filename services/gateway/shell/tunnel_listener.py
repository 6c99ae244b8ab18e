"""The mesh listener of a node behind NAT, which is in the node's overlay namespace (design record 0047)."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable

from swarmbus.gateway.plane.messages import MESH
from swarmbus.gateway.shell.listeners import create_listening_socket
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.host.overlay_support import overlay_namespace_path


class TunnelListener:
    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._path = overlay_namespace_path(node_id)
        self.address = ""
        """The ``host:port`` that other gateways connect to. It is retained, because their route tables can be older."""

    def learn_address(self, routes: Iterable[Route]) -> bool:
        """Return whether these routes reach a local task through the tunnel."""
        own = (each.via for route in routes for each in route.backends if each.node_id == self._node_id)
        self.address = next((via for via in own if is_namespace_address(via, self._node_id)), "")
        return bool(self.address)

    def read_name(self) -> str:
        """Return the listener's name, which changes if the namespace is recreated. Empty means no listener."""
        try:
            return f"{MESH}@{self.address}#{os.stat(self._path).st_ino}" if self.address else ""
        except OSError:
            return ""

    def create_socket(self) -> socket.socket:
        """Raises OSError until the overlay process has given the namespace its address."""
        from swarmbus.gateway.plane.transport.namespaces import enter_namespace  # noqa: PLC0415 - few nodes are behind NAT

        host, _, port = self.address.rpartition(":")
        with enter_namespace(self._path):
            return create_listening_socket(host, int(port), Protocol.TCP)
