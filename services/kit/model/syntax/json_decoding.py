"""Decodes JSON that may be invalid: a stored record, a file, or another program's output."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

_INVALID: Final = (msgspec.DecodeError, UnicodeError, RecursionError)
"""msgspec raises the other two for invalid UTF-8 in a string, and for deep nesting."""


def decode_json[ValueT](
    data: bytes | str, kind: type[ValueT], error_type: Callable[[str], Exception], problem: str
) -> ValueT:
    """Decode a value. If it is invalid, raise ``error_type`` with the message ``problem: reason``."""
    try:
        return msgspec.json.decode(data, type=kind)
    except _INVALID as error:
        raise error_type(f"{problem}: {error}") from None


def decode_json_or_none[ValueT](data: bytes | str, kind: type[ValueT]) -> ValueT | None:
    try:
        return msgspec.json.decode(data, type=kind)
    except _INVALID:
        return None
