"""Keeps idle HTTP connections to tasks for the next request of any client. Each worker has one pool.

Invariants:

- A connection on which a task sends unsolicited data is closed.
- No connection is kept to a draining task, for longer than ``IDLE_S``, or after its route's settings have changed.
- After a request with a body, a connection is reused only by the same client connection. No response proves that the
  task has read the body, and a task that hasn't would parse it as the start of another client's request.
- Pooled connections use only descriptors that the worker's clients don't need.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Any, Protocol

from swarmbus.gateway.core.load_balancing.load_balancer import BackendTarget
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort
from swarmbus.gateway.plane.messages import PortSettings
from swarmbus.gateway.plane.transport.loop import EpollEventLoop

IDLE_S = 4.0
"""Less than the five seconds after which Node.js and Apache close an idle connection."""
IDLE_PER_TASK_MAX = 256
RESERVED_S = 1.0
"""How long a connection is kept for one client. A request with a body can't be retried, so it needs a recent one."""
SWEEP_S = 0.5


class PooledConnection(Protocol):
    """See ``TaskConnection`` in ``plane/http/connection``."""

    target: BackendTarget
    settings: PortSettings
    may_read: bool
    reserved_for: object
    """The only client connection that may use this connection again, or None if any may."""
    client_ip: str
    """The client that sent the request body. A trusted proxy sends many clients' requests on one connection."""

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
        self._reserved: dict[object, dict[PooledConnection, float]] = {}
        """The connections that are kept for each client, with the time when they became idle."""
        self._reserved_counts: dict[BackendTarget, int] = {}
        self._is_sweeping = False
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
        if task.reserved_for is None:
            target.idle[task] = self._loop.now
            self._targets.add(target)
        elif (count := self._reserved_counts.get(target, 0)) < IDLE_PER_TASK_MAX:
            self._reserved.setdefault(task.reserved_for, {})[task] = self._loop.now
            self._reserved_counts[target] = count + 1
        else:
            task.close()
            return
        self.count += 1
        if not self._is_sweeping:
            self._is_sweeping = True
            self._loop.call_later(SWEEP_S, self._close_expired)

    def take(self, target: BackendTarget, idle_max_s: float = IDLE_S) -> Any:
        """Remove and return the most recently used connection to a task, or None if none is recent enough."""
        # Don't reuse idle connections to a task that was ejected after failures, because only a successful new
        # connection returns the task to service.
        if not target.idle or target.ejected_until:
            return None
        task, since = target.idle.popitem()
        if self._loop.now - since > idle_max_s:
            target.idle[task] = since  # A request that can be retried may still use it.
            return None
        self.count -= 1
        return task

    def take_reserved(self, target: BackendTarget, client: object, client_ip: str) -> Any:
        """Remove and return a recent connection to a task that was kept for this client, or None."""
        reserved = self._reserved.get(client)
        if reserved is None or target.ejected_until:
            return None
        for task in reversed(reserved):
            if task.target is target and task.client_ip == client_ip and self._loop.now - reserved[task] <= RESERVED_S:
                self._remove(task)
                return task
        return None

    def discard(self, task: PooledConnection) -> None:
        """Close a connection if it is in the pool."""
        if self._remove(task):
            task.close()

    def discard_all(self, target: BackendTarget) -> None:
        tasks = list(target.idle)
        if self._reserved_counts.get(target):
            tasks += [task for kept in self._reserved.values() for task in kept if task.target is target]
        for task in tasks:
            self.discard(task)

    def discard_reserved(self, client: object) -> None:
        """Close the connections that were kept for a client that has disconnected."""
        for task in list(self._reserved.get(client, ())):
            self.discard(task)

    def _remove(self, task: PooledConnection) -> bool:
        """Remove a connection from the pool, and return whether it was there."""
        client = task.reserved_for
        idle = task.target.idle if client is None else self._reserved.get(client, {})
        if idle.pop(task, None) is None:
            return False
        self.count -= 1
        if client is not None:
            self._reserved_counts[task.target] -= 1
            if not idle:
                del self._reserved[client]
        return True

    def _close_expired(self) -> None:
        oldest = self._loop.now - RESERVED_S
        for task in [task for kept in self._reserved.values() for task, since in kept.items() if since < oldest]:
            self.discard(task)
        self._reserved_counts = {target: count for target, count in self._reserved_counts.items() if count}
        oldest = self._loop.now - IDLE_S
        for target in self._targets:
            for task in [task for task, since in target.idle.items() if since < oldest]:
                self.discard(task)
        self._targets = {target for target in self._targets if target.idle}
        self._is_sweeping = bool(self.count)
        if self._is_sweeping:
            self._loop.call_later(SWEEP_S, self._close_expired)
