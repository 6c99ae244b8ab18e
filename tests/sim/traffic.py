"""Simulated clients of published ports. Their load reaches the leader through each node's real gateway.

An external load balancer spreads a service's load over the hosts that have power and that the cluster doesn't list as
down. Each host's data plane then follows its own route table, however stale that is.
"""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, cast

from swarmbus.gateway.core.load_balancing.traffic_counters import TrafficSample
from swarmbus.gateway.core.load_balancing.traffic_reports import merge_samples
from swarmbus.gateway.plane.messages import WAKE_INTERVAL_S, HeldClientsReport
from swarmbus.gateway.shell.app import GatewayApp
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.latency import BOUNDS_S, BUCKETS
from tests.sim.checkers.placement import running_tasks

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

TICK_S = WAKE_INTERVAL_S
LATENCY_S = 0.1
"""How long every request takes, so that 10 requests per second keep one in flight."""
BAD = "BAD=1"
"""The environment variable of a version that fails ``BAD_ERROR_RATIO`` of its requests, or that crashes."""
BAD_ERROR_RATIO = 0.5
_BUCKET = bisect_left(BOUNDS_S, LATENCY_S)


class Harm(Enum):
    CANARY_5XX = auto()
    CANARY_4XX = auto()
    STABLE_5XX = auto()


def is_bad(template: TaskSpec) -> bool:
    return BAD in template.container.env


@dataclass(slots=True, kw_only=True)
class Load:
    """The requests per second that clients send to one service."""

    changes: list[tuple[float, float]] = field(default_factory=list)
    """Each rate with the time at which it starts, oldest first."""
    entry: int | None = None
    """If set, all requests arrive at one host, with this index among the available hosts."""
    harm: Harm | None = None
    """If set, a canary release fails all requests of one version."""
    harmed_at: list[float] = field(default_factory=list)
    """The time of each request that failed because of ``harm``."""

    def find_lowest_rate(self, start: float, end: float) -> float:
        at_start = next((rate for at, rate in reversed(self.changes) if at <= start), 0.0)
        return min([at_start, *(rate for at, rate in self.changes if start < at <= end)])


class Traffic:
    """The clients of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}/traffic")
        self.loads: dict[str, Load] = {}
        """The load of each service, by name."""

    def set_rate(self, name: str, rate: float) -> None:
        self.loads.setdefault(name, Load()).changes.append((self._world.loop.time(), rate))

    def send_request(self, name: str) -> None:
        """Send one request to a service that may be asleep."""
        nodes = self._list_entry_nodes()
        node = self._rng.choice(nodes) if nodes else None
        if node is not None and (route := _find_route(node, name)) is not None:
            node.plane.held.setdefault(route.service_id, self._world.loop.time())
            _add_sample(node, route, TrafficSample(1, 0, 0.0, []))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            now, nodes, is_alive = self._world.loop.time(), self._list_entry_nodes(), self._build_liveness_check()
            for name, load in self.loads.items():
                entries = nodes if load.entry is None or not nodes else [nodes[load.entry % len(nodes)]]
                for node in entries:
                    if (route := _find_route(node, name)) is not None and (rate := load.find_lowest_rate(now, now)):
                        self._serve_requests(node, route, rate * TICK_S / len(entries), is_alive)
            for node in self._world.nodes.values():
                self._serve_held_clients(node, is_alive)

    def _list_entry_nodes(self) -> list[SimNode]:
        known = self._world.reference.state.nodes
        return [
            node
            for node in self._world.nodes.values()
            if node.up and node.node_id in known and known[node.node_id].status.state is not NodeState.DOWN
        ]

    def _build_liveness_check(self) -> Callable[[Backend], bool]:
        """Return a function that checks whether a task accepts connections. Tasks outlive their node's agent."""
        running: dict[str, set[TaskId] | None] = {
            node.node_id: running_tasks(node) if node.app("agent") else None
            for node in self._world.nodes.values()
            if node.up
        }
        return lambda backend: (tasks := running.get(backend.node_id, set())) is None or backend.task_id in tasks

    def _serve_requests(self, node: SimNode, route: Route, mean: float, is_alive: Callable[[Backend], bool]) -> None:
        total = self._round(mean)
        usable = [each for each in route.backends if not each.draining and is_alive(each)]
        stable, canary = ([each for each in usable if each.is_canary is wanted] for wanted in (False, True))
        if not usable and route.hold_s:
            node.plane.held.setdefault(route.service_id, self._world.loop.time())
        share = route.canary_percent / 100
        to_canary = 0 if not (canary and share) else self._round(total * share) if stable else total
        stable_errors, canary_errors = (
            self._count_errors(stable, total - to_canary),
            self._count_errors(canary, to_canary),
        )
        load, rejected = self.loads[route.service_name], 0
        if load.harm is not None and route.canary_version:
            harmed = total - to_canary if load.harm is Harm.STABLE_5XX else to_canary
            load.harmed_at += [self._world.loop.time()] * harmed
            stable_errors, canary_errors, rejected = (
                harmed * (load.harm is each) for each in (Harm.STABLE_5XX, Harm.CANARY_5XX, Harm.CANARY_4XX)
            )
        sample = TrafficSample(total, total, total * LATENCY_S, _build_outcomes(total, stable_errors + canary_errors))
        if route.canary_version:
            sample = sample._replace(
                canary_version=route.canary_version,
                canary_percent=route.canary_percent,
                stable=_build_outcomes(total - to_canary, stable_errors) if stable else [],
                canary=_build_outcomes(to_canary, canary_errors, rejected),
            )
        if total:
            _add_sample(node, route, sample)

    def _count_errors(self, backends: Sequence[Backend], requests: int) -> int:
        if not backends:
            return requests
        state = self._world.reference.state
        tasks = (state.tasks.get(each.task_id) for each in backends)
        templates = (state.spec(task.service_id, task.spec_version) for task in tasks if task is not None)
        bad = sum(template is not None and is_bad(template.task) for template in templates)
        return self._round(requests * BAD_ERROR_RATIO * bad / len(backends))

    def _serve_held_clients(self, node: SimNode, is_alive: Callable[[Backend], bool]) -> None:
        held = node.plane.held
        for route in node.plane.routes if held else ():
            if route.service_id not in held:
                continue
            is_served = any(not each.draining and is_alive(each) for each in route.backends)
            _add_sample(node, route, TrafficSample(0, int(is_served), TICK_S, _build_outcomes(int(is_served), 0)))
            if is_served:
                del held[route.service_id]
        gateway = cast("GatewayApp | None", node.app("gateway"))
        if held and gateway is not None:
            gateway._ingress.wake.add_held_clients(HeldClientsReport(list(held), []))

    def _round(self, number: float) -> int:
        return int(number + self._rng.random())


def _find_route(node: SimNode, name: str) -> Route | None:
    return next((route for route in node.plane.routes if route.service_name == name), None)


def _add_sample(node: SimNode, route: Route, sample: TrafficSample) -> None:
    earlier = node.plane.samples.get(route.service_id)
    node.plane.samples[route.service_id] = sample if earlier is None else merge_samples(earlier, sample)


def _build_outcomes(total: int, errors: int, client_errors: int = 0) -> list[int]:
    return [total, errors, *(total * (bucket == _BUCKET) for bucket in range(BUCKETS)), client_errors] if total else []
