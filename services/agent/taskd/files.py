"""File and directory helpers for taskd, the daemon that supervises native process tasks.

They replace shutil, whose import would add a megabyte to taskd's memory use.
"""

from __future__ import annotations

import os
from contextlib import suppress


def remove_tree(path: str) -> None:
    """Remove a file or a directory tree, skipping anything that can't be removed. Links are removed, never followed."""
    for parent, directories, files in os.walk(path, topdown=False):
        for name in files:
            with suppress(OSError):
                os.unlink(f"{parent}/{name}")
        for name in directories:
            target = f"{parent}/{name}"
            with suppress(OSError):
                os.unlink(target) if os.path.islink(target) else os.rmdir(target)
    with suppress(OSError):
        os.rmdir(path) if os.path.isdir(path) else os.unlink(path)
