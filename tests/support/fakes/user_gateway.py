"""Connects the real client to an in-memory dispatcher, through a fake of a manager's gateway."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmbus.client.client import Client
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.messages.method import Call, Feed, Owner
from swarmbus.kit.messages.registry import METHODS
from tests.support.components.dispatching import DispatcherHarness
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork


class FakeGateway:
    """Forwards users' calls to the dispatcher, with the caller's identity."""

    def __init__(self, swarm: DispatcherHarness) -> None:
        self._swarm = swarm

    def table(self) -> Table:
        table = Table(trusted=True)
        for method in METHODS:
            if method.owner is Owner.DISPATCHER and method.roles:
                if isinstance(method, Call):
                    table.forward_call(method, self.take, self._open)
                elif isinstance(method, Feed):
                    table.forward_feed(method, self._open)
        return table

    async def take(self, context: Context, body: bytes) -> bytes:
        """Forward a call and return its response."""
        return await self._swarm.connection.call_raw(context.method, body, timeout_s=5, meta=self._swarm.user)

    async def _open(self, context: Context, body: bytes) -> AsyncIterator[bytes]:
        async with self._swarm.connection.open_raw(context.method, body, meta=self._swarm.user) as items:
            async for item in items:
                yield item


@asynccontextmanager
async def client_through(gateway: FakeGateway) -> AsyncIterator[Client]:
    """Yield a client of a dispatcher."""
    bus = MemoryBus(MemoryNetwork())
    await bus.listen_local("/control.sock", gateway.table())
    try:
        async with Client("/control.sock", bus=bus) as client:
            yield client
    finally:
        await bus.close()
