"""Matches release versions against npm's version ranges, such as ``20.x``, ``^18.17 || >=20``, and ``18 - 22``."""

from __future__ import annotations

import re
from typing import Final

Version = tuple[int, ...]
"""Major, minor, and patch numbers."""


_COMPARATOR: Final = re.compile(
    r"(>=|<=|>|<|=|\^|~>?)?v?((?:[0-9]{1,9}|[xX*])(?:\.(?:[0-9]{1,9}|[xX*])){0,2})(?:[-+][\w.+-]+)?"
)


def parse_version(text: str) -> Version:
    """Return the leading numbers of a version, which can be incomplete."""
    found = re.match(r"v?([0-9]+(?:\.[0-9]+){0,2})", text)
    return tuple(map(int, found[1].split("."))) if found else ()


def format_version(version: Version) -> str:
    return ".".join(map(str, version))


def satisfies_range(version: Version, text: str) -> bool:
    """Return whether a version is in a range. An empty range allows every version. Raises ValueError."""
    text = re.sub(r"(\S+)\s+-\s+(\S+)", r">=\1 <=\2", text)
    alternatives = re.sub(r"(?<=[<>=^~])\s+", "", text).split("||")
    # Evaluate every comparator, so that an invalid range is rejected regardless of the version.
    results = [[_satisfies_comparator(version, each) for each in alternative.split()] for alternative in alternatives]
    return any(map(all, results))


def _satisfies_comparator(version: Version, text: str) -> bool:
    if (found := _COMPARATOR.fullmatch(text)) is None:
        raise ValueError(f"invalid version range: {text}")
    limit = parse_version(found[2])
    start = version[: len(limit)]
    match found[1]:
        case "^":
            fixed = next((index + 1 for index, number in enumerate(limit) if number), len(limit))
            return start >= limit and version[:fixed] == limit[:fixed]
        case "~" | "~>":
            return start >= limit and start[:2] == limit[:2]
        case operator:
            comparisons = {">=": start >= limit, "<=": start <= limit, ">": start > limit, "<": start < limit}
            return comparisons.get(operator, start == limit)
