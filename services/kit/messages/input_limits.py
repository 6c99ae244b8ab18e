"""Clamps the sizes, numbers, times, and ports in messages from other nodes.

An out-of-range value is clamped instead of rejected. This way, the cluster doesn't lose the reports of a node with a
wrong clock or of a task with a very long error message. Binary data is passed through unchanged, because the frame size
already limits it.

The rules depend on a value's type and field name, so they apply to new messages automatically. Numbers named ``…port``
are ports, and those named ``timestamp``, ``at``, ``since``, or ``…_at`` are times.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum
from operator import is_
from typing import Any

import msgspec
from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.model.validation.validate import PORT_MAX
from swarmbus.kit.model.value import Value

TEXT_MAX = 4096
"""The maximum length of a string. Control characters other than tabs and newlines are removed."""
NUMBER_MAX = (1 << 53) - 1
"""The largest integer that JSON represents exactly. The sum of a thousand such values still fits in 64 bits."""
AHEAD_MAX_S = 86_400.0
"""How far in the future a timestamp may be. Clocks can differ by hours if a time zone is misconfigured.

A timestamp that is further ahead, or invalid, is replaced with the current time.
"""
ITEMS_MAX = 1 << 16
"""The maximum total number of items in all of a message's lists.

The number is limited because checking the items blocks other work. For comparison, an agent reports 500 tasks at a
time.
"""
RECORD_BYTES_MAX = 16 << 10
"""The maximum stored size of the data that a node reports about itself or about one of its tasks.

At this size, a batch of 64 task statuses fits in one transaction, and a list of hundreds of nodes fits in one reply.
"""

_EXPIRY_MAX_S = 366 * 86_400.0
_TIMES = {"timestamp", "at", "since"}
_CONTROL_CHARACTERS = dict.fromkeys({*range(32), *range(127, 160)} - {ord("\n"), ord("\t")})
_STEPS = ((1024, 4096), (128, 4096), (128, 64), (0, 0))
"""Pairs of a maximum string length and a maximum list length, which are tried in order until a record fits."""
_NEWEST_LAST = {"saved"}
"""The list fields that have their newest items last. Truncating them removes items from the start."""

_encode = msgspec.msgpack.Encoder().encode


class _ClampState:
    """The state for checking one message."""

    __slots__ = ("left", "now")

    def __init__(self, now: float) -> None:
        self.now = now
        self.left = ITEMS_MAX

    def count_items(self, items: int) -> None:
        """Count a list's items against the limit before checking them."""
        self.left -= items
        if self.left < 0:
            raise InvalidArgument(f"the message has more than {ITEMS_MAX} items: split them across several requests")


def clamp_message[ValueT: Value](value: ValueT, now: float) -> ValueT:
    """Return a message with all values clamped, or the same object if none changed.

    Raises InvalidArgument if the message has too many items.
    """
    fit: ValueT = _clamp_struct(value, "", _ClampState(now))
    return fit


def truncate_to_size_limit[ValueT: Value](value: ValueT) -> ValueT:
    """Shrink a record to at most ``RECORD_BYTES_MAX``, by truncating long strings first and then long lists."""
    for text, items in _STEPS:
        if len(_encode(value)) <= RECORD_BYTES_MAX:
            break
        value = _truncate(value, text, items)
    return value


def _clamp_struct(value: Any, name: str, walk: _ClampState) -> Any:
    changes: dict[str, Any] = {}
    for field in value.__struct_fields__:
        old = getattr(value, field)
        if old:  # Empty values are always within the limits.
            fit = _FITS[type(old)]
            if fit is not None and (new := fit(old, field, walk)) is not old:
                changes[field] = new
    return replace(value, **changes) if changes else value


def _clamp_text(value: str, name: str, walk: _ClampState) -> str:
    if len(value) <= TEXT_MAX and value.isprintable():
        return value
    fit = value[:TEXT_MAX].translate(_CONTROL_CHARACTERS)
    return value if fit == value else fit


def _clamp_int(value: int, name: str, walk: _ClampState) -> int:
    if name.endswith("port"):
        return value if 0 < value <= PORT_MAX else 0
    return value if -NUMBER_MAX <= value <= NUMBER_MAX else int(math.copysign(NUMBER_MAX, value))


def _clamp_float(value: float, name: str, walk: _ClampState) -> float:
    if name == "expires_at":
        return value if 0.0 <= value <= walk.now + _EXPIRY_MAX_S else walk.now
    if name in _TIMES or name.endswith("_at"):
        return value if 0.0 <= value <= walk.now + AHEAD_MAX_S else walk.now
    return value if -NUMBER_MAX <= value <= NUMBER_MAX else 0.0


def _clamp_list(value: tuple[Any, ...], name: str, walk: _ClampState) -> tuple[Any, ...]:
    walk.count_items(len(value))
    fit = tuple([_clamp_value(each, name, walk) for each in value])
    return value if all(map(is_, fit, value, strict=False)) else fit


def _clamp_dict(value: dict[Any, Any], name: str, walk: _ClampState) -> dict[Any, Any]:
    walk.count_items(len(value))
    return {_clamp_value(key, name, walk): _clamp_value(each, name, walk) for key, each in value.items()}


def _clamp_value(value: Any, name: str, walk: _ClampState) -> Any:
    fit = _FITS[type(value)]
    return value if fit is None else fit(value, name, walk)


Fit = Callable[[Any, str, _ClampState], Any]


class _ClampFunctionsByType(dict[type, Fit | None]):
    """Maps a type to its clamping function, or to None if its values are always valid, as enum members are."""

    def __missing__(self, kind: type) -> Fit | None:
        fit = self[kind] = _clamp_struct if issubclass(kind, Value) else None
        return fit


_FITS = _ClampFunctionsByType(
    {str: _clamp_text, int: _clamp_int, float: _clamp_float, tuple: _clamp_list, dict: _clamp_dict, LogLine: None}
)
"""The clamping function for each type.

Log lines are skipped because there are so many of them. The type of their timestamp already limits its range, and no
other number in them matters.
"""


def _truncate(value: Any, text: int, items: int) -> Any:
    """Truncate a value's strings and lists to these lengths."""
    match value:
        case Enum():
            return value
        case str():
            return value[:text]
        case bytes():
            return value[: text * 4]
        case tuple():
            return tuple(_truncate(each, text, items) for each in value[:items])
        case dict():
            return {_truncate(key, text, items): _truncate(value[key], text, items) for key in list(value)[:items]}
        case msgspec.Struct():
            fields = {name: getattr(value, name) for name in value.__struct_fields__}
            for name in _NEWEST_LAST & fields.keys():
                fields[name] = fields[name][max(0, len(fields[name]) - items) :]
            return type(value)(**{name: _truncate(each, text, items) for name, each in fields.items()})
        case _:
            return value
