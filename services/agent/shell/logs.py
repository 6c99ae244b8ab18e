"""Handles the dispatcher's log requests: reads the logs of current and removed tasks, and publishes them in batches.

Each request has one ``_LogSubscription``. Backpressure: a subscription has at most one unacknowledged batch, and its
readers pause while ``LINES_WAITING_MAX`` lines are queued. Memory use is therefore bounded, even with a verbose task or
a slow dispatcher.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from operator import itemgetter
from pathlib import Path

from msgspec.structs import replace

from swarmbus.agent.core.log_retention import LogSource, find_matching_refs
from swarmbus.agent.drivers.api import Line
from swarmbus.agent.shell.log_reading import Batches, read_matching_lines, read_task_log
from swarmbus.agent.shell.outbox import publish_output_with_retry
from swarmbus.agent.shell.request_log import read_request_log
from swarmbus.agent.shell.tasks import TaskRunner
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages import logs
from swarmbus.kit.messages.logs import (
    LogLine,
    LogOptions,
    LogRequest,
    PublishLogs,
    RemovedLogSearch,
    parse_request_source,
)
from swarmbus.kit.model.ids import NodeId, SubscriptionId, TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.line_pattern import LinePattern, SlowPattern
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
ASSIGNMENT_CHECK_INTERVAL_S = 0.2
ASSIGNMENT_CHECKS_MAX = 300
SUBSCRIPTIONS_MAX = 256
"""Maximum number of concurrent log subscriptions on a node. Additional subscriptions are rejected with an error."""


class TaskLogPublisher:
    """The log subscriptions of one session with the dispatcher.

    The subscriptions close when the session does, and the dispatcher requests them again in the next session.
    """

    def __init__(
        self, *, connection: Connection, tasks: TaskRunner, node_id: NodeId, owner: TaskOwner, access_log: Path
    ) -> None:
        self._access_log = access_log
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
            subscription.add(request)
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
        subscription = _LogSubscription(
            request, self._connection, self._tasks, self._node_id, self._owner, self._access_log
        )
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
        self,
        request: LogRequest,
        connection: Connection,
        tasks: TaskRunner,
        node_id: NodeId,
        owner: TaskOwner,
        access_log: Path,
    ) -> None:
        self._access_log = access_log
        self._id = request.subscription_id
        self._options = request.options
        self._connection = connection
        self._tasks = tasks
        self._node_id = node_id
        self._owner = owner
        self._log = Log("logs", subscription=self._id)
        self._lines: deque[LogLine] = deque()
        self._errors: list[str] = []
        self._pattern = LinePattern(request.options.grep) if request.options.grep else None
        self._is_pattern_slow = False
        self._found_refs: set[str] = set()
        self._readers: dict[str, asyncio.Task[None]] = {}
        self._started: set[str] = set()
        self._changed = asyncio.Condition()
        self._publisher: asyncio.Task[None] | None = None
        self.add(request)

    def start(self, ended: Callable[[], object]) -> None:
        """Start publishing. ``ended`` is called when the subscription finishes."""
        self._publisher = self._owner.spawn(f"publish {self._id}", self._publish_batches())
        self._publisher.add_done_callback(lambda _: ended())

    def add(self, request: LogRequest) -> None:
        for task_id in request.task_ids:
            self._start_reader(task_id, partial(self._read_listed_task, task_id, request.options))
        if request.search is not None:
            self._start_reader("removed", partial(self._read_removed_tasks, request.search))

    def end(self) -> None:
        for reader in self._readers.values():
            reader.cancel()
        if self._publisher is not None:
            self._publisher.cancel()

    def _start_reader(self, name: str, read: Callable[[], Awaitable[None]]) -> None:
        if name not in self._started:
            self._started.add(name)
            self._readers[name] = self._owner.spawn(f"read {self._id} {name}", self._run_reader(name, read))

    async def _run_reader(self, name: str, read: Callable[[], Awaitable[None]]) -> None:
        await read()
        async with self._changed:
            del self._readers[name]
            self._changed.notify_all()

    async def _read_listed_task(self, task_id: TaskId, options: LogOptions) -> None:
        if options.requests:
            await self._read_task(
                LogSource(task_id=task_id, service_id=parse_request_source(task_id), service_name=""), options
            )
            return
        archive = self._tasks.log_archive
        # Wait briefly for an unknown task. A log request for a new task can arrive before the task's assignment, which
        # the dispatcher sends on another stream.
        for _ in range(ASSIGNMENT_CHECKS_MAX):
            entry = self._tasks.entries.get(task_id)
            source = archive.find_source(task_id) if entry is None else archive.describe_source(entry.task, entry.spec)
            if source is not None:
                await self._read_task(replace(source, stack=""), options)
            if source is not None or not options.follow:
                return
            await asyncio.sleep(ASSIGNMENT_CHECK_INTERVAL_S)

    async def _read_removed_tasks(self, search: RemovedLogSearch) -> None:
        """Read the removed tasks, newest first. With a tail, skip those that can't have any of the last lines."""
        tail = self._options.grep_tail if self._pattern else self._options.tail
        newest: list[float] = []
        for source, last_at in self._find_removed_tasks(search):
            if last_at < self._options.since or (0 <= tail <= len(newest) and (not tail or last_at < newest[-1])):
                break
            timestamps: list[float] | None = None if tail < 0 else []
            await self._read_task(source, self._options, timestamps)
            newest = sorted((*newest, *(timestamps or ())), reverse=True)[:tail]

    def _find_removed_tasks(self, search: RemovedLogSearch) -> list[tuple[LogSource, float]]:
        """Return the selected tasks with the times of their last lines, newest first."""
        archive = self._tasks.log_archive
        known = {source.task_id: (source, last_at) for source, last_at in archive.list_tasks()}
        for entry in self._tasks.entries.values():
            # Include tasks that the cluster has removed but this node hasn't yet. Exclude the active tasks of a
            # selected service or node, because the dispatcher requests those itself.
            is_active = entry.task.desired_state < TaskState.SHUTDOWN and not entry.machine.status.state.terminal
            is_requested = is_active and (search.everything or entry.task.service_id in search.service_ids)
            if entry.machine.handle is not None and not is_requested:
                known[entry.task.id] = archive.describe_source(entry.task, entry.spec), math.inf
        excluded = frozenset(search.except_tasks)
        selected: list[tuple[LogSource, float]] = []
        for source, last_at in known.values():
            if source.task_id not in excluded and (refs := find_matching_refs(search, source)) is not None:
                self._found_refs.update(refs)
                selected.append((source, last_at))
        return sorted(selected, key=itemgetter(1), reverse=True)

    async def _read_task(self, source: LogSource, options: LogOptions, timestamps: list[float] | None = None) -> None:
        """Queue a task's lines for publishing, and add their times to ``timestamps``."""
        try:
            async with aclosing(self._open_log(source.task_id, options)) as batches:
                async for batch in batches:
                    if timestamps is not None:
                        timestamps += (line.timestamp for line in batch if not line.unfinished)
                    async with self._changed:
                        await self._changed.wait_for(lambda: len(self._lines) < LINES_WAITING_MAX)
                        self._lines.extend(self._add_task_metadata(source, line) for line in batch)
                        self._changed.notify_all()
        except SlowPattern:
            async with self._changed:
                self._is_pattern_slow = True
                self._changed.notify_all()
        except (SwarmError, OSError) as error:
            self._errors.append(f"task {source.task_id}: {error}")
        except Exception as error:  # noqa: BLE001 - a driver bug must end only this log stream, not the node
            self._log.crash("driver crashed", error, task=source.task_id)
            self._errors.append(f"task {source.task_id}: its driver crashed")

    def _open_log(self, task_id: TaskId, options: LogOptions) -> Batches:
        read = partial(read_task_log, self._tasks, task_id)
        if options.requests:
            read = partial(read_request_log, self._access_log, parse_request_source(task_id))
        entry = self._tasks.entries.get(task_id)
        if self._pattern is not None:
            return read_matching_lines(read, options, self._pattern)
        if options.before_stop and entry is not None and entry.stopped_at:
            return _read_tail_before_time(entry.stopped_at, read, options)
        return read(options)

    def _add_task_metadata(self, source: LogSource, line: Line) -> LogLine:
        return LogLine(
            task_id=source.task_id,
            node_id=self._node_id,
            service_id=source.service_id,
            slot=source.slot,
            timestamp=line.timestamp,
            stream=line.stream,
            data=line.data,
            unfinished=line.unfinished,
            service_name=source.service_name,
            stack=source.stack,
        )

    async def _publish_batches(self) -> None:
        """Send lines one batch at a time, until all are read or the subscriber is gone."""
        try:
            while True:
                async with self._changed:
                    await self._changed.wait_for(lambda: self._lines or self._are_all_logs_read())
                    batch = self._next_batch()
                    done = not self._lines and self._are_all_logs_read()
                    self._changed.notify_all()
                message = PublishLogs(
                    subscription_id=self._id,
                    lines=batch,
                    done=done,
                    error="; ".join(self._errors) if done else "",
                    found_refs=tuple(sorted(self._found_refs)) if done else (),
                    is_pattern_slow=self._is_pattern_slow,
                )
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
            if self._pattern is not None:
                await self._pattern.aclose()

    def _are_all_logs_read(self) -> bool:
        """Return whether the logs of all of the subscription's tasks have been read to the end.

        With ``follow``, more tasks can be added to the subscription, so it finishes only if its pattern is too slow.
        """
        return self._is_pattern_slow or (not self._readers and not self._options.follow)

    def _next_batch(self) -> tuple[LogLine, ...]:
        batch: list[LogLine] = []
        size = 0
        while self._lines and len(batch) < BATCH_LINES_MAX and size < BATCH_BYTES_MAX:
            line = self._lines.popleft()
            batch.append(line)
            size += len(line.data)
        return tuple(batch)


async def _read_tail_before_time(cutoff: float, read: Callable[[LogOptions], Batches], options: LogOptions) -> Batches:
    """Yield the last lines that were written before a given time, or the last lines overall if there are none."""
    limit = max(0, options.tail)
    before, last = deque[Line](maxlen=limit), deque[Line](maxlen=limit)
    wanted = replace(options, tail=SHUTDOWN_LINES_MAX, follow=False, before_stop=False)
    async with aclosing(read(wanted)) as batches:
        async for batch in batches:
            before.extend(line for line in batch if line.timestamp < cutoff)
            last.extend(batch)
    yield tuple(before or last)
