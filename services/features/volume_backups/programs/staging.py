"""Maintains the staged copy of a volume, which restic reads instead of the live files.

The copy outlasts its job, so that the next run writes only the differences. The agent deletes it once it is unused.

Invariants:

- Only the node's user can reach the copy, and nothing is written below an entry that isn't one of its directories.
- A hard link to a live file is never written to, and neither is its metadata.
- The copy has an index only while it matches that index. Without one, or after a reboot, it is built again.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import posixpath
import shutil
import stat
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from swarmbus.addons.file_trees import proc_fd_path
from swarmbus.agent.shell.staged_copies import remove_staged_copy
from swarmbus.agent.taskd.processes import boot_id
from swarmbus.features.volume_backups.core.instants import Cut, Entry, Scan
from swarmbus.features.volume_backups.programs.volume_scans import GONE, open_entry, to_entry
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.portable import FICLONE, SEEK_DATA, SEEK_HOLE, call_libc
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory

COLD_S: Final = 3600.0
"""If space is short, a file that wasn't written for this long is linked instead of copied."""
_RESERVED_BYTES: Final = (64 << 20, 1 << 30)
"""The limits of the space that a copy leaves for the tasks and for Raft. Between them, that is 2% of the disk."""
_BLOCK_BYTES: Final = 128 << 10
_CHECK_BYTES: Final = 1 << 20
_SETTLE_NS: Final = 10**9
"""A write gets its timestamp before its data arrives, so a copy that is made this soon afterward is compared again."""
_WRITE_AND_WAIT: Final = 7
_SIBLING_PREFIX: Final = ".staged-"
_CLOCK: Final = SystemClock()


class Limits(NamedTuple):
    """The conditions under which files are copied."""

    at_ns: int
    deadline: float = inf
    """On the monotonic clock. It is finite while writers are waiting."""


class _Index(msgspec.Struct):
    identity: str = ""
    entries: dict[str, Entry] = {}
    """The metadata of each entry's original. The change time is 0 if the two may differ anyway."""
    linked: set[str] = set()
    at: float = 0.0
    """The instant that the copy has, or 0."""
    hook: str = ""
    """The ``before`` hook that ran before that instant."""


def locate_staging(volume: Path, copies_dir: Path) -> Path:
    """Return the directory that a volume's jobs share."""
    return copies_dir / volume_copies.STAGING / hashlib.sha256(os.fsencode(volume)).hexdigest()[:32]


@contextmanager
def open_staged_copy(volume: Path, staging_dir: Path) -> Iterator[StagedCopy]:
    """Wait until the volume's other job has finished with the copy, and yield it. Raises OSError."""
    make_directory(staging_dir)
    with (staging_dir / volume_copies.STAGING_LOCK).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with suppress(FileExistsError):
            (staging_dir / volume_copies.STAGING_VOLUME).symlink_to(volume)
        staged = StagedCopy(volume, staging_dir / volume_copies.STAGING_COPY)
        try:
            yield staged
        finally:
            with suppress(OSError):  # The agent deletes what remains.
                os.utime(lock.fileno())
                staged.remove_if_wasteful()


class StagedCopy:
    def __init__(self, volume: Path, top: Path) -> None:
        self.volume = volume
        self._top = top
        self.directory = top / "tree" / volume.name
        self.probe = top / "probe"
        """A file from which to read the file system's clock."""
        self._index_file = top / "index.json"
        identity = f"{boot_id()} {volume.stat().st_ino}"
        self.index = _Index(identity)
        with suppress(OSError, ValueError, msgspec.ValidationError):
            # Unlike msgspec, this module accepts file names that aren't UTF-8.
            stored = msgspec.convert(json.loads(self._index_file.read_bytes()), _Index)
            self.index = stored if stored.identity == identity else self.index
        self._can_clone = False
        self._unchecked_bytes = 0
        self._cold_before_ns = -inf
        self._twins: dict[Entry, str] = {}
        """A path of each staged file whose original has several links."""

    def start_update(self, scan: Scan) -> None:
        """Prepare the copy for changes, and decide whether it links to the cold files."""
        self.index.at = 0.0
        self._index_file.unlink(missing_ok=True)
        if not self.index.entries:
            self._create()
        for path, entry in self.index.entries.items():
            if entry.is_directory and entry.mode & stat.S_IRWXU != stat.S_IRWXU:
                (self.directory / path).chmod(stat.S_IRWXU)
        if self._top.stat().st_dev != self.volume.stat().st_dev:
            return
        with suppress(OSError), self.probe.open("rb") as source, self.probe.with_suffix(".clone").open("wb") as target:
            fcntl.ioctl(target, FICLONE, source.fileno())
            self._can_clone = True
        disk = shutil.disk_usage(self._top)
        spare_bytes = disk.free + self._count_copied_bytes() - disk.total // 10
        total_bytes = sum(each.size for each in scan.entries.values()) - sum(scan.hole_bytes.values())
        if total_bytes > spare_bytes / 2 and not self._can_clone:
            self._cold_before_ns = (_CLOCK.wall() - COLD_S) * 10**9
            for path in [x for x, entry in self.index.entries.items() if self._is_cold(entry)]:
                if path not in self.index.linked:
                    self._remove(path)

    def _create(self) -> None:
        """Create an empty copy, if possible on the volume's file system, because links and clones can't leave that."""
        remove_staged_copy(self._top)
        parent, device = self.volume.parent.stat(), self.volume.stat().st_dev
        is_private = parent.st_uid == os.geteuid() and parent.st_mode & 0o222 == stat.S_IWUSR
        if is_private and parent.st_dev == device != self._top.parent.stat().st_dev:
            sibling = self.volume.with_name(_SIBLING_PREFIX + self._top.parent.name)
            remove_staged_copy(sibling)
            self._top.symlink_to(sibling)
        self._top.resolve().mkdir(mode=0o700)
        self.directory.parent.mkdir()
        self.probe.touch()

    def finish_update(self, at: float, hook: str) -> None:
        """Give the directories their modes and times, and record the copy's instant, or 0 if it has none."""
        for path, entry in reversed(self.index.entries.items()):
            if entry.is_directory:
                status = (target := self.directory / path).lstat()
                if (status.st_mode, status.st_mtime_ns) != (entry.mode, entry.modified_ns):
                    target.chmod(stat.S_IMODE(entry.mode))
                    os.utime(target, ns=(entry.modified_ns,) * 2)
        self.index.at, self.index.hook = at, hook
        self._index_file.write_text(json.dumps(msgspec.structs.asdict(self.index), default=sorted))

    def has_instant(self) -> bool:
        """Return whether the copy has an instant, which a write to a linked file destroys."""
        linked = ((self.index.entries[path], (self.directory / path).lstat()) for path in self.index.linked)
        return bool(self.index.at) and all((x.size, x.modified_ns) == (y.st_size, y.st_mtime_ns) for x, y in linked)

    def remove_if_wasteful(self) -> None:
        """Delete a copy that is unfinished, or that takes more space than it leaves."""
        if not self._index_file.exists() or self._count_copied_bytes() > shutil.disk_usage(self._top).free:
            remove_staged_copy(self._top)

    def _count_copied_bytes(self) -> int:
        entries = () if self._can_clone else self.index.entries.items()
        return sum(entry.size for path, entry in entries if path not in self.index.linked)

    def _is_cold(self, entry: Entry) -> bool:
        return entry.modified_ns < self._cold_before_ns and entry.is_file

    def apply(self, cut: Cut, scan: Scan, copied: Collection[str], limits: Limits) -> None:
        """Copy a cut, and add the files that have changed since to its conflicts. Raises OSError or TimeoutError."""
        staged = self.index.entries
        for path in sorted(staged.keys() - cut.entries.keys() - set(copied), reverse=True):
            self._remove(path)
        changed = {path: entry for path, entry in cut.entries.items() if staged.get(path) != entry}
        self._require_space(self._count_needed_bytes(changed, scan.hole_bytes))
        for path, entry in changed.items():
            may_grow = path in cut.growing and self._has_own_file(path, entry)
            if not self.copy(path, entry, limits, may_grow=may_grow):
                cut.conflicts.add(path)
                if may_grow:
                    cut.unstable.add(path)

    def _count_needed_bytes(self, changed: Mapping[str, Entry], hole_bytes: Mapping[str, int]) -> int:
        needed_bytes = 0
        for path, entry in changed.items():
            if not (self._can_clone or self._is_cold(entry)):
                old = None if path in self.index.linked else self.index.entries.get(path)
                needed_bytes += max(0, entry.size - (hole_bytes.get(path, 0) if old is None else old.size))
        return needed_bytes

    def _require_space(self, needed_bytes: int) -> None:
        disk = shutil.disk_usage(self._top)
        needed_bytes += min(max(disk.total // 50, _RESERVED_BYTES[0]), _RESERVED_BYTES[1])
        if needed_bytes > disk.free:
            raise OSError(errno.ENOSPC, f"the disk needs {format_size(needed_bytes - disk.free)} more free space")

    def _count_written(self, size: int) -> None:
        """Keep checking the space, which other jobs and the tasks also use."""
        self._unchecked_bytes += size
        if self._unchecked_bytes >= _CHECK_BYTES:
            self._unchecked_bytes = 0
            self._require_space(0)

    def copy(self, path: str, entry: Entry | None, limits: Limits, *, may_grow: bool = False) -> bool:
        """Copy or remove one entry, and return whether the original was still as expected.

        With ``may_grow``, the original may be longer by now, provided that it still starts with the staged bytes.
        """
        parent = self.index.entries.get(posixpath.dirname(path))
        if entry is None or (path and (parent is None or not parent.is_directory)):
            self._remove(path)
            return entry is None
        if entry.changed_ns and self.index.entries.get(path) == entry:
            return True
        try:
            with open_entry(self.volume, path) as source:
                return self._copy_entry(path, entry, source, limits, may_grow=may_grow)
        except GONE:
            return False

    def copy_start(self, path: str, entry: Entry, limits: Limits) -> bool:
        """Copy the part of a file that a lock keeps still, while the rest changes. Return whether it exists."""
        self.copy(path, entry._replace(changed_ns=0), limits)
        return self.index.entries.get(path) == entry._replace(changed_ns=0)

    def _copy_entry(self, path: str, entry: Entry, source: int, limits: Limits, *, may_grow: bool) -> bool:
        target, status = self.directory / path, os.fstat(source)
        if not to_entry(status).has_inode_of(entry):
            return False
        if entry.is_directory:
            if not self.index.entries.get(path, entry).is_directory:
                self._remove(path)
            target.mkdir(exist_ok=True)
            self.index.entries[path] = entry
            _copy_metadata(source, target, entry.mode | stat.S_IRWXU, entry.modified_ns)
            return True
        is_unchanged = to_entry(status) == entry
        if path in self.index.linked and self._is_cold(entry) and self.index.entries[path].has_inode_of(entry):
            self.index.entries[path] = entry
            return is_unchanged
        if not self._has_own_file(path, entry):
            self._remove(path)
        if status.st_nlink > 1 and is_unchanged and self._link_to_twin(path, entry):
            return True
        is_linked = self._is_cold(entry) and self._link_to_original(path, source)
        # Adding or removing a link to the original updates only its change time. Any other difference is a write.
        expected = to_entry(os.fstat(source))
        is_unchanged = is_unchanged and expected._replace(changed_ns=entry.changed_ns) == entry
        if is_linked:
            return is_unchanged
        self.index.entries[path] = entry._replace(changed_ns=0)
        is_extended = self._copy_content(entry, source, target, limits, may_clone=not may_grow)
        current = to_entry(os.fstat(source))
        is_unchanged = is_unchanged and current == expected
        if is_unchanged and limits.deadline == inf and entry.changed_ns < limits.at_ns - _SETTLE_NS:
            self.index.entries[path] = entry
        return is_extended and current.size >= entry.size if may_grow else is_unchanged

    def _has_own_file(self, path: str, entry: Entry) -> bool:
        """Return whether the copy has earlier content of a file, which it may overwrite."""
        old = self.index.entries.get(path)
        return old is not None and old.is_file and old.has_inode_of(entry) and path not in self.index.linked

    def _link_to_twin(self, path: str, entry: Entry) -> bool:
        """Keep the hard links inside the volume."""
        twin = self._twins.setdefault(entry, path)
        is_current = self.index.entries.get(twin) in {entry, entry._replace(changed_ns=0)}
        if twin == path or twin in self.index.linked or not is_current:
            return False
        self._remove(path)
        os.link(self.directory / twin, self.directory / path, follow_symlinks=False)
        self.index.entries[path] = self.index.entries[twin]
        return True

    def _link_to_original(self, path: str, source: int) -> bool:
        self._remove(path)
        try:
            os.link(proc_fd_path(source), self.directory / path, follow_symlinks=True)
        except OSError:  # For example, the file is on another mount.
            self._require_space(os.fstat(source).st_size)
            return False
        self.index.linked.add(path)
        self.index.entries[path] = to_entry(os.fstat(source))
        return True

    def _copy_content(self, entry: Entry, source: int, target: Path, limits: Limits, *, may_clone: bool) -> bool:
        """Return whether the new content starts with the one that the target had."""
        is_extended = True
        if stat.S_ISLNK(entry.mode):
            target.symlink_to(os.readlink("", dir_fd=source))
        elif entry.is_file:
            with suppress(FileNotFoundError):
                target.chmod(0o600)
            with (
                open(os.open(proc_fd_path(source), os.O_RDONLY | os.O_NONBLOCK), "rb") as original,
                open(os.open(target, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as copy,
            ):
                assert not os.path.sameopenfile(original.fileno(), copy.fileno()), "a link is never written to"
                if limits.deadline == inf:
                    # Once a mapped page is written back, the next write to it changes the file's timestamps again.
                    call_libc("sync_file_range", original.fileno(), 0, 0, _WRITE_AND_WAIT)
                if not (self._can_clone and may_clone and _clone(original.fileno(), copy.fileno(), entry.size)):
                    is_extended = _update_blocks(
                        original.fileno(), copy.fileno(), entry.size, limits.deadline, self._count_written
                    )
        else:
            os.mknod(target, entry.mode, os.fstat(source).st_rdev)
        _copy_metadata(source, target, entry.mode, entry.modified_ns)
        return is_extended

    def _remove(self, path: str) -> None:
        if (entry := self.index.entries.pop(path, None)) is None:
            return
        self.index.linked.discard(path)
        if not entry.is_directory:
            (self.directory / path).unlink(missing_ok=True)
            return
        if os.listdir(self.directory / path):
            for child in [each for each in self.index.entries if posixpath.dirname(each) == path]:
                self._remove(child)
        (self.directory / path).rmdir()


def _clone(source: int, target: int, size: int) -> bool:
    """Share a file's blocks. That can fail for single files, such as those without copy-on-write on Btrfs."""
    os.ftruncate(target, min(os.fstat(target).st_size, size - size % _BLOCK_BYTES))
    with suppress(OSError):
        fcntl.ioctl(target, FICLONE, source)
        os.ftruncate(target, size)
        return True
    return False


def _update_blocks(source: int, target: int, size: int, deadline: float, count: Callable[[int], None]) -> bool:
    """Make a file equal to the start of another, and return whether it was only extended. Holes remain holes."""
    old_size, offset = os.fstat(target).st_size, 0
    is_extended, is_sparse = old_size <= size, os.fstat(source).st_blocks * 512 < size
    os.ftruncate(target, size)
    while (offset := min(_seek(source, offset, SEEK_DATA), _seek(target, offset, SEEK_DATA), size)) < size:
        if _CLOCK.monotonic() > deadline:
            raise TimeoutError
        length = min(_BLOCK_BYTES, size - offset)
        if is_sparse and (hole := _seek(source, offset, SEEK_HOLE)) > offset:
            length = min(length, hole - offset)
        new, old = os.pread(source, length, offset), os.pread(target, length, offset)
        if new != old:
            is_extended = is_extended and new.startswith(old[: max(0, old_size - offset)])
            count(len(new))
            if os.pwrite(target, new, offset) < len(new):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        offset += length
    return is_extended


def _seek(descriptor: int, offset: int, kind: int) -> int:
    """Return the offset of the next data or hole, or one beyond any file."""
    try:
        return os.lseek(descriptor, offset, kind)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return sys.maxsize
        raise


def _copy_metadata(source: int, target: Path, mode: int, modified_ns: int) -> None:
    status = os.fstat(source)
    with nullcontext() if os.geteuid() == 0 else suppress(PermissionError):
        os.chown(target, status.st_uid, status.st_gid, follow_symlinks=False)
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        with suppress(OSError):  # The target may have inherited an ACL. Not every file system has attributes.
            for name in set(os.listxattr(target)) - set(os.listxattr(proc_fd_path(source))):
                os.removexattr(target, name)
        shutil.copystat(proc_fd_path(source), target)
    if not stat.S_ISLNK(mode):
        target.chmod(stat.S_IMODE(mode))
    os.utime(target, ns=(modified_ns, modified_ns), follow_symlinks=False)
