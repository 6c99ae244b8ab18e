"""Puts the files that ``PERSISTENT_PATHS`` names on a volume."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.spec.stack.file import StackFile

PERSISTENT_PATHS: Final = "PERSISTENT_PATHS"
"""The application variable with the paths, separated by commas."""


def add_persistent_paths(file: StackFile, paths: Sequence[str]) -> StackFile:
    """Return the stack with more paths to keep, which are absolute or relative to the application's directory."""
    return replace(file, persistent_paths=tuple(dict.fromkeys((*file.persistent_paths, *paths))))
