"""Hides the output of health checks and metric commands in status text."""

from __future__ import annotations

import re

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

_PROBE_OUTPUT = compile_lazily(r"(exit code (?:-?\d+|None)(?=: )|healthy: (?:HTTP \d{3}|received)(?= )).*", re.DOTALL)
"""Matches the result of a health check or metric command. Its output has no delimiter, so the match has all the rest."""


def may_quote_probe_output(encoded: bytes) -> bool:
    """Return whether an encoded reply may have text that ``without_probe_output`` changes, without decoding it."""
    return b"exit code " in encoded or b"healthy: " in encoded


def without_probe_output(text: str) -> str:
    """Return a message up to the point where it quotes what a health check or metric command printed."""
    found = _PROBE_OUTPUT.search(text)
    return text if found is None else f"{text[: found.end(1)]} (output hidden)"
