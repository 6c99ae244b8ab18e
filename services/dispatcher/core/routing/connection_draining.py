"""Drains connections from a task: every gateway stops routing new connections to the task before it is stopped.

For node draining, see ``core/orchestrator/restart.py`` and ``global_mode.py`` instead.

When a task is shut down, the store records its new desired state immediately, and the next route table marks it as
draining. Each version of the route table has a number, called its epoch. This module holds the task, which means that
it withholds the new desired state from the task's agent.

The task is released when every live gateway has acknowledged that route table, or after ``ACK_TIMEOUT_S``. A port can
allow extra time for open connections to finish (``get_drain_timeout_s``). After a leader change, gateways have up to
``LEADER_DISCOVERY_S`` to connect to the new leader. Both times are longer in a large cluster (see ``base/pacing.py``).

Scaling in, canary releases, and start-first node drains stop healthy tasks under load, so these tasks get at least
``MINIMUM_DRAIN_S``, whatever their ports specify. A new leader derives this from the task, and starts the time again.

Invariants:

- A held task appears to its agent with the desired state RUNNING.
- Each leader numbers its tables from zero, and managers forward a late acknowledgment to the new leader. So an
  acknowledgment counts only if the gateway has connected to this leader, and this leader has published that epoch.
  It doesn't name its leader, so a late one that meets both conditions still counts.
- No task is held for longer than these timeouts plus its ``get_drain_timeout_s``.
- A gateway that disconnected recently must still acknowledge. Its data plane, the processes that forward traffic, keeps
  running and using the last route table. While its node restarts, a task that has time to drain uses that time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.pacing import ACKS_PER_S, RECONNECTS_PER_S
from swarmbus.dispatcher.core.local_volumes.affinity import starts_first
from swarmbus.dispatcher.core.orchestrator.update_progress import get_active_update_config
from swarmbus.dispatcher.core.tasks.lifecycle import CANARY_ENDED_REASON, DRAINED_REASON, IDLE_REASON
from swarmbus.kit.messages.routes import PROBLEMS_MAX, AckRoutes, PortProblem
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState

ACK_TIMEOUT_S = 3.0
LEADER_DISCOVERY_S = 10.0
"""How long to wait for gateways to connect after a leader change.

A busy node takes several seconds to find the new leader. Until then, its gateway uses the previous leader's route
table.
"""
MINIMUM_DRAIN_S = 30.0
START_FIRST_DRAIN_S = 2.0
"""The minimum for a start-first service's other stops, such as in an update.

On its stop signal, a server such as gunicorn resets the connections that it hasn't accepted yet. The time is short,
because an idle TCP connection uses all of it.
"""
NO_EPOCH = -1


def get_minimum_drain_s(service: Service | None, task: Task) -> float:
    """Return the minimum time for a stopping task's requests to finish, even if its ports specify a shorter time."""
    if service is None or not isinstance(service.spec.mode, Replicated):
        return 0.0
    # A database's clients pool their connections and never close them, so the wait would only prolong its outage.
    if is_retained(service.spec.annotations) and service.spec.mode.replicas == 0:
        return 0.0
    is_scaled_in = task.desired_state is TaskState.REMOVE or task.reason == IDLE_REASON
    is_released_by_canary = task.reason == CANARY_ENDED_REASON or bool(service.spec.update.canary)
    if is_scaled_in or is_released_by_canary or task.reason == DRAINED_REASON:
        return MINIMUM_DRAIN_S
    return START_FIRST_DRAIN_S if starts_first(service.spec, get_active_update_config(service)) else 0.0


def cancels_minimum_drain(old: Service, new: Service | None) -> bool:
    """Return whether a change removes a service, or restarts it after a user scaled it to zero.

    The new tasks wait for the old ones in their slots, so one idle TCP connection would otherwise prolong the outage.
    """
    if new is None:
        return True
    return old.spec.mode == Replicated(replicas=0) and new.spec.mode != old.spec.mode


class _GatewayDrainState(Struct):
    streams: int = 0
    epoch: int = NO_EPOCH
    """The newest route table version that the gateway has acknowledged to this leader."""
    expires_at: float | None = None
    """When to stop waiting for this gateway's acknowledgments if it doesn't reconnect. None while it is connected."""
    is_restarting: bool = False
    """True from when the node is seen restarting until its gateway acknowledges a table."""
    is_expected: bool = False
    """Whether the gateway has yet to connect to this leader."""
    connections: dict[str, int] = field(default_factory=dict)
    problems: tuple[PortProblem, ...] = ()


class _DeferredShutdown(Struct):
    until: float
    """The deadline for acknowledgments. Gateways get more time after a leader change."""
    drain_s: float
    epoch: int | None = None
    """The first route table version that marks the task as draining, or None until that version is published."""
    acknowledged_at: float | None = None
    """When open connections started to use ``drain_s``. None until all gateways have acknowledged."""


class ConnectionDraining:
    """Tracks the tasks whose shutdown is withheld from their agents. Times are in seconds on the leader's clock."""

    def __init__(self, is_restarting: Callable[[NodeId], bool] = lambda _node: False) -> None:
        self._is_restarting = is_restarting
        self._gateways: dict[NodeId, _GatewayDrainState] = {}
        self._silent_streams: dict[NodeId, int] = {}
        """The number of open streams of each node that is down."""
        self.confirmed_epochs: dict[NodeId, int] = {}
        """The newest table that each gateway has acknowledged. It includes those that tasks no longer wait for."""
        self._held: dict[TaskId, _DeferredShutdown] = {}
        self.delivered_at = float("-inf")
        """When a large cluster's gateways will have been sent the last table. Their time to acknowledge starts then."""
        self._discovery_deadline = 0.0
        """The time by which every gateway should have connected to this leader, and applied its first table."""

    @property
    def _ack_timeout_s(self) -> float:
        return max(ACK_TIMEOUT_S, len(self._gateways) / ACKS_PER_S)

    # -- gateways

    def expect_gateways(self, nodes: Sequence[NodeId], now: float) -> None:
        """Wait for these nodes' gateways to connect, because they may still use an earlier leader's table."""
        if nodes:
            self._discovery_deadline = now + max(LEADER_DISCOVERY_S, len(nodes) / RECONNECTS_PER_S)
        for node in nodes:
            self._gateways[node] = _GatewayDrainState(expires_at=self._discovery_deadline, is_expected=True)
            self.confirmed_epochs.setdefault(node, NO_EPOCH)

    def get_expected_until(self, node: NodeId) -> float:
        """Return until when this leader waits for a gateway's first connection, or 0 if it doesn't."""
        gateway = self._gateways.get(node)
        return (gateway.expires_at or 0.0) if gateway is not None and gateway.is_expected else 0.0

    def on_gateway_connected(self, node: NodeId, turn_at: float | None = None) -> None:
        """Record that a gateway opened a route stream. ``turn_at`` is when it gets its table, if it has to wait.

        Which route table it uses is unknown until it acknowledges one from this leader.
        """
        gateway = self._gateways.setdefault(node, _GatewayDrainState(streams=self._silent_streams.pop(node, 0)))
        if gateway.is_expected and turn_at is not None:
            self._discovery_deadline = max(self._discovery_deadline, turn_at + self._ack_timeout_s)
        gateway.is_expected = False
        gateway.streams += 1
        gateway.epoch = NO_EPOCH
        gateway.expires_at = None
        self.confirmed_epochs.setdefault(node, NO_EPOCH)

    def on_gateway_disconnected(self, node: NodeId, now: float) -> None:
        """Record that a gateway's stream closed."""
        if (streams := self._silent_streams.pop(node, 0)) > 1:
            self._silent_streams[node] = streams - 1
        gateway = self._gateways.get(node)
        if gateway is not None:
            gateway.streams -= 1
            if gateway.streams <= 0:
                gateway.streams, gateway.expires_at = 0, now + self._ack_timeout_s

    def remove_gateway(self, node: NodeId) -> None:
        """Stop waiting for the gateway of a node that is down or was removed, until it acknowledges a table again."""
        if (gateway := self._gateways.pop(node, None)) is not None and gateway.streams:
            self._silent_streams[node] = gateway.streams

    def restore_gateway(self, node: NodeId) -> None:
        """Wait again for the gateway of a node that was down, if its stream has stayed open."""
        if streams := self._silent_streams.pop(node, 0):
            self._gateways[node] = _GatewayDrainState(streams=streams)

    def record_route_table_ack(self, node: NodeId, ack: AckRoutes) -> None:
        """Record that a gateway applied a table, and the connection counts of its draining tasks."""
        gateway = self._gateways.get(node)
        if gateway is not None:
            if not gateway.is_expected:  # Otherwise, it has no table from this leader yet.
                gateway.epoch, gateway.is_restarting = max(gateway.epoch, ack.epoch), False
                self.confirmed_epochs[node] = gateway.epoch
            gateway.connections = {task: count for task, count in ack.connections.items() if count}
            gateway.problems = ack.problems[:PROBLEMS_MAX]

    def get_port_problems(self) -> dict[NodeId, Sequence[PortProblem]]:
        """Return the port problems that each gateway last reported."""
        return {node: gateway.problems for node, gateway in self._gateways.items() if gateway.problems}

    # -- tasks

    def defer_task_shutdown(self, task: TaskId, now: float, drain_s: float = 0.0) -> None:
        """Withhold a task's shutdown from its agent until the gateways have acknowledged it. Idempotent."""
        if task not in self._held:
            self._held[task] = _DeferredShutdown(
                until=max(now, self.delivered_at) + self._ack_timeout_s, drain_s=drain_s
            )

    def shorten_drain(self, task: TaskId, drain_s: float) -> None:
        """Limit the time that a held task's connections have to finish."""
        if (held := self._held.get(task)) is not None:
            held.drain_s = min(held.drain_s, drain_s)

    def remove_task(self, task: TaskId) -> None:
        """Stop holding a task that has terminated or was deleted."""
        self._held.pop(task, None)

    def on_route_table_published(self, epoch: int) -> None:
        """Record that the route table version ``epoch`` marks all currently held tasks as draining, or omits them."""
        for held in self._held.values():
            if held.epoch is None:
                held.epoch, held.until = epoch, max(held.until, self.delivered_at + self._ack_timeout_s)

    @property
    def holds_tasks(self) -> bool:
        return bool(self._held)

    def is_shutdown_deferred(self, task: TaskId) -> bool:
        return task in self._held

    def get_task_for_agent(self, task: Task) -> Task:
        """Return the task as its agent should see it. While the task is held, its desired state appears as RUNNING."""
        if task.id not in self._held or task.desired_state <= TaskState.RUNNING:
            return task
        return replace(task, desired_state=TaskState.RUNNING)

    def release_drained_tasks(self, now: float) -> tuple[TaskId, ...]:
        """Release and return the tasks whose agents can now be notified."""
        if not self._held:
            return ()
        min_epoch = self._min_acknowledged_epoch(now)
        gateways = self._gateways.values()
        is_any_restarting = any(gateway.is_restarting for gateway in gateways)
        in_use = {*gateway.connections for gateway in gateways}
        free = tuple(
            task
            for task, held in self._held.items()
            if self._can_release(held, min_epoch, now, is_in_use=is_any_restarting or task in in_use)
        )
        for task in free:
            del self._held[task]
        return free

    def next_release_time(self) -> float | None:
        """Return the next time at which ``release_drained_tasks`` may return tasks without further input."""
        if not self._held:
            return None
        ends = [
            self._ack_deadline(held) if held.acknowledged_at is None else held.acknowledged_at + held.drain_s
            for held in self._held.values()
        ]
        ends += [gateway.expires_at for gateway in self._gateways.values() if gateway.expires_at is not None]
        return min(ends)

    def _ack_deadline(self, held: _DeferredShutdown) -> float:
        """Return when a task is released even if some gateways haven't acknowledged."""
        return max(held.until, self._discovery_deadline)

    def _min_acknowledged_epoch(self, now: float) -> float:
        """Return the oldest route table version that any gateway may still be using.

        Gateways that didn't reconnect in time are removed first, unless their node is restarting.
        """
        for node, gateway in self._gateways.items():
            if gateway.expires_at is not None and self._is_restarting(node):
                gateway.expires_at, gateway.is_restarting = now + LEADER_DISCOVERY_S, True
        away = [node for node, g in self._gateways.items() if g.expires_at is not None and now >= g.expires_at]
        for node in away:
            del self._gateways[node]
        return min((gateway.epoch for gateway in self._gateways.values()), default=float("inf"))

    def _can_release(self, held: _DeferredShutdown, min_epoch: float, now: float, *, is_in_use: bool) -> bool:
        if held.acknowledged_at is None:
            acknowledged = held.epoch is not None and held.epoch <= min_epoch
            if not acknowledged and now < self._ack_deadline(held):
                return False
            held.acknowledged_at = now
        is_overdue = now >= held.acknowledged_at + held.drain_s
        return is_overdue or not is_in_use
