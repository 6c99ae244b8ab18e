"""Connects to tasks on other nodes through the kernel's overlay tunnel (docs/internals/design/0008).

Each node has a network namespace that is attached to its overlay networks. This namespace must not be reachable from
the node's host network, so the worker opens its sockets inside the namespace.

Invariants:

- Clients use the tunnel only after a test connection (a probe) to the remote node's namespace has succeeded.
- If a connection through the tunnel fails, it is retried through the gateway on the task's node. The client only sees a
  delay.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Mapping
from weakref import WeakSet

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.transport.loop import BOTH_ON_EDGE, EpollEventLoop
from swarmbus.gateway.plane.transport.sockets import new_socket, probe_peer
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address

BACKOFF_S = 30.0
"""After a connection to a forwarded port fails, clients avoid that port for this long."""
PROBE_INTERVAL_S = 5.0
"""The minimum interval between probes of a remote namespace. Probes don't delay clients."""
PROBE_TIMEOUT_S = 1.0
SPARE_MAX = 16
SPARE_S = 1.0
PROBE_PORT = 9
"""The port that probes connect to. It is never forwarded, so a reachable namespace responds with ECONNREFUSED."""
REACHABLE_CODES = frozenset({0, errno.ECONNREFUSED})


class OverlayConnector:
    def __init__(self, loop: EpollEventLoop) -> None:
        self.own = ""
        """The path of this node's overlay network namespace, which may not exist. Empty until the gateway sends it."""
        self._loop = loop
        self._reached: set[str] = set()
        """The addresses of the remote namespaces that have responded."""
        self._not_before: dict[str, float] = {}
        """The earliest time for the next probe of each remote namespace."""
        self._removed: frozenset[str] = frozenset()
        self._open: dict[str, WeakSet[socket.socket]] = {}
        """The open connections that go directly to a task and not through its node's gateway, by the task's node."""
        self._spare: list[socket.socket] = []
        """Unused sockets that were created in advance in this node's namespace. They are kept for ``SPARE_S``.

        Sockets are created in batches, because entering the namespace costs more than creating a socket.
        """
        self._spares = 1
        """The number of sockets to create the next time the namespace is entered."""

    def connect_to_task(self, target: BackendTarget) -> socket.socket | None:
        """Start connecting to a task through the overlay tunnel. Return None if the caller must use another path."""
        address, _, port = target.forwarded_port.rpartition(":")
        if address not in self._reached:
            self._probe_reachability(address)
            return None
        if self._loop.now < target.forwarded_port_after or target.node_id in self._removed:
            return None
        sock = self._connect(address, int(port))
        if sock is None:
            self.record_failure(target, is_lost=False)
        else:
            self.track_connection(target, sock)
        return sock

    def create_socket(self, host: str, node: str) -> socket.socket:
        """Return a socket that can reach a host, or another node's overlay namespace. Raises OSError."""
        if not is_namespace_address(host, node):
            return new_socket(host)
        return self._spare.pop() if self._spare else self._create_namespace_sockets(host)

    def track_connection(self, target: BackendTarget, sock: socket.socket) -> None:
        """Track a connection, so that it is reset if the task's node is removed or lost."""
        if target.node_id in self._open:
            self._open[target.node_id].add(sock)
        else:
            self._open[target.node_id] = WeakSet((sock,))

    def record_failure(self, target: BackendTarget, *, is_lost: bool) -> None:
        """Record a failed connection, so that clients avoid the task's forwarded port for ``BACKOFF_S``.

        ``is_lost`` means that the connection timed out. The whole remote namespace may then be unreachable, so it must
        be probed again.
        """
        target.forwarded_port_after = self._loop.now + BACKOFF_S
        if is_lost:
            self._reached.discard(target.forwarded_port.rpartition(":")[0])

    def mark_reachable(self, address: str) -> None:
        self._reached.add(address)

    def cut_off(self, nodes: frozenset[str]) -> None:
        """Block new connections to nodes that were removed from the cluster, and reset the open ones."""
        self._removed = nodes
        for node in nodes & self._open.keys():
            from swarmbus.gateway.plane.transport.namespaces import reset_connection  # noqa: PLC0415 - imported on demand, because few nodes have an overlay namespace

            for sock in self._open.pop(node):
                reset_connection(sock)

    def reset_stalled_connections(self, suspects: Mapping[str, bool]) -> None:
        """Reset the connections to suspect nodes that don't respond. False marks a node that is no longer suspect."""
        for node, sock in [(each, sock) for each in suspects for sock in self._open.get(each, ())]:
            if probe_peer(sock, is_suspect=suspects[node]):
                from swarmbus.gateway.plane.transport.namespaces import reset_connection  # noqa: PLC0415 - imported on demand, because few nodes have an overlay namespace

                reset_connection(sock)

    def _probe_reachability(self, address: str) -> None:
        """Probe a remote namespace, unless a probe is in progress or failed recently."""
        if self._loop.now >= self._not_before.get(address, 0.0):
            self._not_before[address] = self._loop.now + PROBE_INTERVAL_S
            sock = self._connect(address, PROBE_PORT) if os.path.exists(self.own) else None
            if sock is not None:
                ReachabilityProbe(self._loop, self, address, sock)

    def _connect(self, address: str, port: int) -> socket.socket | None:
        try:
            sock = self._spare.pop() if self._spare else self._create_namespace_sockets(address)
        except OSError:
            return None  # This node has no overlay namespace, or the worker lacks the privileges to enter it.
        if sock.connect_ex((address, port)) in {0, errno.EINPROGRESS}:
            return sock
        sock.close()
        return None

    def _create_namespace_sockets(self, address: str) -> socket.socket:
        """Create a batch of sockets in this node's namespace and return one. The batch size grows with demand."""
        from swarmbus.gateway.plane.transport.namespaces import create_sockets_in_namespace  # noqa: PLC0415 - few nodes have an overlay namespace

        self._spare = create_sockets_in_namespace(self.own, address, self._spares)
        if self._spares == 1:
            self._loop.call_later(SPARE_S, self._close_spare_sockets)
        self._spares = min(2 * self._spares, SPARE_MAX)
        return self._spare.pop()

    def _close_spare_sockets(self) -> None:
        """Close the spare sockets, so that they don't keep the namespace alive."""
        for sock in self._spare:
            sock.close()
        self._spare, self._spares = [], 1


class ReachabilityProbe:
    """A connection attempt that only tests whether a remote namespace is reachable."""

    def __init__(self, loop: EpollEventLoop, paths: OverlayConnector, address: str, sock: socket.socket) -> None:
        self._loop = loop
        self._paths = paths
        self._address = address
        self._sock = sock
        self._timer = loop.call_later(PROBE_TIMEOUT_S, self.abort)
        loop.watch_fd(sock.fileno(), self._on_event, BOTH_ON_EDGE)

    def abort(self) -> None:
        self._timer.cancel()
        self._loop.close_later(self._sock)

    def _on_event(self, events: int) -> None:
        del events
        if self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in REACHABLE_CODES:
            self._paths.mark_reachable(self._address)
        self.abort()
