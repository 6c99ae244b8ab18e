"""A node's content-addressed store of image blobs, which it serves to other nodes.

``swarmctl image push`` and the node's registry (server.py) write to the store, and the registry reads it.

Invariants:

- A file that is named after a digest has the matching content.
- A writer never deletes an image's intact blob. It requests space from the agent, and fails if there is too little.
- An upload leases its blobs, so that the agent retains them until the leader lists the image. A lease is a modification
  time in the future, which needs no disk space and survives a restart.
"""

from __future__ import annotations

import copy
import errno
import fcntl
import hashlib
import itertools
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from swarmbus.addons.images.space_requests import AgentSocket, SpaceLimit, SpaceRequest
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.runtime.clock import SystemClock, poll_blocking
from swarmbus.kit.runtime.files import make_directory, sync_directory

DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
RELATIVE_PATH: Final = "../../../volumes/images"
"""Path of the store, relative to the working directory of a task of the ``images`` service."""
RESERVED_SHARE: Final = 0.05
RESERVED_BYTES_MAX: Final = 256 << 20
"""Images leave this fraction of the disk free for the node's state, up to this size."""
STACK_BLOB_BYTES_MIN: Final = 128 << 10
"""Smaller blobs count as this size toward a stack's limit, which limits the number of files."""
LEASE_S: Final = 3600.0
ABANDONED_AFTER_S: Final = 3600.0
LOCK_TIMEOUT_S: Final = 60.0
_LOCK_RETRY_S: Final = 0.005
HELD_MAX: Final = 2000
"""Maximum number of digests that ``Store.list_digests`` returns."""
_TEMP_PREFIX: Final = ".arriving-"
_NUMBERS: Final = itertools.count()
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class StoreFull(ResourceExhausted):
    """The node's disk, or the image store's share of it, has no space for another blob."""


RequestSpace = Callable[[SpaceRequest], list[str]]


class Shortfall(NamedTuple):
    """A limit that new blobs would exceed."""

    limit: SpaceLimit
    missing_bytes: int
    capacity_bytes: int
    explanation: str


class _Lease(NamedTuple):
    """A blob's modification times before and after an upload leased it. The first is None for a new blob."""

    before: float | None
    after: float | None


def request_nothing(_: SpaceRequest) -> list[str]:
    return []


class BlobStore:
    """The blob store of one node."""

    blob_bytes_min = 0

    def __init__(self, directory: Path, request_space: RequestSpace = request_nothing) -> None:
        self.directory = directory
        self.request_space = request_space
        self._root = directory
        self._own_stacks: tuple[str, ...] = ()
        self._leases: dict[str, _Lease] | None = None

    def start_upload(self) -> Self:
        """Return a view of the store that tracks its leases, so that it can release them without ending any others."""
        self.open()
        view = copy.copy(self)
        view._leases = {}
        return view

    def release_leases(self, *, image: Container[str] | None = None) -> None:
        """Release this upload's leases. The blobs of a complete ``image`` stay leased, and other new files are deleted."""
        with lock_directory(self._root):
            for digest, lease in (self._leases or {}).items():
                path = self.directory / digest
                if digest in (image or ()) or _read_time(path) != lease.after:
                    continue
                if image is not None and lease.before is None:
                    path.unlink()
                else:
                    _set_time(path, lease.before or SystemClock().wall())

    @contextmanager
    def _lock_blob(self, digest: str) -> Iterator[Path]:
        with lock_directory(self._root):
            before = _read_time(path := self.directory / digest)
            yield path
            if self._leases is not None:
                own = self._leases.get(digest)
                self._leases[digest] = _Lease(own.before if own and own.after == before else before, _read_time(path))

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
        path = self.directory / digest
        return path if path.exists() else None

    def lease_blob(self, digest: str) -> Path | None:
        """Protect a blob from deletion and return its path, or return None if the store doesn't have it."""
        try:
            with self._lock_blob(digest) as path:
                _set_time(path, SystemClock().wall() + LEASE_S)
        except FileNotFoundError:
            return None
        return self.directory / digest

    def remove_corrupt_blob(self, damaged: Path) -> None:
        """Remove a blob that doesn't match its digest, so that it is downloaded again from a node with an intact copy."""
        print(f"{damaged.name} is corrupt on this node", flush=True)
        damaged.unlink(missing_ok=True)

    def list_digests(self) -> list[str]:
        """Return the digests of the stored blobs, newest first."""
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
        with self._lock_blob(digest) as path:
            temp_file.replace(path)
        sync_directory(self.directory)

    def put(self, chunks: Iterable[bytes], size: int | None = None) -> str:
        """Store and lease a blob, and return its digest. If ``size`` is given, call ``reserve_space`` first."""
        temp_file, content = self.create_temp_file(), hashlib.sha256()
        try:
            if size is not None:
                self.reserve_space(temp_file, size)
            with temp_file.open("r+b") as file:
                for chunk in chunks:
                    content.update(chunk)
                    file.write(chunk)
                file.truncate()
            digest = f"sha256:{content.hexdigest()}"
            _set_time(temp_file, SystemClock().wall() + LEASE_S)
            self.commit_blob(temp_file, digest)
        except OSError as error:
            if error.errno in FULL:  # Another writer has taken the space.
                raise _build_full_error(size or 0, f"{error.strerror}; free disk space, and try again") from error
            raise
        finally:
            temp_file.unlink(missing_ok=True)
        return digest

    def reserve_space(self, temp_file: Path, size: int, digest: str = "") -> None:
        """Extend ``temp_file`` to ``size`` bytes. Raises StoreFull if they don't fit after the agent has freed space."""
        for is_last_attempt in (False, True):
            with lock_directory(self._root):
                shortfall = next(self._find_shortfalls(max(size, self.blob_bytes_min), temp_file), None)
                if shortfall is None:
                    os.truncate(temp_file, size)
                    return
            if is_last_attempt:
                raise _build_full_error(size, shortfall.explanation)
            self._free_space(max(size, self.blob_bytes_min), SpaceRequest(blob=digest), temp_file)

    def free_space_for_image(self, size: int) -> list[str]:
        """Request space for the rest of an upload, and return the images of older releases that were deleted for it."""
        return self._free_space(size, SpaceRequest(is_whole_image=True))

    def finish_upload(self, unpacked_bytes: int) -> list[str]:
        """Notify the agent, and request the space to unpack an image, like ``free_space_for_image``."""
        missing = sum(each.missing_bytes for each in self._find_disk_shortfall(unpacked_bytes))
        return self.request_space(SpaceRequest(missing_bytes=missing, own_stacks=self._own_stacks, is_whole_image=True))

    def can_ever_fit(self, size: int) -> bool:
        return all(size <= each.capacity_bytes for each in self._find_shortfalls(size, None))

    def _free_space(self, size: int, request: SpaceRequest, temp_file: Path | None = None) -> list[str]:
        deleted = []
        for limit in reversed(SpaceLimit) if self.can_ever_fit(size) else ():
            for each in (each for each in self._find_shortfalls(size, temp_file) if each.limit is limit):
                deleted += self.request_space(
                    replace(request, missing_bytes=each.missing_bytes, limit=limit, own_stacks=self._own_stacks)
                )
                if any(left.limit is limit for left in self._find_shortfalls(size, temp_file)):
                    return deleted  # Freeing space within a wider limit would be in vain.
        return deleted

    def _find_shortfalls(self, size: int, temp_file: Path | None) -> Iterator[Shortfall]:
        return self._find_disk_shortfall(size)

    def _find_disk_shortfall(self, size: int) -> Iterator[Shortfall]:
        disk = os.statvfs(self._root)
        total, free = disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
        reserved = min(int(total * RESERVED_SHARE), RESERVED_BYTES_MAX)
        if size + reserved > free:
            used = sum(each[1] for each in self.list_file_sizes())
            explanation = (
                f"its disk has {free / 1e6:.0f} MB free, of which {reserved / 1e6:.0f} MB are reserved, and stored "
                f"images use {used / 1e6:.0f} MB; run `swarmctl node df` to see what uses the disk, and then free "
                "space or remove unused services"
            )
            yield Shortfall(SpaceLimit.DISK, size + reserved - free, total - reserved, explanation)

    def list_file_sizes(self) -> list[tuple[float, int, Path]]:
        """Return the modification time, the size, and the path of each blob, including those being written."""
        found = []
        for path in self.directory.iterdir():
            if not DIGEST.fullmatch(path.name) and not path.name.startswith(_TEMP_PREFIX):
                # A user's volume with the same name shares this directory.
                continue
            try:
                status = path.stat()
            except FileNotFoundError:
                continue
            found.append((status.st_mtime, status.st_size, path))
        return found


def _build_full_error(size: int, explanation: str) -> StoreFull:
    """The Docker driver parses the start of this error's message."""
    return StoreFull(f"no room for {max(1.0, size / 1e6):.0f} MB more on this node: {explanation}")


def _set_time(path: Path, at: float) -> None:
    os.utime(path, (at, at), follow_symlinks=False)


def _read_time(path: Path) -> float | None:
    with suppress(FileNotFoundError):
        return path.lstat().st_mtime
    return None


def is_leased(modified_at: float, now: float) -> bool:
    """A time far in the future comes from a wrong clock, and must not protect a blob for years."""
    return now < modified_at <= now + 24 * LEASE_S


@contextmanager
def lock_directory(root: Path, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[None]:
    """Hold the lock under which a store's blobs are added, leased, and deleted. Raises TimeoutError."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for _ in poll_blocking(timeout_s, _LOCK_RETRY_S):
            with suppress(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
        else:
            raise TimeoutError(errno.ETIMEDOUT, "another process has locked the image store", str(root))
        yield
    finally:
        os.close(descriptor)


def store_for_task(work_dir: Path) -> BlobStore:
    """Return the node's blob store, given the working directory of a task of the ``images`` service.

    The store is a volume of the native process driver, so it outlives the task and is removed with the node.
    """
    return BlobStore(work_dir / RELATIVE_PATH, AgentSocket(work_dir / "../../..").request_space)
