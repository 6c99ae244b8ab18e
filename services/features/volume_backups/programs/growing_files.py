"""Verifies that the end of a growing file was copied as it was at an instant, although the copy is made afterward."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Final

_BLOCK_BYTES: Final = 1 << 20


class FileTail:
    """The bytes that a file has gained since it was staged. Each is read before the instant, and only once."""

    def __init__(self, descriptor: int, start: int) -> None:
        self._descriptor, self._start, self._end = descriptor, start, start
        self._digest = hashlib.blake2b()

    def measure(self) -> int:
        """Read the file up to its current size, and return that."""
        size = os.fstat(self._descriptor).st_size
        while self._end < size and (
            block := os.pread(self._descriptor, min(_BLOCK_BYTES, size - self._end), self._end)
        ):
            self._digest.update(block)
            self._end += len(block)
        return size

    def matches(self, copy: Path) -> bool:
        with copy.open("rb") as file:
            file.seek(self._start)
            return hashlib.file_digest(file, hashlib.blake2b).digest() == self._digest.digest()
