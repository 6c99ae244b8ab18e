"""Reads the port that a Dockerfile's image listens on."""

from __future__ import annotations

import re
from typing import Final

DOCKERFILE: Final = "Dockerfile"
DEFAULT_PORT: Final = 8080
"""The value of ``PORT`` for an image that exposes no port."""
_PORT_MAX: Final = 65535
_INSTRUCTION: Final = re.compile(r"(?im)^[ \t]*(FROM|ARG|ENV|EXPOSE)[ \t]+(.*)")
_ASSIGNMENT: Final = re.compile(r"""(\w+)=["']?([^\s"']*)""")
_VARIABLE: Final = re.compile(r"\$\{?(\w+)(?::?-([^}]*))?\}?")


def find_exposed_port(text: str) -> int | None:
    """Return the first TCP port that the last build stage exposes, or else its ``PORT`` variable, or else None."""
    text = re.sub(r"\\[ \t]*\r?\n", " ", re.sub(r"(?m)^[ \t]*#.*\n", "", text))
    variables: dict[str, str] = {}
    stages: dict[str, list[str]] = {}
    ports: list[str] = []
    for keyword, arguments in _INSTRUCTION.findall(text):
        expanded = _VARIABLE.sub(lambda found: variables.get(found[1]) or found[2] or "", arguments)
        fields = [each.strip("\"'") for each in expanded.lower().split() if not each.startswith("--")]
        if keyword.upper() == "FROM" and fields:
            ports = stages[fields[-1]] = list(stages.get(fields[0], ()))
        elif keyword.upper() == "EXPOSE":
            ports += [each.removesuffix("/tcp") for each in fields]
        elif assignments := _ASSIGNMENT.findall(expanded):
            variables.update(assignments)
        elif len(fields) == 2:
            variables[expanded.split()[0]] = fields[1]
    numbers = (int(each) for each in (*ports, variables.get("PORT", "")) if re.fullmatch(r"[0-9]{1,5}", each))
    return next((each for each in numbers if 0 < each <= _PORT_MAX), None)
