"""Measures the disk space of directories that share files through hard links."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

BLOCK_BYTES: Final = 512


class SpaceMeter:
    """Counts each file and directory once, in the first measurement that reaches it."""

    def __init__(self, should_stop: Callable[[], bool] = lambda: False) -> None:
        self._should_stop = should_stop
        self._seen: set[tuple[int, int]] = set()

    def exclude(self, directory: str) -> None:
        with suppress(OSError):
            status = os.stat(directory)
            self._seen.add((status.st_dev, status.st_ino))

    def measure(self, paths: Iterable[Path]) -> int:
        """Return the allocated bytes, without following links or entering other file systems. Blocks."""
        total = 0
        for top in paths:
            pending, device = [str(top)], None
            while pending and not self._should_stop():
                with suppress(OSError):
                    status = os.lstat(path := pending.pop())
                    device = status.st_dev if device is None else device
                    if status.st_dev != device or (device, status.st_ino) in self._seen:
                        continue
                    total += status.st_blocks * BLOCK_BYTES
                    is_directory = stat.S_ISDIR(status.st_mode)
                    if is_directory or status.st_nlink > 1 or path == str(top):
                        self._seen.add((device, status.st_ino))
                    if is_directory:
                        pending += (f"{path}/{name}" for name in os.listdir(path))
        return total
