"""Caches directories that are expensive to build on the deploying host, such as runtimes and build output.

Invariants: an entry is renamed to its final name only when it is complete, and never changes afterward.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import stat
import sys
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import remove_atomically, sync_file_system

UNUSED_S: Final = 30 * 86400.0
"""Entries that haven't been used for this long are removed."""
ENTRIES_MAX: Final = 20
"""The number of entries that a cache retains, not counting those that a concurrent deployment may be using."""
IN_USE_S: Final = 3 * 3600.0
_STAGING: Final = ".half-"
_FLUSHED_FILES_MAX: Final = 100


def get_cache_directory() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser().absolute() / "swarmbus"


def compute_cache_key(*inputs: object) -> str:
    """Return a digest of inputs that consist of JSON types and paths."""
    return hashlib.sha256(json.dumps(inputs, sort_keys=True, default=os.fspath).encode()).hexdigest()


def hash_files(directory: Path, names: Iterable[str]) -> str:
    """Return a digest of the names, executable bits, and contents of files, and of the targets of symlinks."""
    entries = []
    for name in names:
        path = directory / name
        if path.is_symlink():
            entries.append((name, "link", os.readlink(path)))
            continue
        with path.open("rb") as file:
            kind = "executable" if os.fstat(file.fileno()).st_mode & stat.S_IXUSR else "file"
            entries.append((name, kind, hashlib.file_digest(file, "sha256").hexdigest()))
    return compute_cache_key(entries)


def get_or_build_directory(
    cache: Path,
    key: str,
    clock: Clock,
    build: Callable[[Path], object],
    *,
    entries_max: int = ENTRIES_MAX,
    is_rebuilt: bool = False,
) -> Path:
    """Return the cache entry with this key. If it doesn't exist, call ``build`` to fill an empty directory first."""
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    entry = cache / key
    if is_rebuilt and entry.exists():
        remove_atomically(entry)
    try:
        os.utime(entry)
    except FileNotFoundError:
        staging = Path(mkdtemp(prefix=_STAGING, dir=cache))
        try:
            build(staging)
            staging.chmod(0o755)
            _flush_directory(staging)  # Flush before renaming, so that a power failure can't leave an incomplete entry.
            staging.rename(entry)
        except OSError:
            if not entry.exists():  # If it exists, another process built the same entry concurrently.
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        os.utime(entry)
    _prune_cache(cache, clock.wall(), entries_max)
    return entry


def _flush_directory(directory: Path) -> None:
    """Write a directory's contents to disk. Flushing the whole file system is faster only if there are many files."""
    paths = [directory, *directory.rglob("*")]
    if len(paths) > _FLUSHED_FILES_MAX and sys.platform == "linux":
        sync_file_system(directory)
        return
    for path in paths:
        if not path.is_symlink() and (path.is_file() or path.is_dir()):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _prune_cache(cache: Path, now: float, entries_max: int) -> None:
    ages = []
    for entry in cache.iterdir():
        with suppress(FileNotFoundError):  # Another deployment may be pruning the cache concurrently.
            ages.append((now - entry.stat().st_mtime, entry))
    for rank, (age_s, entry) in enumerate(sorted(ages)):
        is_retained = rank < entries_max and not entry.name.startswith(_STAGING)  # A killed build leaves its directory.
        if age_s > (UNUSED_S if is_retained else IN_USE_S):
            remove_atomically(entry)


def walk_files(directory: Path, prefix: str = "", without: Container[str] = ()) -> Iterator[str]:
    """Yield the paths of all files and symlinks under a directory, skipping subdirectories named in ``without``."""
    for entry in os.scandir(directory):
        if not entry.is_dir(follow_symlinks=False):
            yield prefix + entry.name
        elif entry.name not in without:
            yield from walk_files(Path(entry.path), f"{prefix}{entry.name}/", without)
