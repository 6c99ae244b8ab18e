"""Converts values to JSON data, and flattens nested JSON to dotted names for comparison."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from enum import IntEnum, StrEnum
from typing import Any

import msgspec

REDACTED = "(redacted)"
REGISTRY_AUTH = "registry_auth"
_ISSUE_JSON_KEYS = {"mend": "remedy", "words": "last_log_lines"}


def with_issue_json_keys(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the wire fields of an issue or finding under their JSON keys."""
    return {_ISSUE_JSON_KEYS.get(name, name): value for name, value in fields.items()}


def get_wire_fields(value: msgspec.Struct) -> dict[str, Any]:
    """Return all fields by their wire names. These are the JSON keys, and don't change when an attribute is renamed."""
    fields = dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    keys = getattr(value, "wire_keys", None)  # An issue and a finding each have a part of their type's fields.
    return fields if keys is None else {key: fields[key] for key in keys}


def to_json_value(value: object) -> Any:
    """Convert a value to dicts, lists, strings, and numbers."""
    match value:
        case msgspec.Struct():
            fields = {key: to_json_value(item) for key, item in get_wire_fields(value).items()}
            if fields.get(REGISTRY_AUTH):
                fields[REGISTRY_AUTH] = REDACTED  # Hide the credentials, which only nodes need.
            if "mend" in fields:
                fields = with_issue_json_keys(fields)
                fields = {key: x for key, x in fields.items() if x or key not in {"commands", "uncertified_hosts"}}
            tag = value.__struct_config__.tag
            return fields if tag is None else {"type": tag, **fields}
        case IntEnum():
            return value.name.lower()
        case StrEnum():
            return value.value
        case bytes():
            return base64.b64encode(value).decode()
        case dict():
            return {str(key): to_json_value(item) for key, item in value.items()}
        case tuple() | list():
            return [to_json_value(item) for item in value]
        case _:
            return value


def flatten_json(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the leaves of a JSON value with their dotted names. Lists and empty objects are treated as leaves."""
    if isinstance(value, dict) and value:
        for key, inner in value.items():
            yield from flatten_json(inner, f"{path}.{key}" if path else key)
    else:
        yield path, value
