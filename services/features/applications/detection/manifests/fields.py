"""Reads the values of a parsed manifest, which can have any type, and collects what is ignored."""

from __future__ import annotations

import re
import shlex
from collections.abc import Container, Mapping
from typing import Any, Final

from swarmbus.features.applications.detection.manifests.model import APP_NAME
from swarmbus.features.applications.special_variables import RELEASE_COMMAND
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.problems import format_variable_name

FILE_BYTES_MAX: Final = 256 << 10
ENTRIES_MAX: Final = 500
"""The number of entries that are read from a list or a table."""
REPLICAS_MAX: Final = 100
IN_STACK_FILE: Final = "in a stack file, which `swarmctl deploy --print --output stack.yaml` creates"
_WARNINGS_MAX: Final = 40
_WARNING_LENGTH_MAX: Final = 600
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class IgnoredSettings:
    """The warnings about one manifest, without duplicates."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._lines: dict[str, None] = {}

    @property
    def warnings(self) -> tuple[str, ...]:
        lines, more = [*self._lines][:_WARNINGS_MAX], len(self._lines) - _WARNINGS_MAX
        return (*lines, f"{self._file}: {more} more settings are ignored") if more > 0 else tuple(lines)

    def add(self, key: str, remedy: str) -> None:
        self._add_line(f"{key} is ignored; {remedy}")

    def reject(self, key: str, reason: str) -> None:
        self._add_line(f"{key} is ignored, because {reason}")

    def add_others(self, data: Mapping[str, Any], known: Container[str], remedies: Mapping[str, str]) -> None:
        """Add each key that has a value and isn't ``known``, with its entry in ``remedies``."""
        for key, value in data.items():
            if key in remedies and value:
                self.add(key, remedies[key])
            elif key not in known and value:
                self.reject(key, "it is not a known setting")

    def accept_variable(self, name: str, value: str) -> bool:
        """Return whether a process can have a variable. If it can't, add the reason."""
        if name == "PORT":
            self.reject("env.PORT", "the cluster assigns the port")
        elif not name or "=" in name or _CONTROL_CHARACTER.search(name) or re.search("[\0\ud800-\udfff]", value):
            self.reject(f"the variable {format_variable_name(name)!r}", "its name or value is invalid")
        else:
            return True
        return False

    def _add_line(self, text: str) -> None:
        shortened = text if len(text) <= _WARNING_LENGTH_MAX else f"{text[:_WARNING_LENGTH_MAX]}…"
        self._lines[f"{self._file}: {_CONTROL_CHARACTER.sub(' ', shortened)}"] = None


def check_size(file: str, size: int) -> None:
    if size > FILE_BYTES_MAX:
        raise InvalidArgument.at(file, f"is larger than {FILE_BYTES_MAX} bytes")


def get_table(value: object) -> dict[str, Any]:
    """Return a mapping with its keys as text, or an empty one for any other value."""
    return {str(key): value[key] for key in [*value][:ENTRIES_MAX]} if isinstance(value, dict) else {}


def get_list(value: object) -> list[Any]:
    return value[:ENTRIES_MAX] if isinstance(value, list) else []


def list_tables(value: object) -> list[dict[str, Any]]:
    """Return the mappings in a list, or the value itself if it is one."""
    return [get_table(each) for each in get_list(value) or [value] if isinstance(each, dict)]


def get_text(value: object) -> str:
    """Return a scalar as it is written, or an empty string for any other value."""
    if isinstance(value, bool):
        return str(value).lower()
    return str(value) if isinstance(value, str | int | float) else ""


def get_number(value: object) -> int | None:
    """Return the whole number that a scalar starts with, or None."""
    found = re.match(r"[0-9]{1,6}", get_text(value))
    return int(found[0]) if found else None


def format_release_remedy(line: str) -> str:
    return f"to run it before each version, run `swarmctl env set {APP_NAME} {RELEASE_COMMAND}={shlex.quote(line)}`"


def format_run_remedy(line: str) -> str:
    return f"after the first deployment, run `swarmctl run {APP_NAME} -- sh -c {shlex.quote(line)}` once"
