"""The client API for tasks. A ``ref`` is an ID or a unique ID prefix."""

from __future__ import annotations

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.messages import control
from swarmbus.kit.model.objects import Task


class Tasks:
    """Lists, counts, and removes tasks. Available as ``client.tasks``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, control.GET_TASK, lambda reply: reply.task)

    async def get(self, ref: str, *, stale: bool = False) -> control.TaskReply:
        """Return one task with its template. Raises NotFound."""
        return await self._connection.call(control.GET_TASK, control.GetRequest(ref=ref, stale=stale))

    async def list(self, filters: control.Filters = control.Filters(), *, stale: bool = False) -> tuple[Task, ...]:
        """Return tasks sorted by service and slot, with each slot's newest task first.

        >>> service = await client.services.get("web")  # doctest: +SKIP
        >>> await client.tasks.list(Filters(service_ids=(service.id,)))  # doctest: +SKIP
        """
        request = control.ListRequest(filters=filters, stale=stale, bare=True)
        return (await self._connection.call(control.LIST_TASKS, request)).tasks

    async def list_with_specs(
        self, filters: control.Filters = control.Filters(), *, stale: bool = False, limit: int = 0
    ) -> control.TaskList:
        """Return tasks and their templates.

        With ``limit``, return at most that many, starting with tasks that should be running but aren't.
        """
        request = control.ListRequest(filters=filters, stale=stale, most=limit)
        return await self._connection.call(control.LIST_TASKS, request)

    async def counts(self, *, stale: bool = False) -> tuple[control.TaskCount, ...]:
        """Return task counts by service and observed state."""
        return (await self._connection.call(control.COUNT_TASKS, control.CountTasksRequest(stale=stale))).counts

    async def remove(self, ref: str) -> Task:
        """Delete a task in any state and return its last state. Its service starts a replacement."""
        return await self._all.remove(ref, control.REMOVE_TASK, lambda task: control.RemoveTaskRequest(task_id=task.id))
