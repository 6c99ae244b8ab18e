"""Generates messages that a malicious or broken node might send: correctly typed, but with extreme sizes and values.

They are derived from the message types, so new messages and fields are covered automatically. All values come from a
seed.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import inspect

from swarmbus.kit.messages.method import ANYONE, WORKER, Call, Feed
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.model.value import Value

SIZES = (100_000, 1 << 20, 3 << 20)
"""Sizes of large messages: accepted by the store, accepted only once, and too large for anything but a frame."""
NUMBERS = (-(1 << 63), -1, 0, 1, 80, 65_535, 65_536, 1 << 31, (1 << 63) - 1, (1 << 64) - 1)
TIMES = (float("nan"), float("inf"), float("-inf"), -1.0, 0.0, 1e9, 4e9, 1e300)
TEXTS = (
    "",
    " ",
    "\0",
    "\x1b[2J\n",
    "../../x",
    "{{.Task.ID}}",
    "127.0.0.1",
    "::1",
    "fe80::1%\nflush",
    "10.0.0.1:1",
    "é" * 5000,
)
ITEMS = (0, 1, 3)

NON_MANAGER_METHODS: tuple[Call[Any, Any] | Feed[Any, Any], ...] = tuple(
    method for method in METHODS if isinstance(method, Call | Feed) and method.roles & {WORKER, ANYONE}
)
"""All methods that callers other than managers can use."""


class MessageGenerator:
    """Generates extreme messages.

    ``known`` has valid values by field name, used most of the time so that messages aren't rejected early.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.known: Mapping[str, Sequence[object]] = {}
        self._remaining_bytes = 0

    def generate[MessageT: Value](self, kind: type[MessageT], *, is_large: bool) -> MessageT:
        """Return a message. A large message is filled with long strings and data."""
        self._remaining_bytes = self.rng.choice(SIZES) if is_large else 0
        message: MessageT = self._of(inspect.type_info(kind), "")
        return message

    def _of(self, info: inspect.Type, name: str) -> Any:
        if name in self.known and self.rng.random() < 0.9:
            return self.rng.choice(self.known[name])
        match info:
            case inspect.StructType():
                fields = [each for each in info.fields if each.required or self.rng.random() < 0.9]
                return info.cls(**{each.name: self._of(each.type, each.name) for each in fields})
            case inspect.UnionType(types=types):
                return self._of(self.rng.choice(types), name)
            case inspect.VarTupleType(item_type=item):
                return tuple(self._of(item, name) for _ in range(self.rng.choice(ITEMS)))
            case inspect.DictType(key_type=key, value_type=value):
                return {self._of(key, ""): self._of(value, "") for _ in range(self.rng.choice(ITEMS))}
            case inspect.Metadata(type=inner):
                return self._of(inner, name)
            case inspect.EnumType(cls=kind):
                return self.rng.choice(list(kind))
            case _:
                return self._leaf(info)

    def _leaf(self, info: inspect.Type) -> Any:
        odd = {
            inspect.IntType: NUMBERS,
            inspect.FloatType: TIMES,
            inspect.BoolType: (False, True),
            inspect.NoneType: (None,),
        }
        if type(info) in odd:
            return self.rng.choice(odd[type(info)])
        text = self._long("x") or self.rng.choice(TEXTS)
        return text.encode() if isinstance(info, inspect.BytesType) else text

    def _long(self, letter: str) -> str:
        """Return a string that uses all or half of the message's remaining size, so that other fields can be long too."""
        size = self._remaining_bytes // self.rng.choice((1, 2))
        self._remaining_bytes -= size
        return letter * size


def summarize(message: msgspec.Struct) -> str:
    """Return a truncated representation of a message for test output."""
    return repr(message)[:500]
