"""Parses and formats the durations, sizes, numbers, and choices that users write in specs.

Each parser takes the text and the field path to report in an error, and raises InvalidArgument with one problem.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import NoReturn

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

_DURATION = compile_lazily(r"(\d+(?:\.\d+)?)(ns|us|µs|ms|s|m|h|d)")
_SECONDS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_SIZE = compile_lazily(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(?:i?b)?", re.IGNORECASE)
_DAYS_FROM_S = 2 * 86400.0
_BYTES = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}

NUMBER_MAX = 2**62
"""Larger numbers can't be encoded in a message."""
DURATION_S_MAX = 290 * 365 * 86400.0
"""The maximum duration, about 290 years, which is effectively infinite.

Longer durations are capped, because Docker clients can't represent them and dates end at the year 9999.
"""


def reject_value(path: str, reason: str, value: object, hint: str = "") -> NoReturn:
    """Raise InvalidArgument with one problem."""
    raise InvalidArgument.at(path, reason, value=str(value)[:80], hint=hint)


def parse_duration_s(text: str, path: str) -> float:
    """Parse a duration such as ``1m30s``, ``500ms``, ``0``, or a plain number into seconds, capped at 290 years."""
    compact = text.strip().replace(" ", "")
    total, position = 0.0, 0
    while match := _DURATION.match(compact, position):
        total += float(match[1]) * _SECONDS[match[2]]
        position = match.end()
    if compact and position == len(compact):
        return min(total, DURATION_S_MAX)
    if re.fullmatch(r"\d+(\.\d+)?", compact):
        return min(float(compact), DURATION_S_MAX)
    reject_value(path, "is not a duration", text, "use a value such as 1m30s, 500ms or 10s")


def parse_size_bytes(text: str, path: str) -> int:
    """Parse a size such as ``64m``, ``1.5GiB``, or ``4096`` into bytes. Units are powers of 1024, as in Docker."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        reject_value(path, "is not a size", text, "use a value such as 64m, 1g or 4096")
    size = float(match[1]) * _BYTES[match[2].lower()]
    if size > NUMBER_MAX:
        reject_value(path, "is too large", text)
    return int(size)


def format_duration(seconds: float) -> str:
    """Format seconds in command-line syntax, such as ``1m30s``."""
    if seconds < 1:
        return f"{seconds * 1000:g}ms" if seconds else "0s"
    if seconds >= _DAYS_FROM_S and seconds % 86400 == 0:
        return f"{seconds / 86400:g}d"
    hours, rest = divmod(seconds, 3600)
    minutes, rest = divmod(rest, 60)
    parts = (f"{int(hours)}h" if hours else "", f"{int(minutes)}m" if minutes else "", f"{rest:g}s" if rest else "")
    return "".join(parts)


def format_size(count: int) -> str:
    """Format a byte count in the largest suitable unit, such as ``64MiB``."""
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.4g}{unit}"
        amount /= 1024
    return f"{amount:.4g}TiB"


def format_transfer_size(count: int) -> str:
    """Format a byte count in whole decimal units, such as ``15 MB``. The minimum is ``1 kB``."""
    return f"{count / 1e6:.0f} MB" if count >= 1e6 else f"{max(1, round(count / 1e3))} kB"


def parse_signed_int(text: str, path: str) -> int:
    """Parse an integer that can be negative."""
    return parse_int(text, path, least=-(2**31))


def parse_int(text: str, path: str, *, least: int = 0) -> int:
    """Parse an integer that is at least ``least``."""
    if not re.fullmatch(r"-?\d{1,99}", text.strip()):
        reject_value(path, "is not a whole number", text)
    number = int(text)
    if number < least:
        reject_value(path, f"must be {least} or more", text)
    if number > NUMBER_MAX:
        reject_value(path, "is too large", text)
    return number


def parse_bool(text: str, path: str) -> bool:
    match text.lower():
        case "true" | "1":
            return True
        case "false" | "0":
            return False
        case _:
            reject_value(path, "is not a boolean", text, "use true or false")


def parse_enum[ChoiceT: StrEnum](kind: type[ChoiceT], text: str, path: str) -> ChoiceT:
    """Parse the value of an enum, ignoring case."""
    for member in kind:
        if member.value == text.strip().lower():
            return member
    reject_value(path, "is not one of the possible values", text, "use " + ", ".join(member.value for member in kind))


def make_enum_parser[ChoiceT: StrEnum](kind: type[ChoiceT]) -> Callable[[str, str], ChoiceT]:
    """Return a parser that calls ``parse_enum`` for this enum."""
    return partial(parse_enum, kind)
