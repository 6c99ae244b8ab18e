"""Filters watch streams and object history for a user whose access is limited to certain stacks.

Each stream has its own filter. A task refers to its service but not to its stack, so the filter tracks which services
the user owns.

Invariants:

- Changes outside the user's stacks are completely invisible.
- An object appears as created when it moves into one of the user's stacks, and as removed when it moves out.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.stack_scope import StackScope
from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents, WatchObjects
from swarmbus.kit.messages.diagnosis import HistoryReply
from swarmbus.kit.model.objects import Object, Service
from swarmbus.kit.state.tables import Table, decode_object, encode_object
from swarmbus.kit.state.transaction import Action

_HIDDEN = frozenset({Table.CLUSTER, Table.EXTENSION, Table.RESOURCE})
_DEFAULT_TABLES = frozenset(Table) - {Table.LOCAL_VOLUME}


class StackEventFilter:
    def __init__(self, request: WatchObjects) -> None:
        self._request = request
        self._tables = frozenset(request.tables) or _DEFAULT_TABLES
        self._bounds: StackScope | None = None

    @property
    def upstream_request(self) -> WatchObjects:
        """The watch request to send to the control API. It is widened to include all data that the filter needs."""
        tables = sorted({*self._tables, Table.SERVICE, Table.SPEC} - _HIDDEN)
        return replace(self._request, tables=tuple(tables), ids=(), with_old=True)

    def start(self, bounds: StackScope) -> None:
        """Set the initial set of services that the user owns. Call this after the watch stream has started."""
        self._bounds = bounds

    def filter_events(self, transaction: ObjectEvents) -> ObjectEvents | None:
        """Return the events of a transaction that the user may see, or None if there are none."""
        for event in transaction.events:
            self._track_ownership(event)
        events = tuple(each for event in transaction.events if (each := self._filter_event(event)) is not None)
        return replace(transaction, events=events) if events else None

    def _track_ownership(self, event: ObjectEvent) -> None:
        """Track service ownership. The tasks of a removed service remain visible until they are deleted."""
        assert self._bounds is not None, "the stream has started"
        if event.table not in {Table.SERVICE, Table.SPEC}:
            return
        obj = decode_object(Table(event.table), event.object)
        own = self._bounds.own_services
        if isinstance(obj, Service):
            if self._bounds.owns(obj):
                own[obj.id] = obj
            elif event.action != Action.REMOVE:
                own.pop(obj.id, None)

    def _filter_event(self, event: ObjectEvent) -> ObjectEvent | None:
        if event.table not in self._tables or event.table in _HIDDEN:
            return None
        table = Table(event.table)
        new, old = self._decode_if_visible(table, event.object), self._decode_if_visible(table, event.old)
        if self._request.ids and decode_object(table, event.object).id not in self._request.ids:
            return None
        if event.action == Action.UPDATE and event.old:
            if new == old:
                return None  # No visible field changed, or the object is outside the user's stacks.
            if old is None or new is None:
                action = Action.CREATE if old is None else Action.REMOVE
                return ObjectEvent(action=action, table=table, object=encode_object(new or old))  # type: ignore[arg-type]
        if new is None:
            return None
        encoded_old = encode_object(old) if old is not None and self._request.with_old else b""
        return replace(event, object=encode_object(new), old=encoded_old)

    def _decode_if_visible(self, table: Table, data: bytes) -> Object | None:
        assert self._bounds is not None, "the stream has started"
        if not data:
            return None
        obj = decode_object(table, data)
        if table is Table.LOCAL_VOLUME:
            return obj if self._bounds.sees_local_volume(getattr(obj, "name", "")) else None
        return self._bounds.filter_object(obj)  # type: ignore[return-value]


def filter_history(bounds: StackScope, ref: str, reply: HistoryReply) -> HistoryReply:
    """Return the visible history of an object. Raises NotFound if it is outside the user's stacks."""
    changes = StackEventFilter(WatchObjects(tables=tuple(Table), with_old=True))
    changes.start(bounds)
    steps = tuple(each for step in reply.steps if (each := changes.filter_events(step)) is not None)
    if not steps:
        raise bounds.not_found_error("object", ref)
    return replace(reply, steps=steps)
