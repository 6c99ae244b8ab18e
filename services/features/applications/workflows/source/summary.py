"""Formats the first lines of ``swarmctl deploy``: the parts of the application, and the changes. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import format_count

_PORT: Final = re.compile(r"\$\{?PORT\b")
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "fish", "ksh", "zsh"})


def format_app_summary(name: str, file: str, programs: int, others: int, toolchains: Iterable[str]) -> str:
    """Return the summary line that lists the parts of an application."""
    parts = [format_count(programs, "native service")] if programs else []
    if others or not programs:
        parts += [format_count(others, "service" if not programs else "other service")]
    return ", ".join((f"{name}: {' and '.join(parts)} from {file}", *dict.fromkeys(toolchains)))


def unexpanded_port_warnings(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each native process whose command has ``$PORT`` but no shell to expand it."""
    for spec in specs:
        argv = spec.task.container.command
        has_shell = any(part.rpartition("/")[2] in _SHELLS for part in argv)
        if spec.task.driver == "process" and not has_shell and any(_PORT.search(part) for part in argv):
            yield (
                f"{spec.annotations.name}: $PORT is not expanded because the command has no shell; use "
                f"{{{{.Task.Port}}}}"
            )
