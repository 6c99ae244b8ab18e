"""Schedules stored work, such as releases and operations, while this manager is the leader.

The runner process runs each attempt (``runner_jobs.py``). A new leader continues the work from its stored record.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from swarmbus.dispatcher.shell.controller_part import Controller
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.runner_jobs import RunnerJobs
from swarmbus.kit.errors import SwarmError, Unavailable, Unimplemented
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource, Service
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import Op
from swarmbus.kit.store.replica import ChangeBatch

if TYPE_CHECKING:
    from swarmbus.operations.context import Context


RETRY_S: Final = 1.0
FOLLOW_S: Final = 2.0
EVENTS_MAX: Final = 5000
"""The number of events that a log retains for a slow client."""
EVENTS_PER_REPLY_MAX: Final = 50
EVENTS_RETAINED_S: Final = 60.0


class EventLog[EventT]:
    """Collects the output of running work for the client that follows it."""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._events: deque[tuple[int, EventT]] = deque(maxlen=EVENTS_MAX)
        self._count = 0
        self.changed = ChangeNotifier()

    def add(self, event: EventT, replaces: Callable[[EventT], bool] = lambda _: False) -> None:
        """Append an event. It takes the position of the last event if ``replaces`` is true for that event."""
        if self._events and replaces(self._events[-1][1]):
            self._events.pop()
        self._count += 1
        self._events.append((self._count, event))
        self.changed.notify_all()

    def read(self, cursor: str) -> tuple[str, tuple[EventT, ...]]:
        """Return the next cursor, and the events that follow ``cursor``."""
        run_id, _, seen = cursor.partition(":")
        last = int(seen) if run_id == self._run_id and seen.isdecimal() and len(seen) < 20 else 0
        found = [each for each in self._events if each[0] > last][:EVENTS_PER_REPLY_MAX]
        return f"{self._run_id}:{found[-1][0] if found else last}", tuple(event for _, event in found)


class StoredWorkController[EventT](Controller, ABC):
    """Keeps one asyncio task and one event log for each active record."""

    def __init__(self, noun: str, requests: RequestProcessor, runner: RunnerJobs) -> None:
        self._noun = noun
        self._requests = requests
        self._state = requests.state
        self._runner = runner
        self._log = Log(f"{noun}s")
        self._changed = asyncio.Event()
        self._logs: dict[ResourceId, EventLog[EventT]] = {}

    @abstractmethod
    async def _select_active(self, running: Collection[ResourceId]) -> Sequence[ResourceId]:
        """Return the records that must run now, in the order in which to start them."""

    @abstractmethod
    async def _run(self, resource: Resource) -> None:
        """Run a record until it is no longer active."""

    async def _remove_unused(self) -> bool:
        """Remove expired records, and return whether to try again soon."""
        return False

    def on_store_changes(self, batch: ChangeBatch) -> None:
        for event in batch.events:
            if isinstance(event.object, Resource) or (event.new is None and isinstance(event.object, Service)):
                self._changed.set()

    async def run_as_leader(self) -> None:
        running: dict[ResourceId, asyncio.Task[None]] = {}
        try:
            async with TaskOwner(f"{self._noun}s") as owner:
                while True:
                    self._changed.clear()
                    has_more = True
                    with suppress(SwarmError):
                        await self._reconcile(running, owner)
                        has_more = await self._remove_unused()
                    await wait_at_most(RETRY_S if has_more else None, self._changed)
        finally:
            self._logs.clear()

    async def _reconcile(self, running: dict[ResourceId, asyncio.Task[None]], owner: TaskOwner) -> None:
        active = await self._select_active(running)
        for record_id in sorted(running.keys() - active):
            running.pop(record_id).cancel()
            self._get_log(record_id).changed.notify_all()
            asyncio.get_running_loop().call_later(EVENTS_RETAINED_S, self._logs.pop, record_id, None)
        for record_id in active:
            if record_id not in running:
                running[record_id] = owner.spawn(record_id, self._run(self._state.resources[record_id]))

    def _check_can_run(self) -> None:
        """Raise Unimplemented if the command must run the work itself."""
        if self._requests.leader.safe_mode() is not None:
            raise Unimplemented(f"the leader is in safe mode, and runs no {self._noun}s")

    def _get_log(self, record_id: ResourceId) -> EventLog[EventT]:
        if record_id not in self._logs:
            self._logs[record_id] = EventLog(self._requests.runtime.ids.new("run"))
        return self._logs[record_id]

    async def _read_events(
        self, record_id: ResourceId, cursor: str, remaining_s: float | None, *, is_active: bool
    ) -> tuple[str, tuple[EventT, ...]]:
        """Like ``EventLog.read``, but wait briefly if active work has no new events."""
        log = self._get_log(record_id) if is_active else self._logs.get(record_id)
        if log is None:
            return "", ()
        if is_active and not log.read(cursor)[1]:
            await wait_at_most(min(FOLLOW_S, (remaining_s or FOLLOW_S) / 2), log.changed)
        return log.read(cursor)

    async def _commit(self, build_writes: Callable[[], Sequence[Op]]) -> None:
        """Store writes that are based on the current state. Raises Unavailable if this manager isn't the leader."""
        await self._requests.readable(stale=False)
        if not await self._requests.commit(build_writes(), f"{self._noun}s"):
            raise Unavailable(f"the {self._noun} was changed concurrently")


@asynccontextmanager
async def connect_as_client(requests: RequestProcessor, control_socket: str) -> AsyncIterator[Context]:
    """Make the current task a client of the control socket, for requests that are too brief to be worth a job."""
    # Most managers never run such work, so they don't load the client.
    from swarmbus.operations.stored.jobs import connect_on_leader  # noqa: PLC0415

    runtime = requests.runtime
    async with connect_on_leader(control_socket, b"", runtime.bus, runtime.clock, runtime.ids) as context:
        yield context
