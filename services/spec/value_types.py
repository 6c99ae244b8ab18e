"""Defines the types of simple setting values, each with conversions to and from user text and Docker's JSON.

Invariants: ``parse`` accepts the output of ``show``, ``read`` accepts the output of ``write``, and both round trips
preserve the value.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from enum import Enum, StrEnum
from typing import Any

from msgspec import Struct

from swarmbus.client import parsing
from swarmbus.kit.model.languages.value_parsing import NUMBER_MAX, format_duration, size
from swarmbus.spec.json import Body, nanoseconds


class Shape(Enum):
    ONE = "one"
    LIST = "list"
    """A list of strings, which flags add and remove one at a time."""
    MAP = "map"
    """A mapping of names to strings, written as NAME=value."""
    OWN = "own"
    """A complex value that the tables can't convert. Each input format parses it with its own function."""


class Kind(Struct, frozen=True, kw_only=True):
    parse: Callable[[str, str], Any]
    """The function that parses user text. Its second argument is the location for error messages, such as a flag or a
    line of a file.

    For a list, it parses one item.
    """
    show: Callable[[Any], str] = str
    read: Callable[[Body, str], Any]
    write: Callable[[Any], Any]
    shape: Shape = Shape.ONE


def number(*, minimum: int = 0, maximum: int = NUMBER_MAX) -> Kind:
    def parse(value: str, path: str) -> int:
        found = parsing.parse_int(value, path, least=minimum)
        if found > maximum:
            parsing.reject_value(path, f"must be {maximum} or less", value)
        return found

    return Kind(parse=parse, read=Body.number, write=int)


def choice(enum: type[StrEnum]) -> Kind:
    return Kind(
        parse=parsing.one_of(enum),
        show=str,
        read=lambda body, name: body.choice(name, enum),
        write=lambda member: member.value,
    )


def _unchanged(value: str, _: str) -> str:
    return value


def switch(value: str, path: str) -> bool:
    if value.lower() not in {"true", "false", "yes", "no", "on", "off"}:
        parsing.reject_value(path, "must be true or false", value)
    return value.lower() in {"true", "yes", "on"}


def _split_command(value: str, path: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(value))
    except ValueError as error:
        parsing.reject_value(path, f"cannot be split into arguments: {error}", value)


def _factor(value: str, path: str) -> float:
    try:
        return float(value)
    except ValueError:
        parsing.reject_value(path, "is not a number", value)


def _swap(value: str, path: str) -> int:
    return -1 if value.strip() == "-1" else parsing.size_bytes(value, path)


def _unsupported(*_: object) -> Any:
    raise AssertionError(
        "internal error: this value type has no generic parser, so each input format must provide its own"
    )


TEXT = Kind(parse=_unchanged, read=Body.text, write=str)
YES_NO = Kind(parse=switch, show=lambda on: "yes" if on else "no", read=Body.flag, write=bool)
NUMBER = number()
LEVEL = number(minimum=-(2**31))
SCORE = number(minimum=-1000, maximum=1000)
FACTOR = Kind(parse=_factor, show="{:g}".format, read=Body.ratio, write=float)
RATIO = Kind(parse=parsing.ratio, show="{:g}".format, read=Body.ratio, write=float)
SECONDS = Kind(parse=parsing.duration_s, show=format_duration, read=Body.seconds, write=nanoseconds)
BYTES = Kind(parse=parsing.size_bytes, show=size, read=Body.number, write=int)
SWAP = Kind(parse=_swap, show=lambda count: "-1" if count < 0 else size(count), read=Body.number, write=int)
CPUS = Kind(parse=parsing.nano_cpus, show=lambda count: f"{count / 1e9:g}", read=Body.number, write=int)
COMMAND = Kind(parse=_split_command, show=shlex.join, read=Body.texts, write=list)
TEXTS = Kind(parse=_unchanged, read=Body.texts, write=list, shape=Shape.LIST)
MAP = Kind(parse=parsing.pair, show="{0[0]}={0[1]}".format, read=Body.mapping, write=dict, shape=Shape.MAP)
OWN = Kind(parse=_unsupported, show=_unsupported, read=_unsupported, write=_unsupported, shape=Shape.OWN)
