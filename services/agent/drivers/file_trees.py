"""Reads and writes directory trees that a task controls. The agent may be root, so no function follows a link."""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from swarmbus.agent.drivers.api import OwnFiles
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads.persistent_paths import LINKED_VOLUME
from swarmbus.kit.portable import SEEK_DATA, SEEK_HOLE
from swarmbus.kit.runtime.files import sync_file_system

DEPTH_MAX: Final = 64
_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
_CHUNK_BYTES: Final = 1 << 20
_RESERVED_BYTES: Final = 64 << 20
"""A copy leaves this much free, because Raft exits if the disk is full."""
_SYSTEM_DIRECTORIES = frozenset(
    {f"{top}/{name}" for top in ("", "/usr", "/usr/local") for name in ("bin", "go", "include", "lib", "sbin", "share")}
    | {"/dev", "/etc", "/proc", "/run", "/sys", "/tmp", "/var/lib/apt", "/var/lib/dpkg", "/var/tmp"}  # noqa: S108 - these paths are skipped
)
UserAndGroup = tuple[int, int]


def list_skipped_paths(container: ContainerSpec) -> frozenset[str]:
    """Return the paths of a container that have no application data to lose."""
    mounts = (each for each in container.mounts if each.source or each.type is MountType.TMPFS)
    return _SYSTEM_DIRECTORIES | {"/.dockerenv", "/var/log"} | {each.target.rstrip("/") for each in mounts}


@contextmanager
def open_directory(
    top: int | str | Path, path: str = "", *, creates: bool = False, owner: UserAndGroup | None = None
) -> Iterator[int]:
    """Yield a descriptor of a directory below ``top``, which is trusted. ``owner`` is for the created directories."""
    names = [each for each in path.split("/") if each]
    if ".." in names:
        raise OSError(errno.EINVAL, "the path leaves its directory", path)
    current = os.dup(top) if isinstance(top, int) else os.open(top, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in names:
            if is_new := creates and find_status(current, name) is None:
                os.mkdir(name, 0o755, dir_fd=current)
            parent, current = current, os.open(name, _FLAGS | os.O_DIRECTORY, dir_fd=current)
            os.close(parent)
            if is_new and owner:
                set_owner(current, owner)
        yield current
    finally:
        os.close(current)


def set_owner(descriptor: int, owner: UserAndGroup) -> None:
    if os.geteuid() == 0:
        os.fchown(descriptor, *owner)


def find_status(directory: int, name: str) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        return os.lstat(name, dir_fd=directory)
    return None


def open_file(directory: int, name: str) -> BinaryIO:
    descriptor = os.open(name, _FLAGS, dir_fd=directory)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "not a regular file", name)
    return open(descriptor, "rb")


@contextmanager
def create_file(directory: int, name: str, size_bytes: int, mode: int, owner: UserAndGroup) -> Iterator[BinaryIO]:
    """Yield a new file, which is removed if writing it fails."""
    disk = os.fstatvfs(directory)
    if disk.f_bavail * disk.f_frsize < size_bytes + _RESERVED_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    try:
        with open(descriptor, "wb") as file:
            os.fchmod(descriptor, mode & 0o777)
            set_owner(descriptor, owner)
            yield file
    except BaseException:
        os.unlink(name, dir_fd=directory)
        raise


def copy_tree(
    source: int, name: str, target: int, owner: UserAndGroup | None = None, depth: int = 0, written_at: float = 0.0
) -> int:
    """Add a file, link, or directory to ``target``, except for the files that it has. Return the added bytes.

    Files are hard links if possible, so no process may use the source anymore. ``owner`` is only for a source that
    this function has created, because it changes the owner of both links. With ``written_at``, files are always copies,
    and get that time.
    """
    if (status := find_status(source, name)) is None:
        return 0
    user = owner or (status.st_uid, status.st_gid)
    if stat.S_ISDIR(status.st_mode):
        if depth > DEPTH_MAX:
            raise OSError(errno.ELOOP, f"directories are nested more than {DEPTH_MAX} deep")
        with open_directory(source, name) as old, open_directory(target, name, creates=True, owner=user) as new:
            os.fchmod(new, status.st_mode & 0o777 | 0o700)
            return status.st_blksize + sum(
                copy_tree(old, each, new, owner, depth + 1, written_at) for each in os.listdir(old)
            )
    if find_status(target, name) is not None:
        return 0
    if stat.S_ISLNK(status.st_mode):
        # On the volume, the link of a persistent path would take the place of its own target.
        if f"{LINKED_VOLUME}/" not in (link := os.readlink(name, dir_fd=source)):
            os.symlink(link, name, dir_fd=target)
    elif stat.S_ISREG(status.st_mode):
        with open_file(source, name) as file:
            _copy_file(file, name, target, owner, written_at)
    return max(status.st_blksize, status.st_blocks * 512)


def _copy_file(file: BinaryIO, name: str, target: int, owner: UserAndGroup | None, written_at: float) -> None:
    status = os.fstat(file.fileno())
    # A task's file with several links may be shared with the application cache.
    if not written_at and (owner or status.st_nlink == 1) and not status.st_mode & (stat.S_ISUID | stat.S_ISGID):
        with suppress(OSError):
            if owner:
                set_owner(file.fileno(), owner)
            os.link(f"/proc/self/fd/{file.fileno()}", name, dst_dir_fd=target, follow_symlinks=True)
            return
    size = min(status.st_size, status.st_blocks * 512)
    with create_file(target, name, size, status.st_mode, owner or (status.st_uid, status.st_gid)) as copy:
        for offset, chunk in read_chunks(file):
            copy.seek(offset)
            copy.write(chunk)
        copy.truncate(status.st_size)
        os.utime(copy.fileno(), (status.st_atime, written_at or status.st_mtime))


def read_chunks(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield a file's data with its offsets. A sparse file can have terabytes of holes, which are skipped."""
    descriptor, offset = file.fileno(), 0
    while True:
        try:
            offset = os.lseek(descriptor, offset, SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        size = min(_CHUNK_BYTES, os.lseek(descriptor, offset, SEEK_HOLE) - offset)
        yield offset, os.pread(descriptor, size, offset)
        offset += size


def copy_to_task(source: Path, paths: Iterable[str], files: OwnFiles) -> None:
    """Replace paths of a task that hasn't started with copies, which count as files that it wrote."""
    status = Path(files.directory).stat()
    owner = None if files.prefix else (status.st_uid, status.st_gid)
    for parent, name in map(posixpath.split, paths):
        with (
            open_directory(source, parent) as old,
            open_directory(files.directory, parent, creates=True, owner=owner) as new,
        ):
            remove_tree(f"/proc/self/fd/{new}/{name}")
            copy_tree(old, name, new, owner, written_at=files.since + 0.001)
    sync_file_system(Path(files.directory))
