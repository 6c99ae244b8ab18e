"""Limits the builders' cache in a build task, which has one stack's builds and no concurrent user."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmbus.kit.runtime.files import remove_atomically
from swarmbus.operations.packages.build_cache import walk_files

DOWNLOAD_BYTES_MAX: Final = 1 << 30
_DISK_SHARE: Final = 0.1
"""The part of the task's disk for downloads. The agent discards the whole cache if it fills half of that disk."""
_ENTRIES_MAX: Final = {"builds": 1, "package-sets": 2, "python": 2, "python-interpreters": 2, "conda": 4, "node": 8}
"""The number of entries that each directory retains, unless the last build used more."""
_OWN_DOWNLOADS: Final = ("downloads", "packages", "repodata", "python-packages")


@contextmanager
def limit_task_cache(cache: Path, home: Path) -> Iterator[None]:
    """Trim the cache after a build, whether it succeeds or not. Other tools' caches are next to it, and in ``home``."""
    cache.mkdir(parents=True, exist_ok=True)
    for partial in list(cache.glob("*/.half-*")):  # A killed build leaves these.
        _remove(partial)
    os.utime(cache)
    started = cache.stat().st_mtime
    try:
        yield
    finally:
        with suppress(OSError):  # The agent enforces the limit on the total size.
            for name, count in _ENTRIES_MAX.items():
                entries = sorted(((each.lstat().st_mtime, each) for each in (cache / name).glob("*")), reverse=True)
                for entry in (each for used, each in entries[count:] if used < started):
                    _remove(entry)
            _trim_downloads(cache, home)


def _trim_downloads(cache: Path, home: Path) -> None:
    """Remove whole download caches, largest first, because only its tool knows which files belong together."""
    found = (*(cache / name for name in _OWN_DOWNLOADS), *cache.parent.iterdir(), *home.iterdir())
    directories = (each for each in found if each != cache and each.is_dir() and not each.is_symlink())
    left = min(DOWNLOAD_BYTES_MAX, _DISK_SHARE * shutil.disk_usage(cache).total)
    for size, directory in sorted((sum((x / name).lstat().st_size for name in walk_files(x)), x) for x in directories):
        left -= size
        if left < 0:
            _remove(directory)


def _remove(directory: Path) -> None:
    for parent, _, _ in os.walk(directory):
        os.chmod(parent, 0o700)  # Go makes its modules read-only.
    remove_atomically(directory)
