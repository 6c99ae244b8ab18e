"""Reads the untrusted files of a repository, within size limits."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

FILE_BYTES_MAX: Final = 256 << 10


def is_inside(directory: Path, path: Path) -> bool:
    """Return whether a path stays in a directory when its symbolic links are followed."""
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(directory))


def read_source_text(path: Path) -> str:
    """Return a file's text, or an empty string if the file is missing, unreadable, or too large to be handwritten."""
    try:
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            return ""
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except (OSError, ValueError):
        return ""
