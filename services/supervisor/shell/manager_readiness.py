"""Detects when a manager is ready: it is a voting Raft member, and its control API responds."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.messages import control, store
from swarmbus.kit.messages.method import Empty


async def until_manager_serves(bus: Bus, *, raft: str, control_socket: str) -> None:
    """Wait until the manager is ready. Raises a SwarmError if its state can't be determined yet."""
    async with _open_local_connection(bus, raft) as connection, connection.open(store.STATUS_FEED, Empty()) as statuses:
        async for status in statuses:
            if status.is_superseded:  # The node runs the new cluster's tasks, and never serves the control API.
                return
            if status.state != "joining":
                break
    async with _open_local_connection(bus, control_socket) as connection:
        await connection.call(control.GET_CLUSTER, control.GetRequest(ref="default"))


@asynccontextmanager
async def _open_local_connection(bus: Bus, path: str) -> AsyncIterator[Connection]:
    connection = await bus.dial(LocalAddress(path=path))
    try:
        yield connection
    finally:
        await connection.close()
