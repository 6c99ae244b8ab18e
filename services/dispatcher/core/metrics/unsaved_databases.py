"""Retains, in the leader's memory, the databases and other files that nodes found outside the volumes of their tasks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmbus.kit.messages.task_reports import DATABASES_MAX, HEARTBEAT_DATABASE_TASKS_MAX, UnsavedDatabases
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text
from swarmbus.kit.model.workloads.written_files import PATHS_MAX, WrittenFiles, is_copy_disabled, mark_superseded
from swarmbus.kit.state.state import StoreState


class UnsavedDatabaseReports:
    def __init__(self, state: StoreState) -> None:
        self._state = state
        self._by_node: dict[NodeId, dict[TaskId, tuple[str, ...]]] = {}
        self._files: dict[NodeId, dict[str, list[WrittenFiles]]] = {}

    def record(self, node: NodeId, results: Sequence[UnsavedDatabases], files: Sequence[WrittenFiles] = ()) -> None:
        """Replace a node's results. Only the databases of its own tasks are ever read."""
        self._by_node.pop(node, None)
        self._files.pop(node, None)
        for found in files[:HEARTBEAT_DATABASE_TASKS_MAX]:
            if found.id.replace("-", "").isalnum():  # Remedies contain the ID.
                self._files.setdefault(node, {}).setdefault(found.stack, []).append(
                    replace(found, paths=found.paths[:PATHS_MAX])
                )
        for each in results[:HEARTBEAT_DATABASE_TASKS_MAX]:
            paths = tuple(map(sanitize_status_text, each.paths[:DATABASES_MAX]))
            self._by_node.setdefault(node, {})[each.task_id] = paths

    def list_files(self, service: Service) -> Iterator[tuple[NodeId, WrittenFiles]]:
        """Yield the files of the running tasks of a service's stack, and those that nodes keep for that stack."""
        stack = get_stack_name(service)
        for node, by_stack in self._files.items() if stack and is_app_process(service.spec) else ():
            for files in by_stack.get(stack, ()):
                task = self._state.tasks.get(TaskId(files.id))
                if files.retained_at or (task is not None and task.node_id == node and not task.status.state.terminal):
                    yield node, files

    def locate_databases(self, service_id: ServiceId) -> dict[int, NodeId]:
        """Return the node of each slot's latest database outside a volume. Only a task on that node inherits it."""
        service = self._state.services.get(service_id) if self._files else None
        if service is None or not is_app_process(service.spec) or is_copy_disabled(service.spec.task):
            return {}
        stack = get_stack_name(service)
        found = (
            (not files.retained_at, files.retained_at, files.slot, node)
            for node, by_stack in self._files.items()
            for files in by_stack.get(stack, ())
            if files.service_name == service.name and files.is_restorable
            if mark_superseded(files, service).missing_databases
        )
        return {slot: node for _, _, slot, node in sorted(found)}

    def list_results(self, service: Service) -> Iterator[tuple[Task, tuple[str, ...]]]:
        """Yield the databases of the running tasks, and of the finished tasks of the service's current version."""
        if not self._by_node:
            return
        for task in self._state.tasks_of_service(service.id).values():
            paths = self._by_node.get(task.node_id or NodeId(""), {}).get(task.id)
            if paths and (task.spec_version == service.spec_version or task.status.state <= TaskState.RUNNING):
                yield task, paths
