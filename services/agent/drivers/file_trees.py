"""Reads and writes directory trees that a task controls. The agent may be root, so no function follows a link."""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.portable import SEEK_DATA, SEEK_HOLE

DEPTH_MAX: Final = 64
ROOTS_FILE: Final = "roots.json"
_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
_CHUNK_BYTES: Final = 1 << 20
_RESERVED_BYTES: Final = 64 << 20
"""A copy leaves this much free, because Raft exits if the disk is full."""
_PARTIAL: Final = ".swarmbus-partial"
UserAndGroup = tuple[int, int]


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


def open_file(directory: int, name: str) -> BufferedReader:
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


def read_roots(checkout: Path) -> dict[str, str]:
    """Return a container's path of each root of a checkout. The result is empty for a native process."""
    with suppress(FileNotFoundError, msgspec.DecodeError), open_directory(checkout) as top:
        with open_file(top, ROOTS_FILE) as file:
            roots, names = msgspec.json.decode(file.read(), type=dict[str, str]), os.listdir(top)
        return {name: path for name, path in roots.items() if name in names}
    return {}


def remove_entry(directory: int, name: str) -> None:
    remove_tree(f"/proc/self/fd/{directory}/{name}")


def walk_tree(
    top: Path, below: str = "", is_entered: Callable[[str], bool] = lambda _: True, depth_max: int = DEPTH_MAX
) -> Iterator[tuple[str, int, str, os.stat_result]]:
    """Yield the relative path, parent, name, and status of each entry, parents first. A missing directory has none."""

    def walk(parent: int | Path, name: str, prefix: str) -> Iterator[tuple[str, int, str, os.stat_result]]:
        if prefix.count("/") > depth_max:
            raise OSError(errno.ELOOP, f"directories are nested more than {depth_max} deep")
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            open_directory(parent, name) as directory,
            os.scandir(directory) as entries,
        ):
            for entry in entries:
                if (status := find_status(directory, entry.name)) is not None:
                    yield (path := prefix + entry.name), directory, entry.name, status
                    if stat.S_ISDIR(status.st_mode) and is_entered(path):
                        yield from walk(directory, entry.name, f"{path}/")

    return walk(top, below, posixpath.join(below, ""))


def copy_entry(source: int, name: str, target: int, owner: UserAndGroup | None = None) -> None:
    """Create an empty directory, or atomically replace a file or link. No process may use the source anymore."""
    status = os.lstat(name, dir_fd=source)
    owner = owner or (status.st_uid, status.st_gid)
    if stat.S_ISDIR(status.st_mode):
        remove_entry(target, name)
        with open_directory(target, name, creates=True, owner=owner) as new:
            os.fchmod(new, status.st_mode & 0o3777 | 0o700)
        return
    remove_entry(target, _PARTIAL)
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(name, dir_fd=source), _PARTIAL, dir_fd=target)
    else:
        with open_file(source, name) as file:
            _copy_file(file, _PARTIAL, target, owner)
    os.rename(_PARTIAL, name, src_dir_fd=target, dst_dir_fd=target)


def _copy_file(file: BinaryIO, name: str, target: int, owner: UserAndGroup) -> None:
    status = os.fstat(file.fileno())
    # A task's file with several links may be shared with the application cache.
    if status.st_nlink == 1 and not status.st_mode & (stat.S_ISUID | stat.S_ISGID):
        with suppress(OSError):
            set_owner(file.fileno(), owner)
            os.link(f"/proc/self/fd/{file.fileno()}", name, dst_dir_fd=target, follow_symlinks=True)
            return
    with create_file(target, name, min(status.st_size, status.st_blocks * 512), status.st_mode, owner) as copy:
        for offset, chunk in read_chunks(file):
            copy.seek(offset)
            copy.write(chunk)
        copy.truncate(status.st_size)
        os.utime(copy.fileno(), (status.st_atime, status.st_mtime))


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
