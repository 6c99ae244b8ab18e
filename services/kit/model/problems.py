"""Collects the validation errors of a spec."""

from __future__ import annotations

import re

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.text import truncate

FOUND_MAX = 500
"""Maximum number of reported errors. The user sees further errors after fixing these."""
_VALUE_LENGTH_MAX = 80


def format_variable_name(text: str) -> str:
    """Return the name at the start of a variable's entry. Whatever the separator is, the rest may be a secret."""
    name, *rest = re.split(r"[^\w.-]", text, maxsplit=1)
    return f"{name}…" if rest else name


class Problems:
    def __init__(self) -> None:
        self.found: list[Problem] = []

    @property
    def is_full(self) -> bool:
        return len(self.found) >= FOUND_MAX

    def add(self, path: str, reason: str, value: object = "", hint: str = "") -> None:
        if self.is_full:
            return
        text = str(value)
        text = truncate(text, _VALUE_LENGTH_MAX)
        self.found.append(Problem(path=path, reason=reason, value=text, hint=hint))

    def check_minimum(self, path: str, value: float, least: float, hint: str = "") -> None:
        if not value >= least:  # The comparison is negated so that NaN fails the check.
            self.add(path, f"must be at least {least:g}", value, hint)

    def check_range(self, path: str, value: float, least: int, most: int) -> None:
        if not least <= value <= most:
            self.add(path, f"must be between {least} and {most}", value)
