"""A data plane without sockets. It confirms each routing table after a short delay, and records its backends.

In a scaling run, ``traffic.py`` supplies its requests.

Like the real data plane, it outlives its gateway: the node keeps the last applied table.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from swarmbus.gateway.core.load_balancing.route_table import RouteTableChange
from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficSample
from swarmbus.gateway.plane.messages import WorkerCounters, WorkerTraffic
from swarmbus.gateway.shell.data_plane_workers import Confirmed
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.tasks import TaskOwner

if TYPE_CHECKING:
    from tests.sim.node import SimNode

ACT_MAX_S = 0.02
POLL_S = 0.25
LAST_REQUEST_MAX_S = 5.0
"""The longest that a task's requests continue after it starts to drain."""


@dataclass(slots=True, kw_only=True)
class PlaneState:
    """What a host's data plane retains while its gateway restarts."""

    routes: tuple[Route, ...] = ()
    samples: dict[str, TrafficSample] = field(default_factory=dict)
    """The traffic that the gateway hasn't collected yet, by service ID."""
    held: dict[str, float] = field(default_factory=dict)
    """Since when clients have waited for a task, by service ID."""
    busy_until: dict[TaskId, float] = field(default_factory=dict)
    """When the last request of each draining task finishes."""
    is_unresponsive: bool = False

    def count_draining_requests(self, now: float) -> dict[str, int]:
        self.busy_until = {task: until for task, until in self.busy_until.items() if until > now}
        return dict.fromkeys(self.busy_until, 1)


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
        """Take the traffic samples, or time out."""
        state = self._node.plane
        if state.is_unresponsive:
            await asyncio.sleep(1.0)
            return None
        samples, state.samples = state.samples, {}
        return [WorkerTraffic(samples)]

    async def drain(self, within_s: float) -> None:
        """Stop accepting connections."""
        self._node.sends_to = frozenset()
        self._node.plane = PlaneState()
        await self._owner.close()

    async def detach(self, back_within_s: float = 0.0) -> None:
        """Keep running without the gateway."""
        await self._owner.close()

    async def _act(self) -> None:
        while True:
            await self._pending.wait()
            self._pending.clear()
            await asyncio.sleep(self._node.rng.uniform(0, ACT_MAX_S))
            epoch, state, clock = self._epoch, self._node.plane, self._node.world.loop.time
            state.routes = tuple(self._routes.values())
            for route in state.routes:
                for backend in route.backends if route.service_id in state.samples else ():
                    if backend.draining and backend.task_id in self._node.sends_to:
                        state.busy_until[backend.task_id] = clock() + self._node.rng.uniform(0, LAST_REQUEST_MAX_S)
            self._node.sends_to = frozenset(
                backend.task_id for route in self._routes.values() for backend in route.backends if not backend.draining
            )
            self._confirmed(epoch, state.count_draining_requests(clock()))
            while state.busy_until and not self._pending.is_set():
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._pending.wait(), POLL_S)
                self._confirmed(epoch, state.count_draining_requests(clock()))
