"""Formats times as Docker does (RFC 3339 with nanoseconds), and parses its inputs (seconds, RFC 3339, or empty)."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache

from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.spec.json import BadRequest

ZERO = "0001-01-01T00:00:00Z"
_LAST = 253_402_300_799.0
"""The end of the year 9999, the last representable date."""


def sanitize_timestamp(seconds: float) -> float:
    """Return a timestamp that a node reported, or 0 if it is unset or invalid.

    A node with a broken clock can report a value that can't be represented as a date or in JSON.
    """
    return seconds if 0 < seconds <= _LAST else 0.0


def format_rfc3339(seconds: float) -> str:
    """Format a timestamp in UTC. An unset timestamp becomes Go's zero time."""
    if not sanitize_timestamp(seconds):
        return ZERO
    whole = int(seconds)
    nanos = round((seconds - whole) * 1e9) % 1_000_000_000
    return f"{_format_whole_seconds(whole)}.{nanos:09d}Z"


@lru_cache(maxsize=4096)  # Cache the result, because many tasks of a large cluster have timestamps in the same second.
def _format_whole_seconds(whole: int) -> str:
    return f"{datetime.fromtimestamp(whole, UTC):%Y-%m-%dT%H:%M:%S}"


def parse_time(text: str, path: str) -> float:
    """Parse a time into seconds since the epoch. An empty string is 0."""
    if not text:
        return 0.0
    try:
        seconds = float(text)
    except ValueError:
        pass
    else:
        if -_LAST <= seconds <= _LAST:
            return seconds
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        raise BadRequest.at(path, "is not a valid time", text[:80]) from None


def parse_time_or_age(text: str, path: str, now: float) -> float:
    """Parse an absolute time, or a duration before ``now`` such as ``24h``."""
    try:
        return parse_time(text, path)
    except BadRequest:
        return now - parse_duration_s(text, path)
