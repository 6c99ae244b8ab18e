"""Simulates disks that lose power. The files are real, and a power loss keeps the synced data and any prefix of the
rest.

Each node has one ``SimDisk``. Each run of its raft process gets a separate ``Mount``, so that a killed process can't
write.

Invariant: after ``lose_power``, the files are in a state that a real disk could be in:
- Synced bytes are present.
- Unsynced bytes are present up to some point, and the last write may be torn.
- A rename, creation, or removal may be undone unless its directory was synced afterward.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from swarmbus.kit.runtime.files import DurableFileSystem


class ProcessDied(BaseException):
    """The process dies in the middle of a write. Only the simulator catches this exception."""


@dataclass(slots=True)
class _Renamed:
    source: Path
    target: Path
    before: bytes | None
    """The target's previous contents, or None if it didn't exist."""


@dataclass(slots=True)
class _Removed:
    path: Path
    before: bytes


class SimDisk:
    """The disk of one node."""

    def __init__(self, rng: random.Random, *, reserves: bool = True) -> None:
        self.rng = rng
        self.reserves = reserves
        """False for a disk that doesn't support preallocation, whose files are faster to read."""
        self.synced: dict[Path, int] = {}
        """The durable size of each file that may have unsynced data."""
        self.pending: list[_Renamed | _Removed] = []
        """Directory changes that a power loss may undo."""
        self.full = False
        """Whether operations that need disk space fail."""
        self.operations = 0
        self.torn = 0
        """The number of changes that power losses have discarded."""
        self._fuse: tuple[int, Callable[[], None]] | None = None
        self._mount: Mount | None = None

    def mount(self) -> Mount:
        """Return a mount for the next run of the process."""
        self.kill()
        self._mount = Mount(self)
        return self._mount

    def schedule_power_loss(self, operations: int, die: Callable[[], None]) -> None:
        """Schedule a power loss in the middle of an upcoming operation, at which point ``die`` is called."""
        self._fuse = (operations, die)

    def cancel_power_loss(self) -> None:
        """Cancel a scheduled power loss."""
        self._fuse = None

    def kill(self) -> None:
        """Mark the process that uses this disk as dead, so that its further operations have no effect."""
        if self._mount is not None:
            self._mount.release()
            self._mount = None

    def lose_power(self) -> None:
        """Discard some or all of the unsynced changes."""
        self.kill()
        self._fuse = None
        for change in reversed(self.pending):
            if self.rng.random() < 0.5:
                # Directory changes become durable in order, so only a suffix of them is undone.
                break
            self._undo(change)
        self.pending.clear()
        for path, size in sorted(self.synced.items()):
            if path.exists():
                self._tear(path, size)
        self.synced.clear()

    @property
    def fails_next(self) -> bool:
        """Whether the power fails during the next operation."""
        return self._fuse is not None and self._fuse[0] <= 1

    def step(self) -> None:
        """Count an operation, which may trigger the scheduled power loss."""
        self.operations += 1
        if self._fuse is not None:
            left, die = self._fuse
            self._fuse = (left - 1, die) if left > 1 else None
            if left <= 1:
                die()
                raise ProcessDied
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")

    def _undo(self, change: _Renamed | _Removed) -> None:
        self.torn += 1
        if isinstance(change, _Removed):
            change.path.write_bytes(change.before)
            return
        if change.target.exists():
            change.target.rename(change.source)
            self.synced[change.source] = self.synced.pop(change.target, change.source.stat().st_size)
        if change.before is not None:
            change.target.write_bytes(change.before)

    def _tear(self, path: Path, synced: int) -> None:
        data = path.read_bytes().rstrip(b"\0")  # strip preallocated space
        if len(data) <= synced:
            return
        self.torn += 1
        retained = self.rng.randint(synced, len(data))
        torn = bytearray(data[:retained])
        if retained > synced and self.rng.random() < 0.3:
            at = self.rng.randrange(synced, retained)
            torn[at:] = bytes(retained - at)
        path.write_bytes(bytes(torn))


class Mount(DurableFileSystem):
    """The disk as one run of a process sees it."""

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk
        self._open: dict[int, Path] = {}
        self._alive = True

    def release(self) -> None:
        """Mark the process as dead and close its files."""
        self._alive = False
        for descriptor in list(self._open):
            self.close(descriptor)

    def create(self, path: Path, mode: int = 0o600) -> int:
        """Create a file."""
        self._step()
        descriptor = super().create(path, mode)
        self._open[descriptor] = path
        self._disk.synced[path] = 0
        return descriptor

    def write(self, descriptor: int, data: bytes) -> None:
        """Write the data, or die after a partial write."""
        if self._alive and self._disk.fails_next:
            super().write(descriptor, data[: self._disk.rng.randrange(len(data) + 1)])
        self._step()
        super().write(descriptor, data)

    def preallocate(self, descriptor: int, size: int, *, with_zeros: bool) -> None:
        """Preallocate a file to this size."""
        if self._disk.reserves:
            super().preallocate(descriptor, size, with_zeros=with_zeros)

    def sync(self, descriptor: int) -> None:
        """Make what was written durable."""
        self._step()
        self._disk.synced[self._open[descriptor]] = os.lseek(descriptor, 0, os.SEEK_CUR)

    def close(self, descriptor: int) -> None:
        """Close a file."""
        if self._open.pop(descriptor, None) is not None:
            os.close(descriptor)

    def truncate(self, path: Path, size: int) -> None:
        """Truncate a file."""
        self._step()
        super().truncate(path, size)

    def sync_existing_file(self, path: Path) -> None:
        """Make a file's current contents durable."""
        self._step()
        self._disk.synced[path] = path.stat().st_size

    def replace(self, path: Path, target: Path) -> None:
        """Rename a file."""
        self._step()
        disk = self._disk
        disk.pending.append(_Renamed(path, target, target.read_bytes() if target.exists() else None))
        if path in disk.synced:
            disk.synced[target] = disk.synced.pop(path)
        for descriptor, name in self._open.items():
            if name == path:
                self._open[descriptor] = target
        super().replace(path, target)

    def remove(self, path: Path) -> None:
        """Remove a file."""
        self._step()
        if path.exists():
            self._disk.pending.append(_Removed(path, path.read_bytes()))
        self._disk.synced.pop(path, None)
        super().remove(path)

    def sync_directory(self, path: Path) -> None:
        """Make a directory's changes durable."""
        self._step()
        self._disk.pending = [change for change in self._disk.pending if _directory(change) != path]

    def _step(self) -> None:
        if not self._alive:
            raise ProcessDied
        self._disk.step()


def _directory(change: _Renamed | _Removed) -> Path:
    return change.target.parent if isinstance(change, _Renamed) else change.path.parent
