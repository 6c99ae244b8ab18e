"""Keeps idle HTTP connections to tasks for the next request of any client. Each worker has one pool.

Invariants:

- A connection on which a task sends unsolicited data is closed.
- No connection is kept to a draining task, for longer than ``IDLE_S``, or after its route's settings have changed.
- Pooled connections use only descriptors that the worker's clients don't need.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Any, Protocol

from swarmbus.gateway.core.load_balancer import BackendTarget
from swarmbus.gateway.plane.loop import EpollEventLoop
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.published_port import PublishedPort

IDLE_S = 4.0
"""Less than the five seconds after which Node.js and Apache close an idle connection."""
IDLE_PER_TASK_MAX = 256
SWEEP_S = 0.5


class PooledConnection(Protocol):
    """See ``TaskConnection`` in ``http_connection``."""

    target: BackendTarget
    settings: PortSettings
    may_read: bool

    def is_quiet(self) -> bool:
        """Return whether the task has sent nothing, and hasn't closed the connection."""

    def close(self) -> None:
        """Close the connection."""


class TaskConnectionPool:
    def __init__(self, loop: EpollEventLoop, flows: Sized, connections_max: int) -> None:
        self._loop = loop
        self._flows = flows
        self._connections_max = connections_max
        self._targets: set[BackendTarget] = set()
        self.count = 0

    def add(self, task: PooledConnection, service: PublishedPort) -> None:
        """Pool a connection that has finished an exchange, or close it if it can't be reused."""
        target = task.target
        if (
            task.settings is not service.settings
            or target.draining
            or service.pool.targets.get(target.task_id) is not target
            or len(target.idle) >= IDLE_PER_TASK_MAX
            or self.count + len(self._flows) > self._connections_max
            or (task.may_read and not task.is_quiet())
        ):
            task.close()
            return
        target.idle[task] = self._loop.now
        self.count += 1
        if target not in self._targets:
            if not self._targets:
                self._loop.call_later(SWEEP_S, self._close_expired)
            self._targets.add(target)

    def take(self, target: BackendTarget, idle_max_s: float = IDLE_S) -> Any:
        """Remove and return the most recently used connection to a task, or None if none is recent enough."""
        # Don't reuse idle connections to a task that was ejected after failures, because only a successful new
        # connection returns the task to service.
        if not target.idle or target.ejected_until:
            return None
        task, since = target.idle.popitem()
        self.count -= 1
        if self._loop.now - since <= idle_max_s:
            return task
        task.close()
        return None

    def discard(self, task: PooledConnection) -> None:
        """Close a connection if it is in the pool."""
        if task.target.idle.pop(task, None) is not None:
            self.count -= 1
            task.close()

    def discard_all(self, target: BackendTarget) -> None:
        for task in list(target.idle):
            self.discard(task)

    def _close_expired(self) -> None:
        oldest = self._loop.now - IDLE_S
        for target in self._targets:
            for task in [task for task, since in target.idle.items() if since < oldest]:
                self.discard(task)
        self._targets = {target for target in self._targets if target.idle}
        if self._targets:
            self._loop.call_later(SWEEP_S, self._close_expired)
