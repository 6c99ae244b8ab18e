"""Redacts Docker objects for clients of a plain TCP listener that present no token, leaving only names and numbers.

Labels aren't redacted, because service discovery depends on them. The exception is a metric's command.
"""

from __future__ import annotations

import base64
from typing import Any

from swarmbus.spec.docker.scaling_labels import METRIC
from swarmbus.spec.json import Json

REDACTED = "(withheld: shown with the token of --http-token-file)"
_REDACTED_DATA = base64.b64encode(REDACTED.encode()).decode()
_LINES = frozenset({"Env"})
"""The keys whose values are lists of ``NAME=value`` strings. Only the names stay visible."""
_COMMANDS = frozenset({"Command", "Test"})
"""The keys whose values are command lists.

Only the first item, an executable name or a health check type, stays visible.
"""
_ARGUMENTS = frozenset({"Args"})
_MAPPINGS = frozenset({"Options", "DriverOpts", "PublishContext", "VolumeContext"})
"""The keys whose values are driver options, which can include passwords for storage and log servers."""
_DATA = frozenset({"Data"})
_PLAIN = frozenset({str, int, float, bool, type(None)})
"""Scalar types, which make up most of a large response and need no recursion."""


def redact(value: Any) -> Any:
    """Return a JSON value with the same structure and its sensitive values redacted."""
    return _redact_value(value, "", {})


def _redact_value(value: Any, key: str, seen: dict[int, Json]) -> Any:
    """Redact the value that is stored under ``key``.

    ``seen`` caches the results for objects that appear more than once, because tasks share templates and networks.
    """
    if isinstance(value, dict):
        if key in _MAPPINGS:
            return dict.fromkeys(value, REDACTED)
        if key == "Labels":
            return {name: REDACTED if name.startswith(METRIC) else each for name, each in value.items()}
        return seen[id(value)] if id(value) in seen else _redact_object(value, seen)
    match value:
        case list() if key in _LINES:
            return [f"{line.partition('=')[0]}={REDACTED}" for line in value]
        case list() if key in _COMMANDS:
            return value[:1] + [REDACTED] * (len(value) > 1)
        case list() if key in _ARGUMENTS:
            return [REDACTED] * bool(value)
        case list():
            return [each if each.__class__ in _PLAIN else _redact_value(each, "", seen) for each in value]
        case str() if key in _DATA:
            return _REDACTED_DATA
        case _:
            return value


def _redact_object(value: Json, seen: dict[int, Json]) -> Json:
    redacted = seen[id(value)] = value.copy()
    for name, each in value.items():
        if each and (each.__class__ not in _PLAIN or name in _DATA):
            redacted[name] = _redact_value(each, name, seen)
    return redacted


def has_redacted_values(body: bytes) -> bool:
    """Return whether a request body contains redaction placeholders, which would overwrite the real values."""
    return REDACTED.encode() in body or _REDACTED_DATA.encode() in body
