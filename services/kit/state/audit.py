"""Encodes the audit log as searchable compressed blocks, with each transaction's objects before and after the change.

The Raft process creates the blocks and stores them with its snapshots (see its ``core/audit_log.py``). The dispatcher
reads them for ``events`` and ``history``.

Invariants:

- Blocks contain no secrets.
- Each block can be read independently.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from swarmbus.kit.model.objects import Object, SpecVersion, Task
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.redaction import PAYLOAD_STRIPPERS, without_payload
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState, Touched, get_changed_object
from swarmbus.kit.state.tables import TABLE_OF, Table, decode_object, encode_object, get_unique_name
from swarmbus.kit.state.transaction import Action, Origin

BLOCK_BYTES = 512 << 10
"""A block is closed when its objects reach this uncompressed size.

A block then still fits in one message, even if its last object has the maximum size.
"""
_FILTER_BITS = 1 << 16
_FASTEST = 1


class AuditRecord(Value, kw_only=False):
    version: int
    origin: Origin
    touched: tuple[Touched, ...]


def build_last_audit_record(state: StoreState, origin: Origin) -> AuditRecord:
    """Return the last transaction's changes, with one entry per object.

    Call this before the next transaction is applied.
    """
    touched = state.touched if len(state.touched) == 1 else _merge_by_object(state.touched)
    return AuditRecord(
        state.version,
        origin,
        tuple(
            [
                _strip_payloads(*each) if type(get_changed_object(each)) in PAYLOAD_STRIPPERS else each
                for each in touched
            ]
        ),
    )


def _strip_payloads(old: Object | None, new: Object | None) -> Touched:
    """Return a change without secrets and user-sized payloads, because the audit log is retained for a long time."""
    return None if old is None else without_payload(old), None if new is None else without_payload(new)


def _merge_by_object(steps: Iterable[Touched]) -> list[Touched]:
    """Merge the changes to each object, and omit changes that were reverted."""
    together: dict[tuple[type[Object], str], Touched] = {}
    for step in steps:
        item = get_changed_object(step)
        key = type(item), item.id
        first = together.get(key)
        together[key] = step if first is None else (first[0], step[1])
    return [each for each in together.values() if each[0] is not each[1]]


class AuditBlock(Value, array_like=True):
    """A sequence of consecutive transactions."""

    first: int
    last: int
    marks: bytes
    """A Bloom filter of the IDs and names in the block. Each ID or name sets one bit, selected by its checksum."""
    data: bytes

    def may_contain(self, keys: Iterable[str]) -> bool:
        """Return whether the block might contain one of these IDs or names. Always true if none are given."""
        positions = [_bloom_filter_bit(key) for key in keys]
        return not positions or any(self.marks[position >> 3] & 1 << (position & 7) for position in positions)

    def records(self) -> Iterator[tuple[int, Origin, tuple[ObjectChangeEvent, ...]]]:
        known: dict[str, Object] = {}
        for version, origin, changes in _decoder.decode(zlib.decompress(self.data)):
            yield version, origin, tuple(_decode_change_event(change, known) for change in changes)


class _EncodedChange(Value, kw_only=False, array_like=True):
    table: Table
    id: str
    new: bytes
    """Empty when the object was removed."""
    old: bytes = b""
    """Empty if the object didn't exist, or if this block already contains its previous version."""


_PendingChange = tuple[Table, str, bytes, bytes]
"""A change that is being added to a block. It's encoded in the format that ``_EncodedChange`` decodes."""
_Record = tuple[int, Origin, Sequence[_EncodedChange]]
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[_Record, ...])


def pack_records_into_blocks(records: Iterable[AuditRecord]) -> Iterator[AuditBlock]:
    """Yield blocks that contain these transactions. A large transaction can continue in the next block."""
    writer = _AuditBlockWriter()
    for record in records:
        writer.start(record)
        for touched in record.touched:
            if writer.size >= BLOCK_BYTES:
                yield writer.build_block()
                writer = _AuditBlockWriter()
                writer.start(record)
            writer.add(touched)
    if writer.records:
        yield writer.build_block()


class _AuditBlockWriter:
    def __init__(self) -> None:
        self.size = 0
        self.records: list[tuple[int, Origin, list[_PendingChange]]] = []
        self._changes: list[_PendingChange] = []
        """The changes of the newest record."""
        self._keys: set[str] = set()
        self._known: set[str] = set()

    def start(self, record: AuditRecord) -> None:
        """Start a record. Changes that are added later belong to this transaction."""
        self._changes = []
        self.records.append((record.version, record.origin, self._changes))

    def add(self, touched: Touched) -> None:
        old, new = touched
        item = get_changed_object(touched)
        object_id = item.id
        self._keys.update(_get_search_keys(item))
        before = b"" if old is None or object_id in self._known else encode_object(old)
        if new is None:
            after = b""
            self._known.discard(object_id)
        else:
            after = encode_object(new)
            self._known.add(object_id)
        self._changes.append((TABLE_OF[type(item)], object_id, after, before))
        self.size += len(after) + len(before)

    def build_block(self) -> AuditBlock:
        marks = bytearray(_FILTER_BITS >> 3)
        for position in map(_bloom_filter_bit, self._keys):
            marks[position >> 3] |= 1 << (position & 7)
        data = zlib.compress(_encoder.encode(self.records), _FASTEST)
        return AuditBlock(first=self.records[0][0], last=self.records[-1][0], marks=bytes(marks), data=data)


def _decode_change_event(change: _EncodedChange, known: dict[str, Object]) -> ObjectChangeEvent:
    old = decode_object(change.table, change.old) if change.old else known.pop(change.id, None)
    new = decode_object(change.table, change.new) if change.new else None
    if new is not None:
        known[change.id] = new
    if new is None:
        action = Action.REMOVE
    elif old is None:
        action = Action.CREATE
    else:
        action = Action.UPDATE
    return ObjectChangeEvent(action=action, table=change.table, old=old, new=new)


def _get_search_keys(item: Object) -> tuple[str, ...]:
    """Return an object's search keys: its ID and name, or for a task, its ID and those of its service and node."""
    match item:
        case Task():
            return item.id, item.service_id, item.node_id or item.id
        case SpecVersion():
            return item.id, item.service_id
        case _:
            return item.id, get_unique_name(item) or item.id


def _bloom_filter_bit(key: str) -> int:
    return zlib.crc32(key.lower().encode()) % _FILTER_BITS
