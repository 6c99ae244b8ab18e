"""Finds a directory's stack file, and the name of its stack. Imports no builder, so that commands start quickly."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.stacks import guess_stack_name
from swarmbus.spec.text_files import read_user_file

STACK_FILES: Final = ("stack.yaml", "stack.yml")
COMPOSE_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
"""Compose file names. A Compose file is used only if it runs a native process from the directory, because most Compose
files are meant for local development with containers.
"""
_INVALID_CHARACTERS: Final = re.compile(r"[^a-z0-9]+")
_PROCESS_DRIVER: Final = re.compile(r"(?m)^\s+(?:x-)?driver\s*:\s*[\"']?process\b")


def read_own_stack_file(directory: Path) -> tuple[str, str] | None:
    """Return the name and the text of a directory's stack file, if it has one. Raises InvalidArgument."""
    for name in (*STACK_FILES, *COMPOSE_FILES):
        text = read_user_file(directory / name, "deploy") if (directory / name).exists() else ""
        # Ignore an empty file, because the shell creates one before it runs `swarmctl deploy --print > stack.yaml`.
        if text.strip() and (name in STACK_FILES or _PROCESS_DRIVER.search(text)):
            return name, text
    return None


def read_declared_name(directory: Path) -> str:
    """Return the name in a directory's stack file, even if the file is invalid, or an empty string."""
    try:
        found = read_own_stack_file(directory)
    except InvalidArgument, OSError:
        return ""
    return guess_stack_name([found[1]]) if found else ""


def default_stack_name(directory: Path) -> str:
    """Convert a directory's name to a stack name, which is empty if no valid characters remain."""
    return _INVALID_CHARACTERS.sub("-", directory.absolute().name.lower()).strip("-")
