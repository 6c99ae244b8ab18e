"""A process's bus, implemented with pyzmq: CURVE-encrypted TCP between nodes, and Unix sockets inside a node.

A process has one bus, and uses it from one event loop. The ZeroMQ context and its threads are created by the first dial
or listen, so a process can fork until then. Nothing is left open after ``close``. The ``zmq_*`` modules are imported
when they're first used, so that commands don't load modules that they don't need. See docs/internals/protocol.md for
the wire format.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from swarmbus.kit.bus.api import Address, Limits, LocalAddress
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import Clock

if TYPE_CHECKING:
    from swarmbus.kit.bus.connection import Connection
    from swarmbus.kit.bus.identity import Identity
    from swarmbus.kit.bus.rpc import Table
    from swarmbus.kit.bus.zmq_admission import ZapHandler
    from swarmbus.kit.bus.zmq_join_endpoint import ZmqJoinEndpoint
    from swarmbus.kit.bus.zmq_listener import ListenerDependencies, ZmqListener
    from swarmbus.kit.bus.zmq_socket import Context


class ZmqBus:
    """Creates connections and listeners. See ``api.Bus``."""

    def __init__(
        self, identity: Identity | None = None, *, clock: Clock, limits: Limits | None = None, process: str = ""
    ) -> None:
        self._identity = identity
        self._clock = clock
        self._limits = limits or Limits()
        self._process = process
        self._context: Context | None = None
        self._zap: ZapHandler | None = None
        self._listeners: set[ZmqListener | ZmqJoinEndpoint] = set()
        self._connections: set[Connection] = set()
        self._broken: asyncio.Future[BaseException] | None = None
        self._closed = False

    @property
    def identity(self) -> Identity:
        """This process's network identity. Raises FailedPrecondition if it has none yet."""
        if self._identity is None:
            raise FailedPrecondition("cannot use the cluster network: this process has no node key and certificate yet")
        return self._identity

    def set_identity(self, identity: Identity) -> None:
        self._identity = identity

    async def failed(self) -> BaseException:
        if self._broken is None:
            self._broken = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._broken)

    async def dial(self, address: Address, *, timeout_s: float = 5.0) -> Connection:
        from swarmbus.kit.bus.zmq_dialer import dial_local, dial_remote

        if isinstance(address, LocalAddress):
            connection = await dial_local(self._ensure_context(), address.path, self._process, self._limits, timeout_s)
        else:
            connection = await dial_remote(
                self._ensure_context(),
                address,
                self._process,
                self._limits,
                timeout_s,
                identity=self.identity,
                clock=self._clock,
            )
        self._connections.add(connection)
        connection.on_lost = lambda _error: self._connections.discard(connection)
        return connection

    async def listen_local(self, path: str, table: Table, *, trusted: bool = True, keeper: str = "") -> ZmqListener:
        from swarmbus.kit.bus.zmq_listener import LocalListener

        listener = LocalListener(self._build_listener_setup(), table, trusted=trusted)
        listener.bind_path(path, keeper)
        self._track_listener(listener)
        return listener

    async def listen_remote(self, host: str, port: int, table: Table, *, grace_s: float = 0.0) -> ZmqListener:
        from swarmbus.kit.bus.zmq_admission import CurveAuthenticator
        from swarmbus.kit.bus.zmq_listener import RemoteListener
        from swarmbus.kit.bus.zmq_socket import resolve_host

        if not self.identity.certificate:
            raise FailedPrecondition("cannot listen for cluster connections: this node has no certificate")
        ip = (await resolve_host(host, port))[0]
        admission = CurveAuthenticator(lambda: self.identity, self._clock, grace_s=grace_s)
        listener = RemoteListener(self._build_listener_setup(), table, admission)
        listener.bind(host, ip, port)
        self._track_listener(listener)
        return listener

    async def open_public_endpoint(self, host: str, port: int, response: bytes) -> ZmqJoinEndpoint:
        from swarmbus.kit.bus.zmq_join_endpoint import ZmqJoinEndpoint
        from swarmbus.kit.bus.zmq_socket import resolve_host

        ip = (await resolve_host(host, port))[0]
        endpoint = ZmqJoinEndpoint(self._ensure_context(), response)
        endpoint.bind(host, ip, port)
        self._track_listener(endpoint)
        return endpoint

    async def fetch_public(self, host: str, port: int, *, timeout_s: float = 5.0) -> bytes:
        from swarmbus.kit.bus.zmq_join_endpoint import fetch_join_info

        return await fetch_join_info(host, port, timeout_s)

    async def close(self) -> None:
        self._closed = True
        for listener in list(self._listeners):
            await listener.close()
        for connection in list(self._connections):
            await connection.close()
        if self._zap is not None:
            self._zap.close()
        if self._context is not None:
            self._context.destroy(0)

    def _ensure_context(self) -> Context:
        from swarmbus.kit.bus.zmq_socket import new_context

        assert not self._closed, "the bus is closed"
        if self._context is None:
            self._context = new_context()
        return self._context

    def _build_listener_setup(self) -> ListenerDependencies:
        from swarmbus.kit.bus.zmq_admission import ZapHandler
        from swarmbus.kit.bus.zmq_listener import ListenerDependencies

        self._zap = self._zap or ZapHandler(self._ensure_context())
        return ListenerDependencies(self._ensure_context(), self._zap, self._limits, self._on_fatal_error)

    def _track_listener(self, listener: ZmqListener | ZmqJoinEndpoint) -> None:
        self._listeners.add(listener)
        listener.on_closed = lambda: self._listeners.discard(listener)

    def _on_fatal_error(self, error: BaseException) -> None:
        if self._broken is None:
            self._broken = asyncio.get_running_loop().create_future()
        if not self._broken.done():
            self._broken.set_result(error)
