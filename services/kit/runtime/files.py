"""Helpers for crash-safe file storage: atomic writes, directory syncs, and file locks."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from io import BufferedIOBase
from pathlib import Path
from typing import IO, Final, Self

from swarmbus.kit import portable
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.dynamic_users import is_task_group

READ_BYTES: Final = 1 << 20


class DurableFileSystem:
    """The file operations that the store relies on. The simulator's implementation discards unsynced writes."""

    def create(self, path: Path, mode: int = 0o600) -> int:
        """Create or truncate a file, and return its descriptor."""
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)

    def write(self, descriptor: int, data: bytes) -> None:
        """Write all of the data. Raises OSError if the write fails."""
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]

    def preallocate(self, descriptor: int, size: int, *, with_zeros: bool) -> None:
        """Preallocate a file to this size if there is disk space, because syncs are faster when a file doesn't grow.

        ``with_zeros`` writes zeros instead of only allocating the space. Without it, the first sync of each allocated
        extent requires a file system journal entry, which also delays other writes.
        """
        with contextlib.suppress(OSError):
            if with_zeros:
                written = os.fstat(descriptor).st_size
                os.pwrite(descriptor, bytes(max(0, size - written)), written)
            else:
                os.posix_fallocate(descriptor, 0, size)

    def release_preallocated(self, descriptor: int, size: int) -> None:
        """Release the space that was preallocated beyond this size, if possible."""
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, size)

    def sync(self, descriptor: int) -> None:
        portable.fdatasync(descriptor)

    def close(self, descriptor: int) -> None:
        os.close(descriptor)

    def truncate(self, path: Path, size: int) -> None:
        """Shorten a file; durable on return."""
        descriptor = os.open(path, os.O_WRONLY)
        try:
            os.ftruncate(descriptor, size)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def sync_existing_file(self, path: Path) -> None:
        """Flush a file that an earlier process wrote to disk, regardless of how that process exited.

        The contents are rewritten first. After a failed sync, the kernel marks the data as written even though it might
        not be on disk, so another sync alone wouldn't help.
        """
        descriptor = os.open(path, os.O_WRONLY)
        try:
            self.write(descriptor, path.read_bytes())
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def replace(self, path: Path, target: Path) -> None:
        """Rename a file over another one; durable after ``sync_directory``."""
        path.replace(target)

    def remove(self, path: Path) -> None:
        """Remove a file if it exists. The removal is durable after ``sync_directory``."""
        path.unlink(missing_ok=True)

    def sync_directory(self, path: Path) -> None:
        sync_directory(path)

    def write_atomic(self, path: Path, data: bytes, *, mode: int = 0o600) -> None:
        """Replace a file so that a crash leaves the old or the new content, never a mix; durable on return."""
        self.write_chunks_atomic(path, (data,), mode=mode)

    def write_chunks_atomic(self, path: Path, chunks: Iterable[bytes], *, mode: int = 0o600) -> None:
        """Like ``write_atomic``, but for content that shouldn't be in memory all at once."""
        temporary = path.with_name(f".tmp-{path.name}")
        descriptor = self.create(temporary, mode)
        try:
            os.fchmod(descriptor, mode)
            for chunk in chunks:
                self.write(descriptor, chunk)
            self.sync(descriptor)
        finally:
            self.close(descriptor)
        self.replace(temporary, path)
        self.sync_directory(path.parent)


REAL_DISK = DurableFileSystem()


def write_atomic(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file so that a crash leaves the old or the new content, never a mix; durable on return."""
    REAL_DISK.write_atomic(path, data, mode=mode)


def read_text_or_empty(path: Path) -> str:
    """Return a file's text, or an empty string if the file can't be read."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def read_chunks(file: IO[bytes] | BufferedIOBase, limit: int = sys.maxsize) -> Iterator[bytes]:
    """Yield the next ``limit`` bytes of a file in chunks, or fewer if the file ends."""
    while chunk := file.read(min(READ_BYTES, limit)):
        limit -= len(chunk)
        yield chunk


def sync_directory(path: Path) -> None:
    """Make renames and creations in a directory durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_file_system(directory: Path | int) -> None:
    """Flush the one file system that contains a directory, given by path or descriptor. Linux only. Raises OSError.

    Unlike fsync, syncfs also covers links, device nodes, and unreadable files, and needs only one journal commit for a
    whole tree. Linux reports write errors to syncfs since version 5.8.
    """
    descriptor = os.dup(directory) if isinstance(directory, int) else os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        portable.call_libc("syncfs", descriptor)
    finally:
        os.close(descriptor)


def remove_path(path: Path) -> None:
    """Remove a directory tree, a file, or a symbolic link, if it exists. Links are never followed."""
    if path.is_dir(follow_symlinks=False):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def remove_atomically(path: Path) -> None:
    """Remove a directory atomically, so that it is either complete or absent after a crash.

    The directory is first renamed to ``.half-NAME``, which a crash can leave behind.
    """
    half = path.with_name(f".half-{path.name}")
    shutil.rmtree(half, ignore_errors=True)
    # Ignore a missing directory, which another process may have removed first.
    with contextlib.suppress(FileNotFoundError):
        path.rename(half)
    shutil.rmtree(half, ignore_errors=True)


def make_directory(path: Path, *, mode: int = 0o700) -> None:
    """Create a directory with exactly this mode, and parents that other users can't write to.

    An existing directory's contents are preserved. So is the right of a node's tasks to traverse it, because they keep
    running while the node's processes stop and start.
    """
    for missing in reversed([parent for parent in path.parents if not parent.exists()]):
        missing.mkdir(mode=0o755, exist_ok=True)
    path.mkdir(exist_ok=True)
    found = path.stat()
    path.chmod(mode | 0o010 | (found.st_mode & 0o001) if is_task_group(found.st_gid) else mode)


class FileLock:
    """An exclusive lock that the kernel drops when the process dies."""

    def __init__(self, path: Path, holder: str) -> None:
        self._path = path
        self._holder = holder
        self._descriptor = -1

    def acquire(self) -> None:
        """Acquire the lock, or raise FailedPrecondition naming the process that has it."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            owner = os.pread(descriptor, 64, 0).decode(errors="replace").strip() or "unknown"
            os.close(descriptor)
            raise FailedPrecondition(
                f"the lock file {self._path} is held by process {owner}: "
                f"{self._holder} is already running with this directory"
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
