"""Maintains the metrics that count the store's objects, and updates them incrementally.

This module receives every batch of changes from the store's replica. When the replica resynchronizes, it delivers the
difference as a batch, so the counts always match the state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from swarmbus.kit.model.objects import Node, Object, Task
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.runtime.telemetry import metrics
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.store.replica import ChangeBatch

_TOTAL_GAUGES = {
    Table.SERVICE: metrics.MANAGER_SERVICES,
    Table.NETWORK: metrics.MANAGER_NETWORKS,
    Table.SECRET: metrics.MANAGER_SECRETS,
    Table.CONFIG: metrics.MANAGER_CONFIGS,
}


class StoreMetrics:
    def __init__(self) -> None:
        self._tasks: Counter[TaskState] = Counter()
        self._nodes: Counter[NodeState | None] = Counter()
        """Node counts by state. Archived nodes are counted under None."""
        self._others: Counter[Table] = Counter()
        self._update_gauges(set(Table))
        metrics.MANAGER_LEADER.set(0)

    def on_store_changes(self, batch: ChangeBatch, *, is_leader: bool) -> None:
        """Process a batch of changes. The leader also measures how long tasks take to start running."""
        tables = set()
        for event in batch.events:
            tables.add(event.table)
            if event.table is Table.TASK:
                _update_counts(self._tasks, event, _task_state)
                if is_leader and not batch.reset:
                    _observe_scheduling_delay(event)
            elif event.table is Table.NODE:
                _update_counts(self._nodes, event, _node_state)
            elif event.table in _TOTAL_GAUGES:
                self._others[event.table] += (event.new is not None) - (event.old is not None)
        self._update_gauges(tables)

    def _update_gauges(self, tables: set[Table]) -> None:
        if Table.TASK in tables:
            for state in TaskState:
                metrics.MANAGER_TASKS.set(self._tasks[state], state.name.lower())
        if Table.NODE in tables:
            for node_state in NodeState:
                metrics.MANAGER_NODES.set(self._nodes[node_state], node_state.name.lower())
            metrics.NODES_ARCHIVED.set(self._nodes[None])
        for table in tables & set(_TOTAL_GAUGES):
            _TOTAL_GAUGES[table].set(self._others[table])


def _update_counts(counts: Counter, event: ObjectChangeEvent, state_of: Callable[[Object], object]) -> None:  # type: ignore[type-arg]
    if event.old is not None:
        counts[state_of(event.old)] -= 1
    if event.new is not None:
        counts[state_of(event.new)] += 1


def _task_state(obj: Object) -> TaskState:
    assert isinstance(obj, Task)
    return obj.status.state


def _node_state(obj: Object) -> NodeState | None:
    assert isinstance(obj, Node)
    return None if obj.status.archived else obj.status.state


def _observe_scheduling_delay(event: ObjectChangeEvent) -> None:
    """Record the time from a task's creation until it was first observed running."""
    old, new = event.old, event.new
    if not isinstance(old, Task) or not isinstance(new, Task):
        return
    if old.status.state < TaskState.RUNNING and new.status.state is TaskState.RUNNING:
        metrics.SCHEDULING_DELAY.observe(max(0.0, new.meta.updated_at - new.meta.created_at))
