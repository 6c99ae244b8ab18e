"""Chooses the command that starts an application that has no Procfile."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.spec.apps.python import detect_python_commands
from swarmbus.spec.apps.source_tree import StartCommand

CANDIDATES_MAX: Final = 8


def list_start_commands(directory: Path) -> list[StartCommand]:
    """Return the commands that could start the web process of the application in a directory."""
    return detect_python_commands(directory)[:CANDIDATES_MAX]


def detect_start_command(directory: Path) -> StartCommand | None:
    """Return the command that starts the web process, or None if there is no single certain command."""
    found = list_start_commands(directory)
    return found[0] if len(found) == 1 and found[0].is_certain else None
