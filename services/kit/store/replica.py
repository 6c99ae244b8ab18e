"""An in-process replica of the store, which a watch keeps up to date. Planners and handlers read it.

The dispatcher and the ca each own one. Changes are delivered in batches, one for each transaction. In a resync, the
store sends its full state instead of individual transactions.

Invariants:
- Batches arrive in version order, without gaps.
- The state is exactly that of the last batch that was delivered.
- A resync is delivered as ordinary changes: the difference between the old and new states.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import aclosing

from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, Dial, SharedConnection
from swarmbus.kit.errors import DeadlineExceeded, ResourceExhausted, Unavailable
from swarmbus.kit.messages import store
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TYPES, Table
from swarmbus.kit.state.transaction import NO_ORIGIN, Action, Origin, StoredObjectChange
from swarmbus.kit.wire.chunking import join_stream_parts


class ChangeBatch(FrozenStruct):
    """The changes from one transaction or, if ``reset`` is true, from a resync."""

    version: int
    events: tuple[ObjectChangeEvent, ...]
    reset: bool = False
    origin: Origin = NO_ORIGIN


Listener = Callable[[ChangeBatch], None]


class StoreReplica:
    """Keeps a State up to date.

    Either iterate over ``watch``, or spawn ``run`` and register listeners with ``add_listener``.
    """

    def __init__(self, dial: Dial, tables: tuple[Table, ...] = ()) -> None:
        """``tables`` selects the tables to replicate. The default is all. Changes to other tables aren't delivered."""
        self.state = StoreState()
        self.state_lock = asyncio.Lock()
        """The state doesn't change while this lock is held. Hold it as briefly as possible."""
        self._tables = tables
        self._shared = SharedConnection(dial)
        self._listeners: list[Listener] = []
        self.synced = False
        """True once the first full state has arrived."""
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []

    @property
    def version(self) -> int:
        return self.state.version

    def add_listener(self, listener: Listener) -> None:
        """Call the listener with each batch, immediately after the batch is applied to the state."""
        self._listeners.append(listener)

    async def run(self) -> None:
        async for _ in self.watch():
            pass

    async def watch(self) -> AsyncIterator[ChangeBatch]:
        """Yield batches, and reconnect as needed. The state advances only when the next batch is requested."""
        back_off = BackOff()
        while True:
            try:
                connection = await self._shared.get_connection()
                async for batch in self._receive_batches(connection):
                    back_off.reset()
                    yield batch
            except Unavailable, DeadlineExceeded, ResourceExhausted:
                pass
            await back_off.wait()

    async def wait_for_version(self, version: int) -> None:
        """Wait until the state is at or after this version. The caller must apply its own timeout."""
        if self.synced and self.state.version >= version:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((version, future))
        await future

    async def close(self) -> None:
        await self._shared.close()

    async def _receive_batches(self, connection: Connection) -> AsyncIterator[ChangeBatch]:
        full: list[StoredObjectChange] | None = None
        request = store.WatchRequest(version=self.state.version if self.synced else 0, tables=self._tables)
        async with connection.open(store.WATCH, request) as parts, aclosing(join_stream_parts(parts)) as items:
            async for item in items:
                if item.reset:
                    full = []
                if full is None:
                    yield await self._apply_changes(item.version, item.changes, origin=item.origin)
                    continue
                full.extend(item.changes)
                if item.synced:
                    changes, full = diff_against_snapshot(self.state, full), None
                    yield await self._apply_changes(item.version, changes, reset=True)

    async def _apply_changes(
        self, version: int, changes: Iterable[StoredObjectChange], *, reset: bool = False, origin: Origin = NO_ORIGIN
    ) -> ChangeBatch:
        follows = version > self.state.version if self._tables else version == self.state.version + 1
        assert reset or follows, f"watch jumped from {self.state.version} to {version}"
        async with self.state_lock:
            events = tuple(self.state.apply_committed_changes(version, tuple(changes), origin.at))
            batch = ChangeBatch(version=version, events=events, reset=reset, origin=origin)
            self.synced = True
            for listener in self._listeners:
                listener(batch)
            self._wake_version_waiters(version)
            return batch

    def _wake_version_waiters(self, version: int) -> None:
        waiting, self._waiters = self._waiters, []
        for wanted, future in waiting:
            if wanted > version:
                self._waiters.append((wanted, future))
            elif not future.done():
                future.set_result(None)


def diff_against_snapshot(state: StoreState, full: list[StoredObjectChange]) -> list[StoredObjectChange]:
    """Return the changes that make ``state`` equal to the snapshot ``full``.

    Removes come first, with dependent objects before the objects that they refer to. Creates and updates follow.
    """
    wanted: dict[Table, dict[str, StoredObjectChange]] = {table: {} for table in TYPES}
    for change in full:
        wanted[change.table][change.id] = change
    current: dict[Table, dict[str, StoredObjectChange]] = {table: {} for table in TYPES}
    for change in state.iter_objects_as_creates():
        current[change.table][change.id] = change
    removes = [
        StoredObjectChange(action=Action.REMOVE, table=table, id=removed.id, object=removed.object)
        for table in reversed(TYPES)
        for removed in current[table].values()
        if removed.id not in wanted[table]
    ]
    writes: list[StoredObjectChange] = []
    for table in TYPES:
        for change in wanted[table].values():
            known = current[table].get(change.id)
            if known is None:
                writes.append(change)
            elif known.object != change.object:
                writes.append(StoredObjectChange(action=Action.UPDATE, table=table, id=change.id, object=change.object))
    return removes + writes
