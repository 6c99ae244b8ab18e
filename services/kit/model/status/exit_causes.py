"""Decides whether a task's exit may be caused by a missing program."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from swarmbus.kit.model.objects import TaskStatus

_COMMAND_NOT_FOUND: Final = 127
"""The exit code of a shell that can't find a program. Applications also use it for other errors."""
_NOT_FOUND_OUTPUT: Final = re.compile(r": (?:command )?not found$|(?<!shared object file): No such file or directory$")


def suggest_missing_program_fix(status: TaskStatus, lines: Sequence[str], *, is_app: bool) -> str:
    """Return the remedy if a native process may lack a program, or else an empty string.

    ``lines`` is the task's last output. Without it, the cause is unknown, so the remedy starts with a condition.
    """
    is_possible = status.exit_code == _COMMAND_NOT_FOUND and not status.container_id
    if not is_possible or (lines and not any(map(_NOT_FOUND_OUTPUT.search, lines))):
        return ""
    cause = "a program was not found;" if lines else "if the log shows that a program was not found,"
    if is_app:
        return f"{cause} add it to the application's dependencies, or install it on the nodes"
    return f"{cause} install it on the nodes, or use an absolute path or set --workdir"
