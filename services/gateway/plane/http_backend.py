"""Obtains the connection to the backend task that handles one proxied HTTP request."""

from __future__ import annotations

import socket
from typing import Protocol

from swarmbus.gateway.core.load_balancer import Target
from swarmbus.gateway.core.proxy_header import Address
from swarmbus.gateway.plane.connections import Connections
from swarmbus.gateway.plane.dialer import Dialer
from swarmbus.gateway.plane.framed_tls import FramedTls
from swarmbus.gateway.plane.published_port import PublishedPort


class AwaitingTask(Protocol):
    original_destination: Address

    def reached(self, sock: socket.socket | FramedTls, target: Target, header_bytes: bytes) -> None:
        """Handle an established task connection. ``header_bytes`` must be sent before the request."""

    def unreachable(self) -> None:
        """Handle the failure to reach any task."""

    def abort(self) -> None:
        """Close the connection immediately."""


class BackendRequest(Dialer):
    __slots__ = ("_flow", "_last")

    def __init__(
        self,
        flow: AwaitingTask,
        connections: Connections,
        published: PublishedPort,
        source: Address,
        last: Target | None,
    ) -> None:
        """``published`` is the service's route.

        ``last`` is the task that served the previous request on this client connection. That task is tried first.
        """
        super().__init__(connections, published, source)
        self._flow = flow
        self._last = last

    def _choose(self) -> Target | None:
        last, self._last = self._last, None
        return last or super()._choose()

    @property
    def _original_destination(self) -> Address:
        return self._flow.original_destination

    def _connected(self, events: int) -> None:
        assert self._upstream is not None, "an attempt has a socket"
        assert self._target is not None, "an attempt has a task"
        self._succeeded(self._target)
        self._flow.reached(self._upstream, self._target, self._proxy_header())

    def _drop_client(self) -> None:
        self._flow.unreachable()

    def stop(self) -> None:
        self._release_target()

    def abort(self) -> None:
        self._flow.abort()
