"""Tracks the storage schema that each manager supports, so that different releases apply the Raft log identically.

A release's schema is described by its vocabulary: the set of names that a log entry can contain. These are tables,
operations, object types, their fields, and enum values. The Raft membership records each member's vocabulary
(``MemberRecord.vocabulary``), so it is available even while that member is down.

The leader rejects a transaction unless every member supports it. If a peer's vocabulary has names that this member's
lacks, this member checks everything that it applies, and exits at the first value that it can't store.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache

import msgspec
from msgspec import inspect

from swarmbus.kit.errors import Outdated
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.previous_release.wire_names import SCHEMA_NAMES
from swarmbus.kit.state.packed_task_writes import (
    PackedTasks,
    decode_packed_tasks,
)
from swarmbus.kit.state.tables import TYPES, decode_object
from swarmbus.kit.state.transaction import Action, ConflictReason, Op, StoredObjectChange, Transaction, TxConflict
from swarmbus.raft.core.members import MembershipConfiguration

BYTES_MAX = 1 << 20
"""The maximum size of a decompressed vocabulary (the list of schema names). This release's is about 10 kB."""

Vocabulary = frozenset[str]
_LEFT_OUT = (msgspec.NODEFAULT, list, dict, set)
"""The default factories of fields that can be omitted during serialization.

A field with any other default factory is always serialized, so its default value is added to the vocabulary. An older
release can then drop the field without losing data, as long as the field has that value.
"""


@cache
def collect_supported_schema_names() -> Vocabulary:
    terms: set[str] = set()
    known: set[type] = set()
    waiting: list[object] = list(inspect.multi_type_info((Transaction, PackedTasks, *TYPES.values())))
    while waiting:
        kind = waiting.pop()
        if isinstance(kind, inspect.StructType):
            if kind.cls not in known:
                known.add(kind.cls)
                name = _type_schema_name(kind.cls)
                terms.add(name)
                for field in kind.fields:
                    terms.add(f"{name}.{field.encode_name}")
                    waiting.append(field.type)
                    if field.default_factory not in _LEFT_OUT:
                        terms.add(_default_value_term(field.encode_name, field.default_factory()))
        elif isinstance(kind, inspect.EnumType):
            terms.update(map(_enum_schema_name, kind.cls))
        elif isinstance(kind, inspect.Type):
            for name in kind.__struct_fields__:
                part = getattr(kind, name)
                waiting += part if isinstance(part, tuple) else (part,)
    return frozenset(terms)


def compress_schema_names(terms: Vocabulary) -> bytes:
    return zlib.compress("\n".join(sorted(terms)).encode())


@cache
def decompress_schema_names(data: bytes) -> Vocabulary:
    return frozenset(zlib.decompressobj().decompress(data, BYTES_MAX).decode().split("\n"))


@cache
def find_unsupported_names(vocabulary: bytes) -> Vocabulary:
    """Return the schema names that a member lacks. A member that hasn't registered its names yet lacks none."""
    return collect_supported_schema_names() - decompress_schema_names(vocabulary) if vocabulary else frozenset()


def make_outdated_version_error(where: str, reason: str) -> Outdated:
    return Outdated(
        f"{where} was written by a newer version of swarmbus, and this version can't read it: {reason}. Nothing was "
        "changed. Install the version that the other managers run, and start this node again"
    )


class SchemaCompatibility:
    """Compares the schema names that this member supports (its vocabulary) with those of the other members."""

    def __init__(self) -> None:
        self._known_elsewhere: Vocabulary = frozenset()
        self._last_configuration: MembershipConfiguration | None = None
        self._older_members: tuple[tuple[NodeId, Vocabulary], ...] = ()
        """The members that run an older release, each with the schema names that it doesn't support."""

    @property
    def is_local_schema_outdated(self) -> bool:
        """Whether any member has ever supported schema names that this release lacks.

        If so, all applied data must be checked.
        """
        return bool(self._known_elsewhere)

    def update_members(self, configuration: MembershipConfiguration) -> None:
        """Record the schema names that each member supports. Does nothing if the membership is unchanged."""
        if configuration is self._last_configuration:
            return
        self._last_configuration = configuration
        older_members = []
        for node_id, record in configuration.members.items():
            if record.vocabulary:
                theirs, ours = decompress_schema_names(record.vocabulary), collect_supported_schema_names()
                self._known_elsewhere |= theirs - ours
                if not ours <= theirs:
                    older_members.append((node_id, ours - theirs))
        self._older_members = tuple(older_members)

    def check_members_support(self, transaction: Transaction) -> TxConflict | None:
        """Return a conflict if a member doesn't support the transaction."""
        for node_id, lacking in self._older_members:
            for op in transaction.ops:
                term = next((term for term in required_schema_names(op) if term in lacking), None)
                if term is not None:
                    message = f"manager {node_id} runs an older version, which does not know {term!r}: upgrade it first, or remove it"
                    return TxConflict(reason=ConflictReason.TOO_NEW, table=op.table, id=op.id, message=message)
        return None

    def check_changes_storable(self, where: str, items: Iterable[Op | StoredObjectChange]) -> None:
        """Verify that this build can store these changes without losing data. Raises Outdated."""
        for item in items:
            if item.action is Action.REMOVE:
                continue
            location = f"{item.table.value} {item.id} in {where}"
            try:
                reencoded = msgspec.msgpack.encode(_decode_stored_object(item))
            except (msgspec.DecodeError, RecursionError) as error:
                raise make_outdated_version_error(location, str(error)) from None
            for path, value in _find_dropped_fields(
                msgspec.msgpack.decode(item.object), msgspec.msgpack.decode(reencoded)
            ):
                if _default_value_term(path.rpartition(".")[2], value) not in self._known_elsewhere:
                    raise make_outdated_version_error(location, f"this version has no field {path}")


def _decode_stored_object(item: Op | StoredObjectChange) -> msgspec.Struct:
    return decode_packed_tasks(item.object) if item.action is Action.TASKS else decode_object(item.table, item.object)


def _default_value_term(field: str, value: object) -> str:
    """Return the schema entry that declares a field's default value, in the form ``FIELD is JSON``."""
    return f"{field} is {msgspec.json.encode(value).decode()}"


def _find_dropped_fields(original: object, reencoded: object, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield the path and value of each field that re-encoding dropped.

    Extra items at the end of an array are ignored, because arrays also contain fields with default values.
    """
    if isinstance(original, dict) and isinstance(reencoded, dict):
        for name, value in original.items():
            field_path = f"{path}.{name}" if path else str(name)
            if name not in reencoded:
                yield field_path, value
            else:
                yield from _find_dropped_fields(value, reencoded[name], field_path)
    elif isinstance(original, list) and isinstance(reencoded, list):
        for one, other in zip(original, reencoded, strict=False):
            yield from _find_dropped_fields(one, other, path)


def required_schema_names(op: Op) -> Iterator[str]:
    """Yield the schema names that a release must support to apply an operation."""
    yield from _iter_value_schema_names(op)
    if op.object:
        # Skip a malformed object here. It is rejected when the operation is applied.
        with suppress(msgspec.DecodeError, RecursionError):
            yield from _iter_value_schema_names(_decode_stored_object(op))


def _iter_value_schema_names(value: object) -> Iterator[str]:
    """Yield the schema names (types, fields, and enum values) that a value uses.

    Fields with default values are skipped.
    """
    if isinstance(value, msgspec.Struct):
        yield _type_schema_name(type(value))
        for name, term, default in _get_struct_fields(type(value)):
            part = getattr(value, name)
            if part != default:
                yield term
                yield from _iter_value_schema_names(part)
    elif isinstance(value, Enum):
        yield _enum_schema_name(value)
    elif isinstance(value, dict):
        for each in (*value, *value.values()):
            yield from _iter_value_schema_names(each)
    elif isinstance(value, tuple):
        for each in value:
            yield from _iter_value_schema_names(each)


@cache
def _get_struct_fields(kind: type[msgspec.Struct]) -> tuple[tuple[str, str, object], ...]:
    """Return the attribute name, schema name, and default value of each field of a struct."""
    return tuple(
        (
            field.name,
            f"{_type_schema_name(kind)}.{field.encode_name}",
            field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory(),
        )
        for field in msgspec.structs.fields(kind)
    )


def _enum_schema_name(value: Enum) -> str:
    return f"{_type_schema_name(type(value))} {value.value}"


def _type_schema_name(kind: type) -> str:
    return SCHEMA_NAMES.get(kind.__name__, kind.__name__)
