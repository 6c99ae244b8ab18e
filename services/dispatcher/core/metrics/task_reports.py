"""Retains the latest result of each task's status command in the leader's memory.

Invariants:

- A result is accepted only from the task's node, and only if the task has a status command. It is sanitized again here.
- There is at most one result per unfinished task.
- A node's clock is never compared with the leader's. Nodes report durations.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_service
from swarmbus.kit.messages.task_reports import (
    HEARTBEAT_RESULTS_MAX,
    OUT_OF_MEMORY_S,
    MemoryKills,
    StatusResult,
    TaskReport,
    TaskReportsReply,
    TaskReportsRequest,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.task_reports import (
    InvalidStatusReport,
    get_status_command,
    sanitize_status_report,
    sanitize_status_text,
)
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.view import get_task_node, get_task_spec

FAILING, STALE = ":failing", ":stale"
"""The keys in ``ReceivedResult.since`` that aren't warnings. No warning's code has a colon."""


class ReceivedResult(FrozenStruct):
    result: StatusResult
    written_at: float
    """When the report was written, by the leader's clock."""
    since: dict[str, float]
    """When this leader first received each current problem, by the warning's code, ``FAILING``, or ``STALE``."""


class ReceivedKills(Struct, frozen=True):
    count: int
    since: float
    received_at: float


class TaskReports:
    """The results of one leadership term."""

    def __init__(self, state: StoreState) -> None:
        self._state = state
        self._results: dict[ServiceId, dict[TaskId, ReceivedResult]] = {}
        self._memory_kills: dict[NodeId, dict[TaskId, ReceivedKills]] = {}

    def record_memory_kills(self, node: NodeId, results: Sequence[MemoryKills], now: float) -> None:
        """Replace a node's results. Only those about its own tasks are ever read."""
        earlier = self._memory_kills.pop(node, {})
        for each in results[:HEARTBEAT_RESULTS_MAX]:
            if each.count > 0 and 0 <= each.age_s <= now:
                since = earlier[each.task_id].since if each.task_id in earlier else now - each.age_s
                self._memory_kills.setdefault(node, {})[each.task_id] = ReceivedKills(each.count, since, now)

    def list_memory_kills(self, service_id: ServiceId, now: float) -> Iterator[ReceivedKills]:
        """Yield the results of running tasks. They expire, because a disconnected node can't withdraw them."""
        for task in self._state.tasks_of_service(service_id).values() if self._memory_kills else ():
            kills = self._memory_kills.get(task.node_id or NodeId(""), {}).get(task.id)
            if kills is not None and _is_serving(task) and now - kills.received_at <= OUT_OF_MEMORY_S:
                yield kills

    def record_results(self, node: NodeId, results: Sequence[StatusResult], now: float) -> None:
        for result in results[:HEARTBEAT_RESULTS_MAX]:
            task = self._state.tasks.get(result.task_id)
            if task is not None and task.node_id == node and has_status_command(self._state, task):
                by_task = self._results.setdefault(task.service_id, {})
                by_task[task.id] = _receive_result(_sanitize_result(result), by_task.get(task.id), now)

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        obj = event.object
        if isinstance(obj, Task):
            by_task = self._results.get(obj.service_id)
            if by_task is not None and (event.new is None or not _is_serving(obj)):
                by_task.pop(obj.id, None)
                if not by_task:
                    del self._results[obj.service_id]
        elif event.new is None:
            self._memory_kills.pop(NodeId(obj.id), None)

    def list_results(self, service_id: ServiceId) -> list[tuple[Task, ReceivedResult]]:
        """Return the results of a service's tasks, by slot."""
        found = (
            (task, received)
            for task_id, received in self._results.get(service_id, {}).items()
            if (task := self._state.tasks.get(task_id)) is not None and _is_serving(task)
        )
        return sorted(found, key=lambda each: (each[0].slot, each[0].node_id or "", each[0].id))

    def query(self, request: TaskReportsRequest, now: float) -> Iterator[TaskReportsReply]:
        """Yield the reply to ``control.task_reports`` in parts. Raises NotFound."""
        state = self._state
        if request.services:
            services = {service.id: service for service in (find_service(state, ref) for ref in request.services)}
        else:
            services = {each: state.services[each] for each in sorted(self._results) if each in state.services}
        yield TaskReportsReply()
        for service in services.values():
            for report in self.list_reports(service, now):
                yield TaskReportsReply(reports=(report,))

    def list_reports(self, service: Service, now: float) -> Iterator[TaskReport]:
        for task, received in self.list_results(service.id):
            result, node = received.result, get_task_node(self._state, task)
            if result.report is None or node is None:
                continue
            is_down = node.status.state not in {NodeState.READY, NodeState.UNKNOWN}
            yield TaskReport(
                service_id=service.id,
                service_name=service.name,
                task_id=task.id,
                node_id=node.id,
                report=result.report,
                age_s=max(0.0, now - received.written_at),
                is_stale=result.is_stale or bool(result.error) or is_down,
            )


def has_status_command(state: StoreState, task: Task) -> bool:
    """Return whether a task has a status command, and is neither stopped nor stopping."""
    template = get_task_spec(state, task)
    return _is_serving(task) and template is not None and bool(get_status_command(template.task))


def _is_serving(task: Task) -> bool:
    return task.status.state <= TaskState.RUNNING and is_task_active(task)


def _sanitize_result(result: StatusResult) -> StatusResult:
    try:
        report = None if result.report is None else sanitize_status_report(result.report)
    except InvalidStatusReport as error:
        return StatusResult(task_id=result.task_id, error=f"the report is invalid: {error}")
    return replace(result, report=report, error=sanitize_status_text(result.error))


def _receive_result(result: StatusResult, previous: ReceivedResult | None, now: float) -> ReceivedResult:
    written_at = now - max(0.0, result.age_s)
    if result.report is None and previous is not None:
        # An agent that has restarted no longer has the last valid report, whose warnings aren't resolved.
        result, written_at = replace(result, report=previous.result.report), previous.written_at
    keys = [] if result.report is None else [warning.code for warning in result.report.warnings]
    if result.error:
        keys.append(FAILING)
    if result.is_stale:
        keys.append(STALE)
    earlier = {} if previous is None else previous.since
    return ReceivedResult(result=result, written_at=written_at, since={key: earlier.get(key, now) for key in keys})
