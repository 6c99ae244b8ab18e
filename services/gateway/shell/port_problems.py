"""Tracks problems with published ports on this node, for the leader and for ``routes.status``."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.gateway.plane import messages
from swarmbus.kit.messages.routes import CAUSE_CHARACTERS_MAX, PROBLEMS_MAX, PortProblem, Route
from swarmbus.kit.runtime.clock import Clock

LOSS_REPORTED_S = 600.0


class PortProblemTracker:
    def __init__(self, clock: Clock, changed: Callable[[], None], node_id: str) -> None:
        """``changed`` is called when the list of problems in ``found`` changes."""
        self._node_id = node_id
        self.found: tuple[PortProblem, ...] = ()
        self.workers_lost = 0
        self._clock = clock
        self._changed = changed
        self._health: dict[int, messages.WorkerHealthReport] = {}
        self._loss = ""
        self._loss_reported_until = 0.0

    def on_worker_lost(self, worker: int, reason: str) -> None:
        self.workers_lost += 1
        self._health.pop(worker, None)
        self._loss = f"a data plane worker failed and was replaced, and its connections were dropped: {reason}"
        self._loss_reported_until = self._clock.monotonic() + LOSS_REPORTED_S

    def apply(self, worker: int, health: messages.WorkerHealthReport) -> int:
        """Record a worker's health report.

        Return the number of connections that the worker dropped because of internal errors since its last report.
        """
        before = self._health.get(worker)
        self._health[worker] = health
        return health.faults - (0 if before is None else before.faults)

    def has_unserved_routes(self, worker: int) -> bool:
        return worker in self._health and bool(self._health[worker].unserved)

    def refresh(self, routes: Iterable[Route], closed: Mapping[str, str]) -> None:
        """Recompute the problems of these routes. ``closed`` maps each port that isn't open to the reason."""
        loss = self._loss if self._clock.monotonic() < self._loss_reported_until else ""
        local_routes = (route for route in routes if route.nodes is None or self._node_id in route.nodes)
        unserved = [health.unserved for health in self._health.values()]
        refusing = {key: health.unserved[key] for health in self._health.values() for key in health.refusing}
        found = collect_port_problems(local_routes, closed, [refusing, *unserved], loss, refusing)
        if found != self.found:
            self.found = found
            self._changed()


def collect_port_problems(
    routes: Iterable[Route],
    closed: Mapping[str, str],
    unserved: Sequence[Mapping[str, str]],
    lost: str,
    refusing: Container[str],
) -> tuple[PortProblem, ...]:
    """Return the problems with published ports, starting with any that affect the whole node.

    ``closed`` maps each port that isn't open to the reason. ``unserved`` has one mapping per worker, from a route to
    the reason that its clients weren't served. ``lost`` describes a recent worker failure, if any. ``refusing`` has
    the routes with a task that refuses connections.
    """
    found = [PortProblem(cause=lost[:CAUSE_CHARACTERS_MAX])] if lost else []
    for route in routes:
        causes = (closed.get(route.port_key), *(worker_causes.get(route.key) for worker_causes in unserved))
        cause = next(filter(None, causes), "")
        if cause:
            cause, is_closed = cause[:CAUSE_CHARACTERS_MAX], bool(causes[0])
            problem = PortProblem(port=route.port_key, service_id=route.service_id, cause=cause, is_closed=is_closed)
            found.append(replace(problem, is_refused=not is_closed and route.key in refusing))
        if len(found) >= PROBLEMS_MAX:
            break
    return tuple(found)
