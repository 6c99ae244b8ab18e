"""Hypothesis strategies for any model record or message: well-typed values, nearly well-typed trees, and corrupted
bytes.

They are derived from the records' types, so a new message or field is covered as soon as it is declared.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import msgspec
from hypothesis import strategies as st
from msgspec import inspect

from swarmbus.kit.model.status.issues import Issue

Strategy = st.SearchStrategy[Any]

ITEMS_MAX = 3
ODD_TEXTS = st.sampled_from(
    [
        "",
        " ",
        "0",
        "-1",
        "../..",
        "\0",
        "{{",
        "{{.Task.ID}}",
        "a==b",
        "node.role==worker",
        "10.0.0.0/8",
        "::1",
        "*",
        "é" * 40,
    ]
)
TEXTS = st.text(max_size=12) | ODD_TEXTS
NUMBERS = st.integers(-3, 70_000) | st.sampled_from([1 << 31, (1 << 63) - 1, -(1 << 63)])
FLOATS = st.sampled_from([0.0, 0.5, -1.0, 1e300, float("inf"), float("nan")]) | st.floats()
LEAVES = st.none() | st.booleans() | NUMBERS | FLOATS | TEXTS | st.binary(max_size=8)
ANYTHING = st.recursive(
    LEAVES, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3), max_leaves=6
)


@cache
def whole[StructT: msgspec.Struct](kind: type[StructT]) -> st.SearchStrategy[StructT]:
    """Return a strategy for records whose fields have the right types but unusual values."""
    return _of(inspect.type_info(kind))


@cache
def nearly(kind: type[msgspec.Struct]) -> Strategy:
    """Return a strategy for a record's decoded tree in which some values have the wrong type."""
    return st.builds(spoiled, whole(kind).map(msgspec.to_builtins), SPOILS)


def spoiled(tree: Any, changes: list[tuple[int, Any]]) -> Any:
    """Return a tree with some values replaced. Each change selects its position with a number."""
    for where, value in changes:
        tree = _with(tree, where, value)
    return tree


def damaged(data: bytes, changes: list[tuple[int, int]]) -> bytes:
    """Return data with some bytes changed. A value above 255 deletes the byte."""
    bytes_ = bytearray(data)
    for where, value in changes:
        if bytes_:
            at = where % len(bytes_)
            bytes_[at : at + 1] = bytes([value]) if value < 256 else b""
    return bytes(bytes_)


SPOILS = st.lists(st.tuples(st.integers(0, 1 << 24), ANYTHING), max_size=3)
DAMAGES = st.lists(st.tuples(st.integers(0, 1 << 20), st.integers(0, 300)), max_size=5)


def _with(tree: Any, where: int, value: Any) -> Any:
    if not tree or not isinstance(tree, dict | list) or where % 7 == 0:
        return value
    keys = list(tree) if isinstance(tree, dict) else range(len(tree))
    key = keys[where // 7 % len(keys)]
    copy = tree.copy()
    copy[key] = _with(tree[key], where // 7, value)
    return copy


def _of(info: inspect.Type) -> Strategy:
    match info:
        case inspect.StructType():
            return _struct(info)
        case inspect.UnionType(types=types):
            return st.one_of([_of(each) for each in types])
        case inspect.TupleType(item_types=items):
            return st.tuples(*map(_of, items))
        case inspect.VarTupleType(item_type=item):
            return st.lists(_of(item), max_size=ITEMS_MAX).map(tuple)
        case inspect.DictType(key_type=key, value_type=value):
            return st.dictionaries(_of(key), _of(value), max_size=ITEMS_MAX)
        case inspect.EnumType(cls=cls):
            return st.sampled_from(list(cls))
        case inspect.LiteralType(values=values):
            return st.sampled_from(values)
        case _:
            return PLAIN[type(info)]


def _struct(info: inspect.StructType) -> Strategy:
    required = {field.name for field in info.fields if field.required} | REQUIRED_TOGETHER.get(info.cls, set())
    needed = {field.name: _of(field.type) for field in info.fields if field.name in required}
    others = {field.name: _of(field.type) for field in info.fields if field.name not in required}
    return st.fixed_dictionaries(needed, optional=others).map(lambda fields: info.cls(**fields))


REQUIRED_TOGETHER = {Issue: {"kind", "id", "name", "severity", "text", "about", "state", "waits_for"}}
"""Fields with defaults, of which a value can't have only some."""
PLAIN: dict[type[inspect.Type], Strategy] = {
    inspect.NoneType: st.none(),
    inspect.BoolType: st.booleans(),
    inspect.IntType: NUMBERS,
    inspect.FloatType: FLOATS,
    inspect.StrType: TEXTS,
    inspect.BytesType: st.binary(max_size=20),
}
