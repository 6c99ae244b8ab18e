"""Reads a JSON file whose loss is harmless, such as a cache, or a process's notes for its next start."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none


def read_json_or_none[ValueT](path: Path, kind: type[ValueT]) -> ValueT | None:
    """Return the value in a file, or None if the file is missing, unreadable, or invalid."""
    try:
        return decode_json_or_none(path.read_bytes(), kind)
    except OSError:
        return None
