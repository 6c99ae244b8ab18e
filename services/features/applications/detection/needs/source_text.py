"""Reads the untrusted files of a repository, within size limits."""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

FILE_BYTES_MAX: Final = 256 << 10
TOTAL_BYTES_MAX: Final = 12 << 20
ENTRIES_MAX: Final = 20_000
_SKIPPED_DIRECTORY: Final = re.compile(
    r"[._].*|node_modules|vendor|venv|dist|build|out|coverage|docs?|examples?|samples?|tests?|testdata|testing|specs?|e2e"
    r"|cypress|playwright|fixtures|mocks?|bench(?:marks?)?|scripts?|tools|migrations?|seeds?|seeders|generated"
    r"|public|static|assets|client|frontend|front-end|components|locales"
)
_SKIPPED_FILE: Final = re.compile(
    r"^\.|[._-](?:test|spec|e2e|stories|min|d)\.|^(?:tests?|seeds?|gulpfile|Gruntfile|magefile)\b"
    r"|^(?:jest|vitest|playwright|cypress|webpack|vite|rollup|eslint|tailwind)\."
)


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


def read_server_files(directory: Path, suffixes: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the path and text of source files, except for tests, scripts, and front ends. Outer files come first."""
    remaining_bytes = TOTAL_BYTES_MAX
    for path, entry in islice(_walk_directory(directory), ENTRIES_MAX):
        if entry.name.endswith(suffixes) and not _SKIPPED_FILE.search(entry.name) and path.isprintable():
            text = read_source_text(Path(entry)) if not entry.is_symlink() or is_inside(directory, Path(entry)) else ""
            if (remaining_bytes := remaining_bytes - len(text)) < 0:
                return
            yield path, text


def _walk_directory(directory: Path) -> Iterator[tuple[str, os.DirEntry[str]]]:
    pending = deque([""])
    while pending:
        parent = pending.popleft()
        try:
            with os.scandir(directory / parent) as entries:
                listed = sorted(islice(entries, ENTRIES_MAX), key=lambda each: each.name)
        except OSError:
            continue
        for entry in listed:
            if entry.is_dir(follow_symlinks=False) and not _SKIPPED_DIRECTORY.fullmatch(entry.name):
                pending.append(f"{parent}{entry.name}/")
            yield parent + entry.name, entry
