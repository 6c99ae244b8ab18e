"""Defines the types of simple setting values, each with conversions to and from user text and Docker's JSON.

Invariants: ``parse`` accepts the output of ``show``, ``read`` accepts the output of ``write``, and both round trips
preserve the value.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from enum import Enum, StrEnum
from typing import Any

from swarmbus.kit.model import parsing
from swarmbus.kit.model.syntax.value_parsing import NUMBER_MAX, format_duration, format_size
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.json import JsonObjectReader, seconds_to_nanoseconds


class ValueShape(Enum):
    ONE = "one"
    LIST = "list"
    """A list of strings, which flags add and remove one at a time."""
    MAP = "map"
    """A mapping of names to strings, written as NAME=value."""
    OWN = "own"
    """A complex value that the tables can't convert. Each input format parses it with its own function."""


class SettingValueType(FrozenStruct):
    parse: Callable[[str, str], Any]
    """The function that parses user text. Its second argument is the location for error messages, such as a flag or a
    line of a file.

    For a list, it parses one item.
    """
    show: Callable[[Any], str] = str
    read: Callable[[JsonObjectReader, str], Any]
    write: Callable[[Any], Any]
    shape: ValueShape = ValueShape.ONE


def make_integer_type(*, minimum: int = 0, maximum: int = NUMBER_MAX) -> SettingValueType:
    def parse(value: str, path: str) -> int:
        found = parsing.parse_int(value, path, least=minimum)
        if found > maximum:
            parsing.reject_value(path, f"must be {maximum} or less", value)
        return found

    return SettingValueType(parse=parse, read=JsonObjectReader.get_int, write=int)


def make_enum_type(enum: type[StrEnum]) -> SettingValueType:
    return SettingValueType(
        parse=parsing.make_enum_parser(enum),
        show=str,
        read=lambda body, name: body.get_enum(name, enum),
        write=lambda member: member.value,
    )


def _return_unchanged(value: str, _: str) -> str:
    return value


def parse_bool(value: str, path: str) -> bool:
    if value.lower() not in {"true", "false", "yes", "no", "on", "off"}:
        parsing.reject_value(path, "must be true or false", value)
    return value.lower() in {"true", "yes", "on"}


def _split_command(value: str, path: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(value))
    except ValueError as error:
        parsing.reject_value(path, f"cannot be split into arguments: {error}", value)


def _parse_float(value: str, path: str) -> float:
    try:
        return float(value)
    except ValueError:
        parsing.reject_value(path, "is not a number", value)


def parse_size_or_unlimited(value: str, path: str) -> int:
    return -1 if value.strip() == "-1" else parsing.parse_size_bytes(value, path)


def _raise_unsupported_conversion(*_: object) -> Any:
    raise AssertionError(
        "internal error: this value type has no generic parser, so each input format must provide its own"
    )


TEXT = SettingValueType(parse=_return_unchanged, read=JsonObjectReader.get_str, write=str)
YES_NO = SettingValueType(
    parse=parse_bool, show=lambda on: "yes" if on else "no", read=JsonObjectReader.get_bool, write=bool
)
NUMBER = make_integer_type()
LEVEL = make_integer_type(minimum=-(2**31))
SCORE = make_integer_type(minimum=-1000, maximum=1000)
FACTOR = SettingValueType(parse=_parse_float, show="{:g}".format, read=JsonObjectReader.get_float, write=float)
RATIO = SettingValueType(parse=parsing.ratio, show="{:g}".format, read=JsonObjectReader.get_float, write=float)
SECONDS = SettingValueType(
    parse=parsing.parse_duration_s,
    show=format_duration,
    read=JsonObjectReader.get_duration_s,
    write=seconds_to_nanoseconds,
)
BYTES = SettingValueType(parse=parsing.parse_size_bytes, show=format_size, read=JsonObjectReader.get_int, write=int)
SWAP = SettingValueType(
    parse=parse_size_or_unlimited,
    show=lambda count: "-1" if count < 0 else format_size(count),
    read=JsonObjectReader.get_int,
    write=int,
)
CPUS = SettingValueType(
    parse=parsing.nano_cpus, show=lambda count: f"{count / 1e9:g}", read=JsonObjectReader.get_int, write=int
)
COMMAND = SettingValueType(parse=_split_command, show=shlex.join, read=JsonObjectReader.texts, write=list)
TEXTS = SettingValueType(parse=_return_unchanged, read=JsonObjectReader.texts, write=list, shape=ValueShape.LIST)
MAP = SettingValueType(
    parse=parsing.pair, show="{0[0]}={0[1]}".format, read=JsonObjectReader.get_str_map, write=dict, shape=ValueShape.MAP
)
OWN = SettingValueType(
    parse=_raise_unsupported_conversion,
    show=_raise_unsupported_conversion,
    read=_raise_unsupported_conversion,
    write=_raise_unsupported_conversion,
    shape=ValueShape.OWN,
)
