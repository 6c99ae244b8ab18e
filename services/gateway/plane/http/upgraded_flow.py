"""Forwards raw bytes on a connection that was upgraded from HTTP to another protocol, such as WebSocket.

Invariant: data of the new protocol that was read together with the last HTTP message is forwarded first.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Container

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.core.load_balancing.traffic_counters import RequestMeter
from swarmbus.gateway.plane.http.connection import HttpConnection
from swarmbus.gateway.plane.load_balancing.access_review import AccessReview
from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.transport.relay import RelayEndpoint


class UpgradedFlow:
    is_counted = True
    is_silent = False

    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        target: BackendTarget,
        client: HttpConnection,
        task: HttpConnection,
        meter: RequestMeter,
        is_denied: Callable[[AccessReview], bool],
    ) -> None:
        """The caller must already have counted this connection in ``target.open`` and ``meter``."""
        self.published = published
        self.bytes_at_last_check = 0
        self.idle_since = 0.0
        self._connections = connections
        self._target = target
        self._meter = meter
        self._is_denied = is_denied
        is_raw = isinstance(client.sock, socket.socket) and isinstance(task.sock, socket.socket)
        from_client = self._from_client = RelayEndpoint(client.sock, connections.shared, self, is_raw=is_raw)
        from_task = self._from_task = RelayEndpoint(task.sock, connections.shared, self, is_raw=is_raw)
        from_client.peer, from_task.peer = from_task, from_client
        for side, connection, waiting in ((from_client, client, task.outbox), (from_task, task, client.outbox)):
            # Assume that the peer may have closed, so that the socket is read until EOF. epoll won't repeat a close
            # event that it reported before the protocol upgrade.
            side.peer_gone = True
            if buffered := waiting + connection.reader.data:
                side.queue_initial_bytes(buffered)
            connections.loop.set_handler(connection.sock.fileno(), side.on_event)

    @property
    def bytes_transferred(self) -> int:
        return self._from_client.bytes_transferred + self._from_task.bytes_transferred

    @property
    def idle_s(self) -> float:
        return self.published.idle_s

    def start(self) -> None:
        self._from_client.forward_to_peer()
        self._from_task.forward_to_peer()

    def abort_if_denied(self, review: AccessReview) -> None:
        if self._is_denied(review):
            self.abort()

    def abort_if_using(self, targets: Container[BackendTarget]) -> None:
        if self._target in targets:
            self.abort()

    def announce_shutdown(self) -> None:
        """Do nothing, because the gateway doesn't know the upgraded protocol."""

    def close(self) -> None:
        self._from_client.close_gracefully()

    def abort(self) -> None:
        self._from_client.abort()

    def over(self) -> None:
        self._meter.finish()
        self._target.open -= 1
        self._target.bytes_in += self._from_client.bytes_transferred
        self._target.bytes_out += self._from_task.bytes_transferred
        self._connections.remove(self)
