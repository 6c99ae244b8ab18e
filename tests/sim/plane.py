"""A data plane that carries no traffic. It confirms each routing table after a short delay, and records its backends.

Like the real data plane, it outlives its gateway: the node keeps the last applied table.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from swarmbus.gateway.core.route_table import RouteTableChange
from swarmbus.gateway.plane.messages import WorkerCounters, WorkerTraffic
from swarmbus.gateway.shell.data_plane_workers import Confirmed
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.runtime.tasks import TaskOwner

if TYPE_CHECKING:
    from tests.sim.node import SimNode

ACT_MAX_S = 0.02


class SimPlane:
    """A simulated ``gateway.shell.ingress.Plane``."""

    def __init__(self, node: SimNode, confirmed: Confirmed) -> None:
        self.closed_ports: dict[str, str] = {}
        self._node = node
        self._confirmed = confirmed
        self._routes: dict[str, Route] = {}
        self._epoch = 0
        self._owner = TaskOwner("plane")
        self._pending = asyncio.Event()

    async def start(self) -> None:
        """Start applying routing tables."""
        self._owner.spawn("act", self._act())

    async def wait_for_failure(self) -> BaseException:
        """Wait for a broken invariant."""
        return await self._owner.failed()

    def apply(self, change: RouteTableChange) -> None:
        """Schedule a change to be applied."""
        routes = {} if change.full else dict(self._routes)
        for key in change.removed:
            routes.pop(key, None)
        routes.update((route.key, route) for route in change.routes)
        self._routes = routes
        self._epoch = change.epoch
        self._pending.set()

    async def collect_counters(self) -> list[WorkerCounters]:
        """Return no counts, because there is no traffic."""
        return []

    async def collect_traffic(self) -> list[WorkerTraffic] | None:
        """Return no samples, because there is no traffic."""
        return []

    async def drain(self, within_s: float) -> None:
        """Stop accepting connections."""
        self._node.sends_to = frozenset()
        await self._owner.close()

    async def detach(self, back_within_s: float = 0.0) -> None:
        """Keep running without the gateway."""
        await self._owner.close()

    async def _act(self) -> None:
        while True:
            await self._pending.wait()
            self._pending.clear()
            await asyncio.sleep(self._node.rng.uniform(0, ACT_MAX_S))
            epoch = self._epoch
            self._node.sends_to = frozenset(
                backend.task_id for route in self._routes.values() for backend in route.backends if not backend.draining
            )
            self._confirmed(epoch, {})
