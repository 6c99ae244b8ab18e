"""Reads text files that users specify, with errors that name the file and suggest a fix."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.runtime.text_files import read_text


def read_user_file(path: Path | str, where: str) -> str:
    """Return a file's text.

    Raises InvalidArgument. ``where`` is the flag or stack file location that refers to the file.
    """
    try:
        return read_text(Path(path))
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidArgument.of((make_unreadable_file_problem(error, path, where),)) from None


def make_unreadable_file_problem(error: OSError | UnicodeDecodeError, path: Path | str, where: str) -> Problem:
    """Return the problem to report for an unreadable file. If ``path`` is empty, ``where`` is the file's name."""
    if isinstance(error, OSError):
        return Problem(path=where, reason=f"cannot be read: {error.strerror}", value=str(path))
    line = error.object.count(b"\n", 0, error.start) + 1
    location, value = (where, f"{path}:{line}") if path else (f"{where}:{line}", "")
    return Problem(
        path=location, reason=f"is neither UTF-8 nor UTF-16: {error.reason}", value=value, hint="save it as UTF-8"
    )
