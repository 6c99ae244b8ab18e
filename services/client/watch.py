"""Streams changes to cluster objects, and reopens the stream if the connection breaks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import TracebackType
from typing import Final, Self

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection, RetryBudget
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages import control
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.tables import Table, decode_object

BATCHES_MAX = 64
"""The number of transactions buffered for a slow reader. After that, flow control blocks the server."""


class ObjectChange(Value):
    """A change to one object."""

    version: int
    """The transaction's version. Pass it to ``watch`` to resume after this transaction."""
    action: str
    """create, update or remove."""
    table: Table
    object: Object
    """The object's current state, or its last state if it was removed."""
    actor: str = ""
    """The user or component that made the change."""
    cause: str = ""
    """The method that was called, or the control loops that made the change."""
    at: float = 0.0
    """The time of the transaction, in seconds since the epoch."""
    old: Object | None = None
    """The object before an update, if requested."""
    account: str = ""
    """The name of the actor's account on its host, if known. It is only for display."""


class Opened(Value):
    """Signals that the watch stream was opened or reopened.

    The stream doesn't include earlier changes, so the reader must read the objects again.
    """


OPENED: Final = Opened()


def changes_of(item: control.ObjectEvents) -> tuple[ObjectChange, ...]:
    return tuple(
        ObjectChange(
            version=item.version,
            action=event.action,
            table=Table(event.table),
            object=decode_object(Table(event.table), event.object),
            old=decode_object(Table(event.table), event.old) if event.old else None,
            actor=item.actor,
            account=item.account,
            cause=item.cause,
            at=item.at,
        )
        for event in item.events
    )


async def watch(connection: ControlConnection, request: control.WatchObjects) -> AsyncGenerator[ObjectChange]:
    """Yield changes in order and without gaps. A broken stream resumes after the last version received.

    The iterator finishes only if the request doesn't set ``follow``. Raises Unavailable if the stream can't be reopened
    within the client's timeout, and any error that the server returns.
    """
    async with aclosing(watch_transactions(connection, request)) as transactions:
        async for each in transactions:
            for change in changes_of(each):
                yield change


async def watch_transactions(
    connection: ControlConnection, request: control.WatchObjects
) -> AsyncGenerator[control.ObjectEvents]:
    """Yield object changes, grouped by store transaction.

    The first item is empty. It signals that the watch is established, and that no later change is missed.
    """
    retry_budget = RetryBudget(connection)
    while True:
        is_open = False
        try:
            async with connection.stream(control.WATCH, request) as items:
                async for item in items:
                    is_open = True
                    retry_budget.reset()
                    yield item
                    request = replace(request, version=item.version)
        except Unavailable as error:
            if is_open:  # Restart the retry timeout, because the stream was healthy until now, even if idle.
                retry_budget.reset()
            await retry_budget.wait(error)
        else:
            if not request.follow:
                return
            await retry_budget.wait(Unavailable("the watch ended"))


class Watcher:
    """A watch that restarts after each disconnect, for readers that maintain their own copy of the state.

    ``next`` returns OPENED each time that the stream opens, including the first time.
    """

    def __init__(self, connection: ControlConnection, request: control.WatchObjects) -> None:
        self._connection = connection
        self._request = request
        self._queue: asyncio.Queue[control.ObjectEvents | Opened | Exception] = asyncio.Queue(BATCHES_MAX)
        self._owner = TaskOwner("watcher")

    async def __aenter__(self) -> Self:
        self._owner.spawn("pump", self._receive_events_with_retry())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._owner.close()

    @property
    def has_next(self) -> bool:
        """Whether ``next`` would return without waiting."""
        return not self._queue.empty()

    async def next(self, *, timeout_s: float | None = None) -> control.ObjectEvents | Opened | None:
        """Return the next item, or None after ``timeout_s`` without one.

        Raises the error that permanently closed the stream.
        """
        try:
            async with asyncio.timeout(timeout_s):
                item = await self._queue.get()
        except TimeoutError:
            return None
        if isinstance(item, Exception):
            raise item
        return item

    async def _receive_events_with_retry(self) -> None:
        retry_budget = RetryBudget(self._connection)
        try:
            while True:
                fresh = True
                try:
                    async with self._connection.stream(control.WATCH, self._request) as items:
                        async for item in items:
                            retry_budget.reset()
                            await self._queue.put(OPENED if fresh else item)
                            fresh = False
                except Unavailable as error:
                    if not fresh:
                        retry_budget.reset()
                    await retry_budget.wait(error)
                else:
                    await retry_budget.wait(Unavailable("the watch ended"))
        except Exception as error:  # noqa: BLE001 - unexpected errors are also passed to the reader
            await self._queue.put(error)
