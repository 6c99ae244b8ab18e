"""Serves change streams (``control.watch``) and object history on any manager.

The latest transactions are retained in memory. Older ones are read from the raft process's audit log, which persists
across restarts and leader changes.

Invariant: a stream switches between the audit log and memory without skipping a transaction.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from swarmbus.dispatcher.shell.audit import AuditLogPage, AuditReader
from swarmbus.dispatcher.shell.stream_signals import StreamSignalGroup
from swarmbus.kit.errors import FailedPrecondition, Problem, Unavailable, reject
from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents, WatchObjects
from swarmbus.kit.model.actors import split_actor
from swarmbus.kit.model.objects import Extension, Object, Resource, Service, SpecVersion, Task
from swarmbus.kit.model.objects_part import list_unlisted_kinds
from swarmbus.kit.state.redaction import without_secrets
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import Table, encode_object, get_unique_name
from swarmbus.kit.store.replica import ChangeBatch
from swarmbus.kit.wire.chunking import PART_BYTES, MessageChunker

BATCHES_MAX = 4096
"""The maximum number of transactions to keep in memory for watchers."""
EVENTS_MAX = 10_000
"""The maximum number of object changes to keep in memory, across all transactions."""


class WatchStreams:
    """The latest store transactions, and the watch streams that read them."""

    def __init__(self, state: StoreState, audit: AuditReader) -> None:
        self._state = state
        self._audit = audit
        self._recent: deque[ChangeBatch] = deque()
        self._events = 0
        self.wake_ups = StreamSignalGroup()

    def on_store_changes(self, batch: ChangeBatch) -> None:
        if batch.reset:
            self._recent.clear()
            self._events = 0
        else:
            self._recent.append(batch)
            self._events += len(batch.events)
            while len(self._recent) > BATCHES_MAX or (self._events > EVENTS_MAX and len(self._recent) > 1):
                self._events -= len(self._recent.popleft().events)
        self.wake_ups.notify()

    @property
    def _buffer_start_version(self) -> int:
        """The version after which all transactions are in memory."""
        return self._recent[0].version - 1 if self._recent else self._state.version

    async def find_deleted_id(self, ref: str) -> str | None:
        """Return the ID of a deleted object by its ID or name, or None if it isn't in the history."""
        async with aclosing(self._iter_history_newest_first((ref,))) as pages:
            async for page in pages:
                for batch in page.batches:
                    for event in batch.events:
                        if event.new is None and ref.lower() in {event.object.id, get_unique_name(event.object)}:
                            return event.object.id
        return None

    async def get_object_history(
        self, object_id: str, wanted: Callable[[ObjectChangeEvent], bool], limit: int
    ) -> tuple[tuple[ObjectEvents, ...], int]:
        """Return the newest transactions with matching changes to an object.

        Also returns the store version after which the history is complete.
        """
        found: list[ObjectEvents] = []
        since = self._buffer_start_version
        async with aclosing(self._iter_history_newest_first((object_id,))) as pages:
            async for page in pages:
                since = page.since
                for batch in page.batches:
                    events = tuple(_redacted_event(event, with_old=True) for event in batch.events if wanted(event))
                    if events:
                        found.append(_build_events_message(batch, events))
                if len(found) >= limit:
                    break
        return tuple(*_split_message(step) for step in reversed(found[:limit])), since

    async def _iter_history_newest_first(self, search_terms: tuple[str, ...]) -> AsyncGenerator[AuditLogPage]:
        """Yield all transactions that may mention these IDs or names, newest first."""
        since = self._buffer_start_version
        yield AuditLogPage(since, tuple(reversed(self._recent)))
        async with aclosing(self._audit.read_before(since, search_terms)) as pages:
            async for page in pages:
                yield page

    async def watch(self, request: WatchObjects) -> AsyncIterator[ObjectEvents]:
        """Yield the starting version, then each transaction with the changes that the request selects."""
        tables = _parse_requested_tables(request)
        newest = self._state.version
        if not newest or request.version > newest:
            # The client saw a newer version on another manager. Raise Unavailable, so that the client retries while
            # this manager catches up.
            raise Unavailable(
                f"cannot watch from the requested version: this manager's store has only reached version {newest}"
            )
        version = request.version or (await self._find_version_before_time(request.since) if request.since else newest)
        async with aclosing(self._stream_transactions_after(version)) as pages:
            batches = await anext(pages)
            yield ObjectEvents(version=version)
            while request.follow or version < newest:
                for batch in batches:
                    version = batch.version
                    events = tuple(
                        _redacted_event(event, with_old=request.with_old)
                        for event in batch.events
                        if event.table in tables and _event_matches_request(event, request)
                    )
                    if events:
                        *parts, last = _split_message(_build_events_message(batch, events))
                        # Label all parts but the last with the previous version. A client that reconnects in between
                        # then receives the whole transaction again.
                        for part in parts:
                            yield replace(part, version=batch.version - 1)
                        yield last
                if request.follow or version < newest:
                    batches = await anext(pages)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the state holds."""
        wake_up = self.wake_ups.add()
        try:
            while not condition():
                await wake_up.wait()
        finally:
            self.wake_ups.remove(wake_up)

    async def _find_version_before_time(self, timestamp: float) -> int:
        """Return the last version before a timestamp, as far back as the history goes."""
        version = self._state.version
        async with aclosing(self._iter_history_newest_first(())) as pages:
            async for page in pages:
                for batch in page.batches:
                    if batch.origin.at < timestamp:
                        return version
                    version = batch.version - 1
        return version

    async def _stream_transactions_after(self, version: int) -> AsyncGenerator[Sequence[ChangeBatch]]:
        """Yield the transactions after a version indefinitely.

        Raises FailedPrecondition if they are no longer retained.
        """
        wake_up = self.wake_ups.add()
        try:
            while True:
                if version == self._state.version:
                    yield ()
                    await wake_up.wait()
                    continue
                before = version
                async with aclosing(self._next_batches_after(version)) as pages:
                    async for batches in pages:
                        yield batches
                        version = batches[-1].version if batches else version
                if version == before:
                    raise FailedPrecondition(
                        f"the changes after version {version} are no longer available: list the objects again, "
                        "then watch"
                    )
        finally:
            self.wake_ups.remove(wake_up)

    async def _next_batches_after(self, version: int) -> AsyncGenerator[Sequence[ChangeBatch]]:
        """Yield the next transactions after a version, from memory or the audit log.

        Yields nothing if those transactions are no longer retained.
        """
        recent, since = self._recent, self._buffer_start_version
        if since <= version < self._state.version:
            missing = recent[-1].version - version
            yield [recent[index] for index in range(len(recent) - missing, len(recent))]
        elif version < since:
            async with aclosing(self._audit.read_after(version, since)) as pages:
                async for page in pages:
                    if page.since > version:
                        return
                    yield page.batches


_DEFAULT_TABLES = frozenset(Table) - {Table.LOCAL_VOLUME}
"""The tables to watch if a client specifies none, as ``WatchObjects.tables`` defines."""


def _parse_requested_tables(request: WatchObjects) -> frozenset[Table]:
    reject(
        Problem(path=f"tables[{index}]", reason="is not an object type", value=name, hint=", ".join(Table))
        for index, name in enumerate(request.tables)
        if name not in set(Table)
    )
    return frozenset(Table(name) for name in request.tables) or _DEFAULT_TABLES


def _event_matches_request(event: ObjectChangeEvent, request: WatchObjects) -> bool:
    if request.ids and event.object.id not in request.ids:
        return False
    if not request.service_ids:
        return bool(request.ids) or not _is_unlisted(event.object)
    match event.object:
        case Service(id=service_id) | Task(service_id=service_id) | SpecVersion(service_id=service_id):
            return service_id in request.service_ids
        case _:
            return False


def _is_unlisted(item: Object) -> bool:
    if isinstance(item, Resource):
        return item.spec.kind in list_unlisted_kinds()
    return isinstance(item, Extension) and item.name in list_unlisted_kinds()


def _build_events_message(batch: ChangeBatch, events: tuple[ObjectEvent, ...]) -> ObjectEvents:
    origin = batch.origin
    actor, account = split_actor(origin.actor)
    return ObjectEvents(
        version=batch.version, events=events, actor=actor, account=account, cause=origin.cause, at=origin.at
    )


def _split_message(message: ObjectEvents) -> Sequence[ObjectEvents]:
    """Split a transaction into messages that fit the size limit."""
    if sum(len(event.object) + len(event.old) for event in message.events) <= PART_BYTES:
        return (message,)
    packer: MessageChunker[ObjectEvents] = MessageChunker()
    return (*packer.add(message), *packer.finish())


def _redacted_event(event: ObjectChangeEvent, *, with_old: bool) -> ObjectEvent:
    obj = without_secrets(event.object)
    old = encode_object(without_secrets(event.old)) if with_old and event.old is not None else b""
    return ObjectEvent(action=event.action, table=event.table, object=encode_object(obj), old=old)
