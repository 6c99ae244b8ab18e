"""A node's content-addressed store of image blobs, which it serves to other nodes.

``swarmctl image push`` and the node's registry (server.py) write to the store, and the registry reads it.

Invariants:

- A file that is named after a digest has the matching content.
- The store uses at most its share of the disk, and evicts the least recently used blobs first.
"""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, sync_directory

DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
RELATIVE_PATH: Final = "../../../volumes/images"
"""Path of the store, relative to the working directory of a task of the ``images`` service."""
SHARE: Final = 0.5
"""The store's maximum size, as a fraction of the disk space that would be free without it."""
ABANDONED_AFTER_S: Final = 3600.0
HELD_MAX: Final = 2000
"""Maximum number of digests that ``Store.list_digests`` returns."""
_TEMP_PREFIX: Final = ".arriving-"
_NOW: Final = float("inf")
"""The last-used time assigned to a blob that is still being written, so that it is never evicted."""
_NUMBERS: Final = itertools.count()
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class StoreFull(ResourceExhausted):
    """The node's disk, or the image store's share of it, has no space for another blob."""


class BlobStore:
    """The blob store of one node."""

    def __init__(self, directory: Path, share: float = SHARE) -> None:
        self.directory = directory
        self.share = share

    def open(self) -> None:
        """Create the directory. The node's user owns it, even if root pushes the first image."""
        new = [each for each in (self.directory, *self.directory.parents) if not each.exists()]
        make_directory(self.directory)
        owner = new[-1].parent.stat() if new else None
        if owner is not None and owner.st_uid and os.geteuid() == 0:
            for each in new:
                os.chown(each, owner.st_uid, owner.st_gid)

    def remove_stale_temp_files(self) -> None:
        """Remove temporary files that haven't been modified for ``ABANDONED_AFTER_S``.

        Files in use aren't affected, because an active writer, such as ``image push``, modifies its file continuously.
        """
        since = SystemClock().wall() - ABANDONED_AFTER_S
        for leftover in self.directory.glob(f"{_TEMP_PREFIX}*"):
            # The writer may have finished and renamed the file since the directory was listed.
            with suppress(FileNotFoundError):
                if leftover.stat().st_mtime < since:
                    leftover.unlink()

    def find_blob_path(self, digest: str) -> Path | None:
        """Return the path of a blob and mark it as recently used, or return None if the store doesn't have it."""
        path = self.directory / digest
        try:
            os.utime(path)
        except FileNotFoundError:
            return None
        return path

    def remove_corrupt_blob(self, damaged: Path) -> None:
        """Remove a blob that doesn't match its digest, so that it is downloaded again from a node with an intact copy."""
        print(f"{damaged.name} is corrupt on this node", flush=True)
        damaged.unlink(missing_ok=True)

    def list_digests(self) -> list[str]:
        """Return the digests of the stored blobs, most recently used first."""
        newest = sorted(self.list_file_sizes(), key=lambda each: each[0], reverse=True)
        return [path.name for _, _, path in newest if DIGEST.fullmatch(path.name)][:HELD_MAX]

    def create_temp_file(self) -> Path:
        """Create a temporary file for an incoming blob. Pass the completed file to ``commit_blob``."""
        path = self.directory / f"{_TEMP_PREFIX}{os.getpid()}-{next(_NUMBERS)}"
        descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
        if os.geteuid() == 0:
            owner = self.directory.stat()
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
        os.close(descriptor)
        return path

    def commit_blob(self, temp_file: Path, digest: str) -> None:
        """Rename a complete, verified file to its digest."""
        with temp_file.open("rb") as file:
            os.fsync(file.fileno())
        temp_file.replace(self.directory / digest)
        sync_directory(self.directory)

    def put(self, chunks: Iterable[bytes], size: int | None = None, *, since: float = _NOW) -> str:
        """Store a blob and return its digest. If ``size`` is given, call ``reserve_space`` first."""
        temp_file, content = self.create_temp_file(), hashlib.sha256()
        try:
            if size is not None:
                self.reserve_space(temp_file, size, since=since)
            with temp_file.open("r+b") as file:
                for chunk in chunks:
                    content.update(chunk)
                    file.write(chunk)
                file.truncate()
            digest = f"sha256:{content.hexdigest()}"
            self.commit_blob(temp_file, digest)
        finally:
            temp_file.unlink(missing_ok=True)
        return digest

    def reserve_space(self, temp_file: Path, size: int, *, since: float = _NOW) -> None:
        """Evict blobs until ``size`` more bytes fit in ``temp_file``, except those used at or after ``since``.

        Raises StoreFull if there isn't enough space. The Docker driver parses the start of that error's message.
        """
        self.remove_stale_temp_files()
        entries = self.list_file_sizes()
        used = sum(each[1] for each in entries)
        disk = os.statvfs(self.directory)
        limit = int((disk.f_bavail * disk.f_frsize + used) * self.share)
        if not evict_least_recently_used(entries, size, limit, since):
            raise StoreFull(
                f"no room for {size / 1e6:.0f} MB more in {os.path.abspath(self.directory)}: images are limited "
                f"to {limit / 1e6:.0f} MB, which is {self.share:.0%} of the available space"
            )

    def list_file_sizes(self) -> list[tuple[float, int, Path]]:
        """Return the time of last use, the size, and the path of each blob, including those being written."""
        found = []
        for path in self.directory.iterdir():
            if not DIGEST.fullmatch(path.name) and not path.name.startswith(_TEMP_PREFIX):
                # Skip unrelated files so that they are never evicted. A user's volume with the same name shares this
                # directory.
                continue
            try:
                status = path.stat()
            except FileNotFoundError:
                continue
            found.append((_NOW if path.name.startswith(_TEMP_PREFIX) else status.st_mtime, status.st_size, path))
        return found


def evict_least_recently_used(blobs: list[tuple[float, int, Path]], size: int, limit: int, since: float) -> bool:
    """Remove blobs that were last used before ``since`` until ``size`` more bytes fit, and return whether they do."""
    # Check that the blob can fit before evicting anything. Sizes come from other nodes, and a blob that can never fit
    # must not cause evictions.
    if sum(each[1] for each in blobs if each[0] >= since) + size > limit:
        return False
    used = sum(each[1] for each in blobs)
    for _, blob_size, path in sorted(blobs):
        if used + size <= limit:
            break
        path.unlink(missing_ok=True)
        used -= blob_size
    return True


def store_for_task(work_dir: Path) -> BlobStore:
    """Return the node's blob store, given the working directory of a task of the ``images`` service.

    The store is a volume of the native process driver, so it outlives the task and is removed with the node.
    """
    return BlobStore(work_dir / RELATIVE_PATH)
