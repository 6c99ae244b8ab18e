"""Walks a directory tree on disk, for the programs that copy or restore a volume.

Invariant: nothing outside the tree is read, even while a task replaces directories with symbolic links. Each name is
resolved once, relative to its parent's descriptor and without following links, to an O_PATH descriptor. All further
access uses that descriptor, so the inode that is read is the inode whose type was checked.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmbus.kit import portable
from swarmbus.kit.errors import FailedPrecondition

ENTRIES_MAX: Final = 20_000_000
DEPTH_MAX: Final = 800
"""Maximum directory depth. Each level keeps a file descriptor open, and the usual descriptor limit is 1,024."""
PATH_ONLY: Final = portable.O_PATH | os.O_NOFOLLOW
_COPIED_ATTRIBUTES: Final = ("user.", "trusted.", "security.", "system.posix_acl_")
_HOST_ATTRIBUTES: Final = ("security.selinux", "security.SMACK64", "security.ima", "security.evm", "trusted.SGI_")
"""Extended attributes that aren't copied: host-specific security labels and signatures, and XFS's aliases for ACLs."""


class Inode:
    """A file, directory, or other entry that ``walk`` has opened.

    It is valid only until ``walk`` yields the next one.
    """

    def __init__(self, descriptor: int, path: bytes, depth: int, *, at_rest: bool) -> None:
        self.descriptor = descriptor
        self.path = path
        self.depth = depth
        self.status = os.fstat(descriptor)
        self.same_as = 0
        """If ``walk`` has already yielded another hard link to this inode, the index of that entry. Otherwise 0."""
        self._at_rest = at_rest

    @property
    def id(self) -> tuple[int, int]:
        """The device and inode numbers."""
        return self.status.st_dev, self.status.st_ino

    @property
    def is_first_link_to_regular_file(self) -> bool:
        """Whether this is a regular file, and not an additional hard link to a file that was already visited."""
        return stat.S_ISREG(self.status.st_mode) and not self.same_as

    @property
    def has_multiple_hard_links(self) -> bool:
        return self.status.st_nlink > 1 and not stat.S_ISDIR(self.status.st_mode)

    @property
    def is_sparse(self) -> bool:
        return self.status.st_blocks * 512 < self.status.st_size

    def read_portable_xattrs(self) -> dict[bytes, bytes]:
        """Return the extended attributes that belong to the data rather than to this host. Raises OSError."""
        attributes = {}
        for attribute in list_portable_xattr_names(self.descriptor):
            if (value := self._read_xattr(attribute)) is not None:
                attributes[attribute] = value
        if attributes and os.fstat(self.descriptor).st_mode != self.status.st_mode:
            # A task changed the file's mode while its extended attributes were being read. Drop the attributes,
            # because an ACL among them could contradict the recorded mode.
            return {}
        return attributes

    def open(self) -> int | None:
        """Open a regular file or directory for reading, and return the descriptor.

        Returns None if its mode denies access and can't be changed until the volume's tasks are stopped.
        """

        def reopen() -> int:
            # Only the file's owner and root may use O_NOATIME, so fall back to a normal open.
            with suppress(PermissionError):
                return os.open(proc_fd_path(self.descriptor), os.O_RDONLY | os.O_NOATIME)
            return os.open(proc_fd_path(self.descriptor), os.O_RDONLY)

        with translate_file_errors("read", self.path):
            return self._call_with_owner_permissions(reopen)

    def open_children(self) -> Iterator[Inode]:
        """Open the entries of a directory in sorted order, skipping deleted ones. The caller closes them."""
        if (listing := self.open()) is None:
            return
        names: list[str] = []
        try:
            with translate_file_errors("read", self.path), suppress(FileNotFoundError):
                names = os.listdir(listing)
        finally:
            os.close(listing)
        # Remove duplicates, because a concurrent rename can make a name appear twice in the listing.
        for name in sorted(set(map(os.fsencode, names))):
            if (child := self._open_child(name)) is not None:
                yield child

    def _open_child(self, name: bytes) -> Inode | None:
        path = os.path.join(self.path, name)
        with translate_file_errors("read", path), suppress(FileNotFoundError):
            descriptor = self._call_with_owner_permissions(lambda: os.open(name, PATH_ONLY, dir_fd=self.descriptor))
            if descriptor is not None:
                return Inode(descriptor, path, self.depth + 1, at_rest=self._at_rest)
        return None

    def _read_xattr(self, name: bytes) -> bytes | None:
        try:
            return self._call_with_owner_permissions(lambda: os.getxattr(proc_fd_path(self.descriptor), name))
        except OSError as error:
            if error.errno == errno.ENODATA:
                return None
            raise

    def _call_with_owner_permissions[T](self, action: Callable[[], T]) -> T | None:
        """Run one system call, temporarily adding permissions if the inode's mode denies access to its own owner.

        Changing the mode could race with a chmod by a running task. Therefore, if access is denied while tasks may
        still be using the tree, the call is skipped and the result is None.
        """
        try:
            return action()
        except PermissionError:
            groups = (os.getegid(), *os.getgroups())
            loses_setgid = self.status.st_mode & stat.S_ISGID and self.status.st_gid not in groups
            if self.status.st_uid != os.geteuid() or loses_setgid:
                raise
        if not self._at_rest:
            return None
        with temporarily_add_permissions(self.descriptor, stat.S_IRUSR | stat.S_IXUSR):
            return action()


def walk(top: str | Path, *, at_rest: bool) -> Iterator[Inode]:
    """Yield a directory and everything below it, depth first. Raises FailedPrecondition.

    ``at_rest`` means that no task is using the tree. If it is false, the contents of directories that their owner can't
    read are omitted.
    """
    with translate_file_errors("read", b""):
        root = Inode(os.open(top, portable.O_PATH | os.O_DIRECTORY), b"", 0, at_rest=at_rest)
    stack = [(root, root.open_children())]
    first_links: dict[tuple[int, int], int] = {}
    position = 0
    try:
        yield root
        while stack:
            inode = next(stack[-1][1], None)
            if inode is None:
                os.close(stack.pop()[0].descriptor)
                continue
            stack.append((inode, inode.open_children() if stat.S_ISDIR(inode.status.st_mode) else iter(())))
            position += 1
            check_entry_and_depth_limits(position, inode.depth)
            if inode.has_multiple_hard_links and first_links.setdefault(inode.id, position) != position:
                inode.same_as = first_links[inode.id]
            yield inode
    finally:
        for inode, _ in stack:
            os.close(inode.descriptor)


def check_entry_and_depth_limits(position: int, depth: int) -> None:
    if position >= ENTRIES_MAX:
        raise FailedPrecondition(f"cannot move a volume with more than {ENTRIES_MAX} files and directories")
    if depth > DEPTH_MAX:
        raise FailedPrecondition(f"cannot move a volume with more than {DEPTH_MAX} levels of directories")


def proc_fd_path(descriptor: int) -> str:
    """Return a path to the inode behind a descriptor. If that is a symbolic link, the kernel doesn't follow it."""
    return f"/proc/self/fd/{descriptor}"


def list_portable_xattr_names(descriptor: int) -> list[bytes]:
    """Return the names of the extended attributes that belong to the data rather than to this host."""
    try:
        names = os.listxattr(proc_fd_path(descriptor))
    except OSError as error:
        if error.errno == errno.ENOTSUP:
            return []
        raise
    return [
        os.fsencode(name)
        for name in names
        if name.startswith(_COPIED_ATTRIBUTES) and not name.startswith(_HOST_ATTRIBUTES)
    ]


@contextmanager
def temporarily_add_permissions(descriptor: int, permissions: int) -> Iterator[None]:
    """Add permission bits to a file or directory temporarily."""
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    try:
        os.chmod(proc_fd_path(descriptor), mode | permissions)
        yield
    finally:
        os.chmod(proc_fd_path(descriptor), mode)


@contextmanager
def translate_file_errors(action: str, path: bytes) -> Iterator[None]:
    """Turn an OSError into a FailedPrecondition that names the file."""
    try:
        yield
    except OSError as error:
        hint = "; change or remove it, or run the node as root" if isinstance(error, PermissionError) else ""
        raise FailedPrecondition(f"cannot {action} {quote_path(path)}: {error.strerror}{hint}") from error


def quote_path(path: bytes) -> str:
    """Format a path in a volume for a one-line message."""
    return repr(os.fsdecode(path or b"."))
