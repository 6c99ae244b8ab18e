"""Sends task statuses and task output from the agent to the leader's dispatcher.

Statuses go through a queue that notifies waiters when it changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from swarmbus.agent.core.status_reports import StatusReportQueue
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.messages.method import Call, Empty
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.notifier import ChangeNotifier

RETRY_S = 0.2


class TaskStatusOutbox:
    """The queue of task statuses for the dispatcher, with a notification that fires when a status is added."""

    def __init__(self) -> None:
        self.reports = StatusReportQueue()
        self.changed = ChangeNotifier()

    def put(self, statuses: Iterable[tuple[TaskId, TaskStatus]]) -> None:
        for task_id, status in statuses:
            self.reports.put(task_id, status)
        self.changed.notify_all()


async def publish_output_with_retry[OutputT: Value](
    connection: Connection, method: Call[OutputT, Empty], output: OutputT, *, timeout_s: float
) -> None:
    """Send a task's output, retrying while the reader is slow. This applies backpressure instead of failing."""
    while True:
        try:
            await connection.call(method, output, timeout_s=timeout_s)
        except ResourceExhausted as error:
            await asyncio.sleep(error.details.retry_ms / 1000 or RETRY_S)
        else:
            return
