"""Suggests corrections for misspelled names."""

from __future__ import annotations

from collections.abc import Iterable

SIMILARITY_MIN = 0.6


def find_closest_name(name: str, known: Iterable[str], similarity_min: float = SIMILARITY_MIN) -> str:
    """Return the most similar known name, or "" if none is similar enough."""
    import difflib  # noqa: PLC0415 - only needed for errors

    close = difflib.get_close_matches(name, sorted(set(known)), n=1, cutoff=similarity_min)
    return close[0] if close else ""


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint, or "" if no known name is similar enough."""
    suggestion = find_closest_name(name, known)
    return f"did you mean {suggestion}?" if suggestion else ""
