"""Handles the dispatcher's log requests: reads task logs through their drivers and publishes them in batches.

Each request has one ``_LogSubscription``. Backpressure: a subscription has at most one unacknowledged batch, and its
readers pause while ``LINES_WAITING_MAX`` lines are queued. Memory use is therefore bounded, even with a verbose task or
a slow dispatcher.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import aclosing

from msgspec.structs import replace

from swarmbus.agent.drivers.api import Line, SupportsLogs, TaskGone
from swarmbus.agent.shell.outbox import publish_output_with_retry
from swarmbus.agent.shell.tasks import TaskRunner
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages import logs
from swarmbus.kit.messages.logs import LogLine, LogOptions, LogRequest, PublishLogs
from swarmbus.kit.model.ids import NodeId, SubscriptionId, TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

LINES_WAITING_MAX = 2000
BATCH_LINES_MAX = 500
BATCH_BYTES_MAX = 256 << 10
PUBLISH_TIMEOUT_S = 10.0
SHUTDOWN_LINES_MAX = 200
"""Number of final log lines that are searched for output from before a task was stopped.

A task rarely writes more lines than this while it is stopping.
"""
SUBSCRIPTIONS_MAX = 64
"""Maximum number of concurrent log subscriptions on a node. Additional subscriptions are rejected with an error."""


class TaskLogPublisher:
    """The log subscriptions of one session with the dispatcher.

    The subscriptions close when the session does, and the dispatcher requests them again in the next session.
    """

    def __init__(self, *, connection: Connection, tasks: TaskRunner, node_id: NodeId, owner: TaskOwner) -> None:
        self._connection = connection
        self._tasks = tasks
        self._node_id = node_id
        self._owner = owner
        self._log = Log("logs")
        self._subscriptions: dict[SubscriptionId, _LogSubscription] = {}

    def handle_request(self, request: LogRequest) -> None:
        """Start a subscription, add tasks to it, or close it."""
        subscription = self._subscriptions.get(request.subscription_id)
        if request.closed:
            if subscription is not None:
                subscription.end()
        elif subscription is not None:
            subscription.add(request.task_ids)
        elif len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
            rejection = PublishLogs(
                subscription_id=request.subscription_id,
                done=True,
                error=f"the limit is {SUBSCRIPTIONS_MAX} log readers on this node",
            )
            self._owner.spawn(f"reject {request.subscription_id}", self._send_rejection(rejection))
        else:
            self._start_subscription(request)

    def _start_subscription(self, request: LogRequest) -> None:
        subscription = _LogSubscription(request, self._connection, self._tasks, self._node_id, self._owner)
        self._subscriptions[request.subscription_id] = subscription
        subscription.start(lambda: self._subscriptions.pop(request.subscription_id, None))

    async def _send_rejection(self, rejection: PublishLogs) -> None:
        try:
            await self._connection.call(logs.PUBLISH, rejection, timeout_s=PUBLISH_TIMEOUT_S)
        except SwarmError as error:
            self._log.debug(
                "failed to notify subscriber that its log request was rejected",
                subscription=rejection.subscription_id,
                reason=str(error),
            )


class _LogSubscription:
    """One client's subscription to the logs of a set of tasks."""

    def __init__(
        self, request: LogRequest, connection: Connection, tasks: TaskRunner, node_id: NodeId, owner: TaskOwner
    ) -> None:
        self._id = request.subscription_id
        self._options = request.options
        self._connection = connection
        self._tasks = tasks
        self._node_id = node_id
        self._owner = owner
        self._log = Log("logs", subscription=self._id)
        self._lines: deque[LogLine] = deque()
        self._errors: list[str] = []
        self._readers: dict[TaskId, asyncio.Task[None]] = {}
        self._unread: set[TaskId] = set()
        self._changed = asyncio.Condition()
        self._publisher: asyncio.Task[None] | None = None
        self.add(request.task_ids)

    def start(self, ended: Callable[[], object]) -> None:
        """Start publishing. ``ended`` is called when the subscription finishes."""
        self._publisher = self._owner.spawn(f"publish {self._id}", self._publish_batches())
        self._publisher.add_done_callback(lambda _: ended())

    def add(self, task_ids: tuple[TaskId, ...]) -> None:
        for task_id in task_ids:
            if task_id not in self._readers:
                self._unread.add(task_id)
                self._readers[task_id] = self._owner.spawn(f"read {self._id} {task_id}", self._read_task_log(task_id))

    def end(self) -> None:
        for reader in self._readers.values():
            reader.cancel()
        if self._publisher is not None:
            self._publisher.cancel()

    async def _read_task_log(self, task_id: TaskId) -> None:
        try:
            await self._read_lines(task_id)
        except (SwarmError, OSError) as error:
            self._errors.append(f"task {task_id}: {error}")
        except Exception as error:  # noqa: BLE001 - a driver bug must end only this log stream, not the node
            self._log.crash("driver crashed", error, task=task_id)
            self._errors.append(f"task {task_id}: its driver crashed")
        async with self._changed:
            self._unread.discard(task_id)
            self._changed.notify_all()

    async def _read_lines(self, task_id: TaskId) -> None:
        found = self._tasks.find(task_id)
        if found is None or (found[1] < TaskState.STARTING and not self._options.follow):
            return
        task = found[0]
        try:
            controller = await self._tasks.controller(task_id)
        except TaskGone:  # The task was replaced before it started, so it has no log to read.
            return
        if not isinstance(controller, SupportsLogs):
            self._errors.append(f"task {task_id}: its driver does not support logs")
            return

        def add_task_metadata(line: Line) -> LogLine:
            return LogLine(
                task_id=task_id,
                node_id=self._node_id,
                service_id=task.service_id,
                slot=task.slot,
                timestamp=line.timestamp,
                stream=line.stream,
                data=line.data,
                unfinished=line.unfinished,
            )

        stopped_at = self._tasks.get_stop_time(task_id) if self._options.before_stop else 0.0
        if stopped_at:
            self._lines.extend(
                map(add_task_metadata, await _read_tail_before_time(stopped_at, controller, self._options))
            )
            return
        async with aclosing(controller.logs(self._options)) as batches:
            async for batch in batches:
                async with self._changed:
                    await self._changed.wait_for(lambda: len(self._lines) < LINES_WAITING_MAX)
                    self._lines.extend(map(add_task_metadata, batch))
                    self._changed.notify_all()

    async def _publish_batches(self) -> None:
        """Send lines one batch at a time, until all are read or the subscriber is gone."""
        try:
            while True:
                async with self._changed:
                    await self._changed.wait_for(lambda: self._lines or self._are_all_logs_read())
                    batch = self._next_batch()
                    done = not self._lines and self._are_all_logs_read()
                    self._changed.notify_all()
                error = "; ".join(self._errors) if done else ""
                message = PublishLogs(subscription_id=self._id, lines=batch, done=done, error=error)
                await publish_output_with_retry(self._connection, logs.PUBLISH, message, timeout_s=PUBLISH_TIMEOUT_S)
                if done:
                    return
        except NotFound:
            self._log.debug("log subscriber disconnected")
        except SwarmError as error:
            self._log.warning("failed to deliver logs", reason=str(error))
        finally:
            for reader in self._readers.values():
                reader.cancel()

    def _are_all_logs_read(self) -> bool:
        """Return whether the logs of all of the subscription's tasks have been read to the end.

        This is never true with ``follow``, because more tasks can be added to the subscription.
        """
        return not self._unread and not self._options.follow

    def _next_batch(self) -> tuple[LogLine, ...]:
        batch: list[LogLine] = []
        size = 0
        while self._lines and len(batch) < BATCH_LINES_MAX and size < BATCH_BYTES_MAX:
            line = self._lines.popleft()
            batch.append(line)
            size += len(line.data)
        return tuple(batch)


async def _read_tail_before_time(cutoff: float, controller: SupportsLogs, options: LogOptions) -> tuple[Line, ...]:
    """Return the last lines that were written before a given time, or the last lines overall if there are none."""
    limit = max(0, options.tail)
    before, last = deque[Line](maxlen=limit), deque[Line](maxlen=limit)
    wanted = replace(options, tail=SHUTDOWN_LINES_MAX, follow=False, before_stop=False)
    async with aclosing(controller.logs(wanted)) as batches:
        async for batch in batches:
            before.extend(line for line in batch if line.timestamp < cutoff)
            last.extend(batch)
    return tuple(before or last)
