"""Reads the port that a Dockerfile's image listens on, and its volumes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

DOCKERFILE: Final = "Dockerfile"
DEFAULT_PORT: Final = 8080
"""The value of ``PORT`` for an image that exposes no port."""
_PORT_MAX: Final = 65535
_ARGUMENTS_LENGTH_MAX: Final = 20_000
_INSTRUCTION: Final = re.compile(r"(?im)^[ \t]*(FROM|ARG|ENV|EXPOSE)[ \t]+(.*)")
_ASSIGNMENT: Final = re.compile(r"""(\w+)=["']?([^\s"']*)""")
_VARIABLE: Final = re.compile(r"\$\{?(\w+)(?::?-([^}]*))?\}?")


def find_exposed_port(text: str) -> int | None:
    """Return the first TCP port that the last build stage exposes, or else its ``PORT`` variable, or else None."""
    variables: dict[str, str] = {}
    stages: dict[str, list[str]] = {}
    ports: list[str] = []
    for keyword, fields, assigned in _read_instructions(text):
        variables |= assigned
        if keyword == "FROM" and fields:
            ports = stages[fields[-1].lower()] = list(stages.get(fields[0].lower(), ()))
        elif keyword == "EXPOSE":
            ports += [each.lower().removesuffix("/tcp") for each in fields]
    numbers = (int(each) for each in (*ports, variables.get("PORT", "")) if re.fullmatch(r"[0-9]{1,5}", each))
    return next((each for each in numbers if 0 < each <= _PORT_MAX), None)


def _read_instructions(text: str) -> Iterator[tuple[str, list[str], dict[str, str]]]:
    """Yield each instruction's keyword, its expanded arguments without options, and the variables that it sets."""
    text = re.sub(r"\\[ \t]*\r?\n", " ", re.sub(r"(?m)^[ \t]*#.*\n", "", text))
    variables: dict[str, str] = {}
    for keyword, arguments in _INSTRUCTION.findall(text):
        expanded = _VARIABLE.sub(lambda found: variables.get(found[1]) or found[2] or "", arguments)
        expanded = expanded[:_ARGUMENTS_LENGTH_MAX]
        fields = [each.strip("\"'") for each in expanded.split() if not each.startswith("--")]
        assigned: dict[str, str] = {}
        if keyword.upper() in {"ARG", "ENV"}:
            assigned = dict(_ASSIGNMENT.findall(expanded)) or ({fields[0]: fields[1]} if len(fields) == 2 else {})
        variables.update(assigned)
        yield keyword.upper(), fields, assigned
