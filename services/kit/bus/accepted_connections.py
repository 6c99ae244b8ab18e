"""Tracks a listener's accepted connections, from the end of the handshake until their last handler finishes.

The bus transports use this module.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator

from swarmbus.kit.bus.call_types import Caller, Limits
from swarmbus.kit.bus.server_connection import ServerConnection, is_anonymous
from swarmbus.kit.errors import ResourceExhausted, SwarmError
from swarmbus.kit.messages.method import USER, WORKER

WORKERS_PER_S = 100
"""If a listener has many workers, the interval between their pings is one second for each this many."""


class AcceptedConnections:
    """A set of connections in arrival order, which keeps simulator runs deterministic."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._live: dict[ServerConnection, None] = {}
        self._anonymous = 0
        self._workers = Counter[str]()
        """The number of connections of each worker."""
        self._finishing: dict[asyncio.Task[None], None] = {}

    def __len__(self) -> int:
        return len(self._live)

    def __iter__(self) -> Iterator[ServerConnection]:
        return iter(self._live)

    def check_capacity(self, caller: Caller) -> None:
        """Raise ResourceExhausted if a user, or all anonymous peers together, have too many connections."""
        same_key = (each.peer.public_key == caller.public_key for each in self._live)
        if caller.role == USER and sum(same_key) >= self._limits.user_connections_max:
            raise ResourceExhausted("connection rejected: you have too many open connections to this manager")
        if is_anonymous(caller) and self._anonymous >= self._limits.anonymous_peers_max:
            raise ResourceExhausted("connection rejected: too many peers without a certificate are connected")

    def add(self, connection: ServerConnection) -> None:
        """Track a connection until it is lost."""
        self._live[connection] = None
        self._anonymous += is_anonymous(connection.peer)
        connection.on_lost = lambda error: self._on_connection_lost(connection)
        if connection.peer.role == WORKER:
            self._workers[connection.peer.node_id] += 1
            connection.choose_pause_s = self._choose_pause_s

    def _choose_pause_s(self) -> float:
        return max(0.0, len(self._workers) / WORKERS_PER_S - self._limits.heartbeat_interval_s)

    def cut(self, public_key: bytes, error: SwarmError) -> None:
        for connection in [connection for connection in self._live if connection.peer.public_key == public_key]:
            connection.kill(error)

    def cut_later(self, public_key: bytes, error: SwarmError, delay_s: float) -> None:
        current = [connection for connection in self._live if connection.peer.public_key == public_key]

        def kill() -> None:
            for connection in current:
                if connection in self._live:
                    connection.kill(error)

        asyncio.get_running_loop().call_later(delay_s, kill)

    def demote(self, node_id: str) -> None:
        """Cancel a node's manager-only calls and streams."""
        for connection in [connection for connection in self._live if connection.peer.node_id == node_id]:
            connection.cancel_manager_requests()

    async def close(self, drain_s: float, error: SwarmError) -> None:
        """Close all connections gracefully.

        Clients are first notified not to start new calls. Calls in progress then have up to ``drain_s`` to finish.
        """
        for connection in list(self._live):
            connection.start_drain("the listener is closing")
        if drain_s > 0:
            calls = [*connection.get_pending_calls() for connection in self._live]
            if calls:
                await asyncio.wait(calls, timeout=drain_s)
        for connection in list(self._live):
            connection.kill(error)

    async def wait_for_handlers(self) -> None:
        """Wait until the handlers of all lost connections have finished."""
        await asyncio.gather(*self._finishing, return_exceptions=True)

    def _on_connection_lost(self, connection: ServerConnection) -> None:
        del self._live[connection]
        if self._workers[node := connection.peer.node_id]:
            self._workers[node] -= connection.peer.role == WORKER
            if not self._workers[node]:
                del self._workers[node]
        self._anonymous -= is_anonymous(connection.peer)
        for task in connection.tasks():
            self._finishing[task] = None
            task.add_done_callback(self._finishing.pop)
