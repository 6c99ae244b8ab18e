"""Obtains the connection to the backend task that handles one proxied HTTP request."""

from __future__ import annotations

import socket
from typing import Protocol

from swarmbus.gateway.core.load_balancer import BackendTarget
from swarmbus.gateway.core.proxy_protocol import Address
from swarmbus.gateway.plane.connections import ConnectionTracker
from swarmbus.gateway.plane.dialer import BackendDialer
from swarmbus.gateway.plane.framed_tls import FramedTlsSocket
from swarmbus.gateway.plane.published_port import PublishedPort


class BackendDialCallbacks(Protocol):
    @property
    def original_destination(self) -> Address:
        """The address that the client connected to."""

    def on_backend_connected(
        self, sock: socket.socket | FramedTlsSocket, target: BackendTarget, header_bytes: bytes
    ) -> None:
        """Handle an established task connection. ``header_bytes`` must be sent before the request."""

    def on_backend_unreachable(self) -> None:
        """Handle the failure to reach any task."""

    def abort(self) -> None:
        """Close the connection immediately."""


class HttpBackendDialer(BackendDialer):
    __slots__ = ("_flow", "_last")

    def __init__(
        self,
        flow: BackendDialCallbacks,
        connections: ConnectionTracker,
        published: PublishedPort,
        source: Address,
        last: BackendTarget | None,
    ) -> None:
        """``published`` is the service's route.

        ``last`` is a task that was already selected for the request. That task is tried first.
        """
        super().__init__(connections, published, source)
        self._flow = flow
        self._last = last

    def _choose_backend(self) -> BackendTarget | None:
        last, self._last = self._last, None
        return last or super()._choose_backend()

    @property
    def _original_destination(self) -> Address:
        return self._flow.original_destination

    def _on_connected(self, events: int) -> None:
        assert self._upstream is not None, "an attempt has a socket"
        assert self._target is not None, "an attempt has a task"
        self._record_connect_success(self._target)
        self._flow.on_backend_connected(self._upstream, self._target, self._build_proxy_protocol_header())

    def _drop_client(self) -> None:
        self._flow.on_backend_unreachable()

    def stop(self) -> None:
        self._release_target()

    def abort(self) -> None:
        self._flow.abort()
