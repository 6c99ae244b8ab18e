"""Reads a small file in a task's working directory, which is far cheaper than running ``cat`` in its sandbox."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable


@runtime_checkable
class SupportsWorkDirectory(Protocol):
    def get_work_directory(self) -> Path | None:
        """Return the task's working directory if the driver created it on this host, and the task can't replace it."""


def read_work_file(directory: Path, name: str, bytes_max: int) -> bytes:
    """Return the start of a regular file that the task's user owns, or else nothing. A link could reveal other files."""
    with suppress(OSError):
        descriptor = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            found = os.fstat(descriptor)
            if stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and found.st_uid == directory.stat().st_uid:
                return os.read(descriptor, bytes_max)
        finally:
            os.close(descriptor)
    return b""
