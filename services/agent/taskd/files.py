"""File and directory helpers for taskd, the daemon that supervises native process tasks.

They replace shutil, whose import would add a megabyte to taskd's memory use.
"""

from __future__ import annotations

import os
from contextlib import suppress

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def remove_tree(path: str) -> None:
    """Remove a file or a directory tree, skipping anything that can't be removed. Links are removed, never followed.

    A task chooses the depth of its own tree, so this function uses neither recursion nor full paths.
    """
    with suppress(OSError):
        _remove_contents(os.open(path, _DIRECTORY))
    _remove_entry(path, None)


def _remove_contents(current: int) -> None:
    """Empty the directory that has this descriptor, and close the descriptor."""
    above: list[tuple[os.stat_result, str, list[str]]] = []
    try:
        names = os.listdir(current)
        while names or above:
            previous = current
            if names:
                name = names.pop()
                try:
                    current = os.open(name, _DIRECTORY, dir_fd=previous)
                except OSError:
                    _remove_entry(name, previous)
                    continue
                above.append((os.fstat(previous), name, names))
                os.close(previous)
                names = os.listdir(current)
            else:
                parent, name, names = above.pop()
                current = os.open("..", _DIRECTORY, dir_fd=previous)
                os.close(previous)
                if not os.path.samestat(parent, os.fstat(current)):
                    return  # The directory was moved, so its new parent may be outside the tree.
                _remove_entry(name, current)
    finally:
        os.close(current)


def _remove_entry(name: str, directory: int | None) -> None:
    with suppress(OSError):
        try:
            os.unlink(name, dir_fd=directory)
        except IsADirectoryError:
            os.rmdir(name, dir_fd=directory)
