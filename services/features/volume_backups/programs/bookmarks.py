"""Stores a volume's bookmarks in an extended attribute of its directory.

They therefore roll back, move, and disappear together with the data, and applications see no additional file. If the
attribute can't be set, a file in the node's cache takes its place. That file doesn't follow a move.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from swarmbus.features.volume_backups.core.branches import Bookmark
from swarmbus.kit.model.storage.volume_copies import BOOKMARKS_ATTRIBUTE, CLONE_PREFIX
from swarmbus.kit.runtime.files import sync_directory, write_atomic


class BookmarkStore:
    """The bookmarks of one volume."""

    def __init__(self, directory: Path, cache: Path) -> None:
        """``directory`` is the volume, or the agent's clone of it."""
        is_clone = directory.parent.name.startswith(CLONE_PREFIX)
        self._directory = (directory.parent.with_name(directory.name) if is_clone else directory).resolve()
        identity = os.fsencode(f"{self._directory}:{self._directory.stat().st_ino}")
        self._fallback = cache / f"{hashlib.sha256(identity).hexdigest()[:32]}.bookmarks"

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Keep the volume's other job from changing the bookmarks between a read and a write."""
        # Don't lock the volume's directory, because an application may lock that too.
        with self._fallback.with_name("bookmarks.lock").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def read(self) -> tuple[Bookmark, ...]:
        """Return the bookmarks, or none if they are missing or invalid. A task that mounts the volume can write them."""
        with suppress(OSError, ValueError, msgspec.DecodeError):
            has_file = self._fallback.exists()
            encoded = self._fallback.read_bytes() if has_file else os.getxattr(self._directory, BOOKMARKS_ATTRIBUTE)
            return msgspec.json.decode(encoded, type=tuple[Bookmark, ...])
        return ()

    def write(self, bookmarks: Sequence[Bookmark]) -> None:
        encoded = msgspec.json.encode(bookmarks)
        try:
            os.setxattr(self._directory, BOOKMARKS_ATTRIBUTE, encoded)
            sync_directory(self._directory)
        except OSError:
            write_atomic(self._fallback, encoded)
        else:
            if self._fallback.exists():
                self._fallback.unlink()
                sync_directory(self._fallback.parent)
