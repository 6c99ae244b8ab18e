"""The staging directory in which the receiver assembles a volume, next to the volume's final location.

The volume arrives in several transfer passes. The staging directory has three subdirectories:

- ``files/`` holds file content, named by source inode. Each pass updates it in place.
- ``tree/`` is the volume's directory tree. It is built from scratch in one pass by moving files into it.
- ``links/`` holds an extra hard link to each inode that has several names, while the tree is being built.

The passes that copy data while the volume is in use write only to ``files/``, so renames, hard links, modes, and file
names in the volume can't affect them.

Invariants:

- Only the node's user can enter the staging directory.
- Regardless of what the sender sends, each entry in ``tree/`` is created with a single path component, relative to the
  descriptor of a directory that this module created. Symbolic links are never followed.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import shutil
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby, zip_longest
from pathlib import Path
from typing import Final

from msgspec import structs

from swarmbus.addons import file_trees
from swarmbus.features.volume_moves.programs import scanning
from swarmbus.features.volume_moves.programs.protocol import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    ZERO_SUM,
    Chunk,
    Create,
    File,
    FileId,
    ReceivedFileState,
    VolumeDirectoryEntry,
    find_changed_blocks,
    get_block_checksum,
)
from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.storage.volume_copies import BOOKMARKS_ATTRIBUTE
from swarmbus.kit.runtime.files import make_directory, sync_file_system

PAGE_BYTES: Final = 4096
"""The smallest hole in a sparse file that the copy preserves."""
FILES_READ_AHEAD: Final = 32
"""Small files are read back from disk this many at a time."""
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_NODE_TYPES: Final = (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)
_PUNCH_HOLE: Final = 0x03  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_FALLOCATE: Final = getattr(_LIBC, "fallocate64", None) or _LIBC.fallocate


class Staging:
    def __init__(self, path: Path) -> None:
        """Create the directory, removing what an earlier attempt left. Waits while another receiver uses it."""
        self._path = path
        self.tree = path / "tree"
        self.files: dict[FileId, ReceivedFileState] = {}
        self._descriptor = _lock_empty_directory(path)
        os.mkdir("files", 0o700, dir_fd=self._descriptor)

    def remove(self) -> None:
        try:
            remove_tree(self._path)
        finally:
            os.close(self._descriptor)

    def sync(self) -> None:
        sync_file_system(self._descriptor)

    def available_bytes(self) -> int:
        """Return the free disk space plus the space that the received content already takes."""
        used = sum(os.stat(_staged_file_path(each), dir_fd=self._descriptor).st_blocks for each in self.files)
        return shutil.disk_usage(self._path).free + used * 512

    def write_file(self, file: File, chunks: Iterable[Chunk], read: Callable[[int], bytes]) -> ReceivedFileState:
        """Apply changes to a file's content. If this is interrupted, the file is sent again in full."""
        old = self.files.pop(file.id, None)
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | (os.O_TRUNC if old is None else 0)
        descriptor = os.open(_staged_file_path(file.id), flags, 0o600, dir_fd=self._descriptor)
        try:
            state = old or ReceivedFileState()
            _resize_file(descriptor, file, state)
            for chunk in chunks:
                _write_chunk(descriptor, file, state.sums.pop(chunk.index, b""), chunk, read)
                if chunk.sums:
                    state.sums[chunk.index] = chunk.sums
        finally:
            os.close(descriptor)
        self.files[file.id] = state
        return state

    def remove_file(self, file_id: FileId) -> None:
        if self.files.pop(file_id, None) is not None:
            os.unlink(_staged_file_path(file_id), dir_fd=self._descriptor)

    @contextmanager
    def build_tree(self) -> Iterator[TreeBuilder]:
        """Build ``tree`` from scratch. It is complete when the block exits without an error."""
        self.remove_tree()
        os.mkdir("links", 0o700, dir_fd=self._descriptor)
        builder = TreeBuilder(self._descriptor, self.files)
        try:
            yield builder
            builder.finalize_directories(0)
        finally:
            builder.close()
            remove_tree(self._path / "links")

    def remove_tree(self) -> None:
        remove_tree(self.tree)


class TreeBuilder:
    """Creates entries in depth-first order. A directory gets its metadata last, so that it is writable until then."""

    def __init__(self, staging: int, files: dict[FileId, ReceivedFileState]) -> None:
        self._staging = staging
        self._files = files
        self._directories: list[tuple[int, bytes, Create]] = []
        """The descriptor, path, and ``Create`` frame of each directory from the root of the tree to the current
        directory.
        """
        self.entries: list[VolumeDirectoryEntry] = []

    def create_entry(self, create: Create) -> None:
        entry = create.entry
        self._validate_entry_name_and_depth(entry)
        self.finalize_directories(entry.depth)
        parent, name, path = self._staging, b"tree", b""
        if self._directories:
            parent, name = self._directories[-1][0], entry.name
            path = os.path.join(self._directories[-1][1], name)
        if entry.same_as:
            with file_trees.translate_file_errors("create the hard link", path):
                first = f"links/{entry.same_as}"
                os.link(first, name, src_dir_fd=self._staging, dst_dir_fd=parent, follow_symlinks=False)
        elif stat.S_ISDIR(entry.mode):
            with file_trees.translate_file_errors("create", path):
                os.mkdir(name, 0o700, dir_fd=parent)
                self._directories.append((os.open(name, _DIRECTORY, dir_fd=parent), path, create))
        else:
            with file_trees.translate_file_errors("create", path):
                descriptor = self._create_non_directory(parent, create)
            _apply_metadata_and_close(descriptor, path, create)
        self.entries.append(entry)

    def finalize_directories(self, depth: int) -> None:
        """Apply the metadata of the open directories at this depth and deeper, and close them."""
        while len(self._directories) > depth:
            _apply_metadata_and_close(*self._directories.pop())

    def close(self) -> None:
        while self._directories:
            os.close(self._directories.pop()[0])

    def _validate_entry_name_and_depth(self, entry: VolumeDirectoryEntry) -> None:
        file_trees.check_entry_and_depth_limits(len(self.entries), entry.depth)
        if self.entries:
            is_name = entry.name not in {b"", b".", b".."} and b"/" not in entry.name and b"\0" not in entry.name
            is_valid = is_name and 0 < entry.depth <= len(self._directories) and entry.same_as < len(self.entries)
        else:
            is_valid = entry.depth == 0 and stat.S_ISDIR(entry.mode) and not entry.same_as
        if not is_valid:
            raise DataLoss(f"the source node named a path outside the volume: {file_trees.quote_path(entry.name)}")

    def _create_non_directory(self, parent: int, create: Create) -> int:
        """Create anything but a directory, and return an O_PATH descriptor for it."""
        entry, kind = create.entry, stat.S_IFMT(create.entry.mode)
        if create.file is not None:
            if kind != stat.S_IFREG or self._files.pop(create.file, None) is None:
                raise DataLoss(
                    f"the volume's source node didn't send the content of {file_trees.quote_path(entry.name)}"
                )
            os.rename(_staged_file_path(create.file), entry.name, src_dir_fd=self._staging, dst_dir_fd=parent)
        elif kind == stat.S_IFLNK:
            os.symlink(entry.link_target, entry.name, dir_fd=parent)
        elif kind in _NODE_TYPES:
            os.mknod(entry.name, kind | 0o600, entry.device_number, dir_fd=parent)
        else:
            raise DataLoss(
                f"the volume's source node sent an unknown file type for {file_trees.quote_path(entry.name)}"
            )
        if create.has_links:
            link = f"links/{len(self.entries)}"
            os.link(entry.name, link, src_dir_fd=parent, dst_dir_fd=self._staging, follow_symlinks=False)
        return os.open(entry.name, file_trees.PATH_ONLY, dir_fd=parent)


def _apply_metadata_and_close(descriptor: int, path: bytes, create: Create) -> None:
    """Set owner, attributes, mode, and times, in that order: chown clears setuid bits and file capabilities."""
    entry, target = create.entry, file_trees.proc_fd_path(descriptor)
    try:
        status = os.fstat(descriptor)
        if (status.st_uid, status.st_gid) != entry.owner:
            with file_trees.translate_file_errors("set the owner {}:{} of".format(*entry.owner), path):
                os.chown(target, *entry.owner)
        with file_trees.translate_file_errors("set the metadata of", path):
            # Remove existing attributes, which were inherited from a default ACL above the staging directory.
            for name in file_trees.list_portable_xattr_names(descriptor):
                os.removexattr(target, name)
            # An ACL can remove the write permission that setting other attributes requires, so ACLs go last.
            for name in sorted(entry.extended_attributes, key=lambda each: each.startswith(b"system.")):
                with file_trees.translate_file_errors(
                    f"set the extended attribute {file_trees.quote_path(name)} of", path
                ):
                    try:
                        os.setxattr(target, name, entry.extended_attributes[name])
                    except OSError:
                        # A backup must not prevent a move to a file system without extended attributes.
                        if name != BOOKMARKS_ATTRIBUTE:
                            raise
            if not stat.S_ISLNK(status.st_mode):
                os.chmod(target, stat.S_IMODE(entry.mode))
            accessed, modified = (
                s * scanning.NANOSECONDS + ns for s, ns in (create.access_time, entry.modification_time)
            )
            os.utime(target, ns=(accessed, modified))
    finally:
        os.close(descriptor)


# -- verification


def find_difference(tree: Path, expected: Sequence[VolumeDirectoryEntry], *, with_content: bool) -> str:
    """Read a tree from disk and return its first difference from the source's entries, or an empty string."""
    actual = (
        _read_entries_from_disk(tree)
        if with_content
        else ((each.path, scanning.read_directory_entry(each)) for each in file_trees.walk(tree, at_rest=True))
    )
    for wanted, found in zip_longest(expected, actual):
        if found is None:
            return f"{file_trees.quote_path(wanted.name)} is missing"
        path, entry = found
        if wanted is None or (wanted.depth, wanted.name) != (entry.depth, entry.name):
            return f"the directory listing differs from the source at {file_trees.quote_path(path)}"
        if wanted != entry:
            field = next(
                name for name in VolumeDirectoryEntry.__struct_fields__ if getattr(wanted, name) != getattr(entry, name)
            )
            label = "hard links" if field == "same_as" else field.replace("_", " ")
            return f"{file_trees.quote_path(path)} differs from the source in its {label}"
    return ""


def _read_entries_from_disk(tree: Path) -> Iterator[tuple[bytes, VolumeDirectoryEntry]]:
    """Yield each path with its entry, including the size and digest of a file as read from disk.

    Each file is evicted from the page cache before it is read, so the tree must already be synced.
    """
    pending: deque[tuple[file_trees.Inode, VolumeDirectoryEntry, int | None]] = deque()

    def finish_next_entry() -> tuple[bytes, VolumeDirectoryEntry]:
        inode, entry, descriptor = pending.popleft()
        if descriptor is None:
            return inode.path, entry
        try:
            content = scanning.FileContentReader(descriptor, inode)
            deque(content.read_chunks(), maxlen=0)
        finally:
            os.close(descriptor)
        return inode.path, structs.replace(entry, size=inode.status.st_size, content=content.digest())

    try:
        for inode in file_trees.walk(tree, at_rest=True):
            pending.append(
                (
                    inode,
                    scanning.read_directory_entry(inode),
                    descriptor := inode.open() if inode.is_first_link_to_regular_file else None,
                )
            )
            if descriptor is not None:
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                os.posix_fadvise(descriptor, 0, CHUNK_BYTES, os.POSIX_FADV_WILLNEED)
            if len(pending) > FILES_READ_AHEAD:
                yield finish_next_entry()
        while pending:
            yield finish_next_entry()
    finally:
        for _, _, descriptor in pending:
            if descriptor is not None:
                os.close(descriptor)


# -- file content


def _staged_file_path(file_id: FileId) -> str:
    return "files/{}-{}".format(*file_id)


def _resize_file(descriptor: int, file: File, state: ReceivedFileState) -> None:
    """Set a file's size. Disk space is allocated in full for a non-sparse file, so that preallocated logs stay that
    way.
    """
    old_size = os.fstat(descriptor).st_size
    # Skip the truncation if the size is unchanged, because it would mark the last block of every file as dirty.
    if file.size != old_size:
        os.ftruncate(descriptor, file.size)
    if file.size < old_size:
        state.sums = {index: sums for index, sums in state.sums.items() if index * CHUNK_BYTES < file.size}
    if not file.is_sparse and file.size > old_size:
        _fallocate(descriptor, 0, old_size, file.size - old_size)
    if file.is_sparse and not state.is_sparse:
        for offset in range(0, min(old_size, file.size), BLOCK_BYTES):
            if get_block_checksum(state.sums.get(offset // CHUNK_BYTES, b""), offset % CHUNK_BYTES) == ZERO_SUM:
                _fallocate(descriptor, _PUNCH_HOLE, offset, BLOCK_BYTES)
    state.is_sparse = file.is_sparse


def _write_chunk(descriptor: int, file: File, old_sums: bytes, chunk: Chunk, read: Callable[[int], bytes]) -> None:
    for offset, length, is_zero in find_changed_blocks(old_sums, chunk, file.size):
        data, position = scanning.ZEROS[:length] if is_zero else read(length), chunk.index * CHUNK_BYTES + offset
        was_zero = get_block_checksum(old_sums, offset) == ZERO_SUM
        if file.is_sparse and (was_zero or _fallocate(descriptor, _PUNCH_HOLE, position, BLOCK_BYTES)):
            for start, stop in _find_nonzero_ranges(data):
                _write_all_at_offset(descriptor, data[start:stop], position + start)
        else:
            _write_all_at_offset(descriptor, data, position)


def _find_nonzero_ranges(block: bytes) -> Iterator[tuple[int, int]]:
    """Yield the ranges of pages that aren't all zeros."""
    pages = range(0, len(block), PAGE_BYTES)
    for has_data, group in groupby(
        pages, lambda start: not scanning.ZEROS.startswith(block[start : start + PAGE_BYTES])
    ):
        if has_data:
            starts = list(group)
            yield starts[0], starts[-1] + PAGE_BYTES


def _write_all_at_offset(descriptor: int, data: bytes, position: int) -> None:
    written = 0
    while written < len(data):
        written += os.pwrite(descriptor, data[written:], position + written)


def _fallocate(descriptor: int, mode: int, offset: int, length: int) -> bool:
    """Call fallocate(2), and return whether the file system supports the mode."""
    if _FALLOCATE(descriptor, mode, ctypes.c_int64(offset), ctypes.c_int64(length)) == 0:
        return True
    if (code := ctypes.get_errno()) in {errno.EOPNOTSUPP, errno.ENOSYS}:
        return False
    raise OSError(code, os.strerror(code))


# -- directories


def _lock_empty_directory(path: Path) -> int:
    """Create and lock an empty directory, and return its descriptor.

    This can block, because the receiver of a canceled move may hold the lock while it deletes its files.
    """
    while True:
        with suppress(FileNotFoundError):
            make_directory(path)
            descriptor = os.open(path, _DIRECTORY)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                if os.path.samestat(os.fstat(descriptor), os.lstat(path)):
                    if not os.listdir(descriptor):
                        return os.dup(descriptor)
                    remove_tree(path)
            finally:
                os.close(descriptor)


def remove_tree(path: Path) -> None:
    """Remove a directory if it exists, including read-only and unreadable directories below it."""
    if not os.path.lexists(path):
        return
    try:
        shutil.rmtree(path)
    except PermissionError:
        for inode in file_trees.walk(path, at_rest=True):
            if stat.S_ISDIR(inode.status.st_mode):
                os.chmod(file_trees.proc_fd_path(inode.descriptor), 0o700)
        shutil.rmtree(path)
