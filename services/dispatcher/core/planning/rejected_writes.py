"""Tracks and describes the writes that the store rejects, for the leader's log and for ``swarmctl why``.

A persistently rejected write is retried after a backoff, and is rejected again until its cause is fixed.

Invariants:

- A rejection is no longer reported after its write succeeds.
- Memory usage is limited.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from swarmbus.dispatcher.core.planning.control_loop import Key
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.tables import Table, decode_object
from swarmbus.kit.state.transaction import BYTES_MAX, Action, ConflictReason, Op, TxConflict, TxResult

REJECTIONS_MAX = 1000
"""The maximum number of work queue keys whose rejections are remembered. The oldest are evicted."""
REJECTION_TTL_S = 15.0
"""A rejection expires if it doesn't recur within this time."""

_OP_BYTES_MIN, _OP_BYTES_MAX = 64, 512
"""The minimum and maximum size of a store operation in bytes, excluding the object that it writes."""


class RejectedWrite(Value):
    """The reason that an object isn't written."""

    message: str
    table: Table | None = None
    """The table of the rejected object, or None if the write itself is valid."""
    id: str = ""
    is_too_large: bool = False


def rejection_from_conflict(conflict: TxConflict) -> RejectedWrite:
    is_too_large = conflict.reason is ConflictReason.TOO_LARGE
    return RejectedWrite(message=conflict.message, table=conflict.table, id=conflict.id, is_too_large=is_too_large)


class RejectedWriteTracker:
    """The rejected writes, indexed by the work queue key that produced them."""

    def __init__(self) -> None:
        self._found: dict[Key, tuple[float, RejectedWrite]] = {}

    def record(self, keys: Iterable[Key], rejection: RejectedWrite, now: float) -> None:
        for key in keys:
            self._found.pop(key, None)
            self._found[key] = now, rejection
        while len(self._found) > REJECTIONS_MAX:
            del self._found[next(iter(self._found))]

    def clear(self, keys: Iterable[Key]) -> None:
        """Remove keys whose writes succeeded."""
        if self._found:
            for key in keys:
                self._found.pop(key, None)

    def get_unexpired(self, now: float) -> Mapping[Key, RejectedWrite]:
        """Return the rejections that haven't expired."""
        return {key: rejection for key, (at, rejection) in self._found.items() if now < at + REJECTION_TTL_S}


def blame_largest_write(ops: Sequence[Op], version: int, reason: str) -> TxResult:
    """Attribute a transaction's rejection to its largest write.

    An oversized write is always alone in its transaction.
    """
    largest = max(ops, key=lambda op: len(op.object))
    message = why_too_large(ops, _OP_BYTES_MAX) or reason
    conflict = TxConflict(reason=ConflictReason.TOO_LARGE, table=largest.table, id=largest.id, message=message)
    return TxResult(version=version, conflict=conflict)


def why_too_large(ops: Sequence[Op], op_bytes: int = _OP_BYTES_MIN) -> str:
    """Describe how a transaction exceeds the size limit, or return an empty string if it may fit."""
    if sum(len(op.object) + op_bytes for op in ops) <= BYTES_MAX:
        return ""
    largest = max(ops, key=lambda op: len(op.object))
    size = f"{len(largest.object):,} bytes; the limit, including related objects, is {BYTES_MAX:,}"
    return f"{_describe_object(largest)} is too large to be written: {size}"


def _describe_object(op: Op) -> str:
    """Return the user-facing name of a write's object."""
    if op.action in {Action.REMOVE, Action.TASKS}:
        return f"the transaction for {op.table.value} {op.id}"
    if op.table is Table.CLUSTER:
        return "the cluster settings object"
    obj = decode_object(op.table, op.object)
    return f"{op.table.value} {getattr(obj, 'name', '') or op.id}"
