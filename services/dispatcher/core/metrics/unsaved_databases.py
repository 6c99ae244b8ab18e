"""Retains, in the leader's memory, the SQLite databases that nodes found outside the volumes of their tasks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmbus.kit.messages.task_reports import DATABASES_MAX, HEARTBEAT_DATABASE_TASKS_MAX, UnsavedDatabases
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text
from swarmbus.kit.state.state import StoreState


class UnsavedDatabaseReports:
    def __init__(self, state: StoreState) -> None:
        self._state = state
        self._by_node: dict[NodeId, dict[TaskId, tuple[str, ...]]] = {}

    def record(self, node: NodeId, results: Sequence[UnsavedDatabases]) -> None:
        """Replace a node's results. Only those about its own tasks are ever read."""
        self._by_node.pop(node, None)
        for each in results[:HEARTBEAT_DATABASE_TASKS_MAX]:
            paths = tuple(map(sanitize_status_text, each.paths[:DATABASES_MAX]))
            self._by_node.setdefault(node, {})[each.task_id] = paths

    def list_results(self, service: Service) -> Iterator[tuple[Task, tuple[str, ...]]]:
        """Yield the databases of the running tasks, and of the finished tasks of the service's current version."""
        if not self._by_node:
            return
        for task in self._state.tasks_of_service(service.id).values():
            paths = self._by_node.get(task.node_id or NodeId(""), {}).get(task.id)
            if paths and (task.spec_version == service.spec_version or task.status.state <= TaskState.RUNNING):
                yield task, paths
