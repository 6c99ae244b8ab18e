"""Reads files into the protocol's entries and chunks. The sender reads the volume, and the receiver reads back its copy."""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections import deque
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import islice
from typing import Final

from swarmbus.addons.file_trees import Inode, translate_file_errors
from swarmbus.features.volume_moves.programs import protocol
from swarmbus.kit import portable

READERS: Final = min(4, os.cpu_count() or 1)
NANOSECONDS: Final = 10**9
ZEROS: Final = bytes(protocol.BLOCK_BYTES)
_READER_POOL: Final = ThreadPoolExecutor(READERS)


def read_directory_entry(inode: Inode) -> protocol.VolumeDirectoryEntry:
    """Return the name and metadata, without size and content."""
    name, status = inode.path.rpartition(b"/")[2], inode.status
    if inode.same_as:
        return protocol.VolumeDirectoryEntry(inode.depth, name, same_as=inode.same_as)
    with translate_file_errors("read", inode.path):
        attributes = inode.read_portable_xattrs()
        return protocol.VolumeDirectoryEntry(
            inode.depth,
            name,
            mode=status.st_mode,
            owner=(status.st_uid, status.st_gid),
            modification_time=divmod(status.st_mtime_ns, NANOSECONDS),
            link_target=os.readlink(b"", dir_fd=inode.descriptor) if stat.S_ISLNK(status.st_mode) else b"",
            device_number=status.st_rdev if stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode) else 0,
            extended_attributes=attributes,
        )


class FileContentReader:
    """Reads a regular file and computes its digest. Sparse holes and explicit zeros produce the same digest."""

    def __init__(self, descriptor: int, inode: Inode) -> None:
        self._descriptor = descriptor
        self._path, self._size, self._is_sparse = inode.path, inode.status.st_size, inode.is_sparse
        self._hash = hashlib.sha256()

    def read_chunks(self) -> Generator[tuple[protocol.Chunk, bytes]]:
        """Yield each chunk with its bytes, skipping sparse holes.

        A file that shrinks during the read is padded with zeros.
        """
        with translate_file_errors("read", self._path):
            for chunk, data in self._read_chunks_concurrently():
                if chunk.sums:
                    self._hash.update(chunk.index.to_bytes(8, "big") + chunk.sums)
                yield chunk, data

    def digest(self) -> bytes:
        """Return the digest of the chunks that were read."""
        return self._hash.digest()

    def _non_sparse_chunk_indexes(self) -> Iterator[int]:
        index = 0
        while (offset := index * protocol.CHUNK_BYTES) < self._size:
            if self._is_sparse:
                try:
                    offset = os.lseek(self._descriptor, offset, portable.SEEK_DATA)
                except OSError as error:
                    if error.errno == errno.ENXIO:  # ENXIO means that the rest of the file is a sparse hole.
                        return
                    raise
            if offset < self._size:
                yield offset // protocol.CHUNK_BYTES
            index = offset // protocol.CHUNK_BYTES + 1

    def _read_chunks_concurrently(self) -> Iterator[tuple[protocol.Chunk, bytes]]:
        indexes = self._non_sparse_chunk_indexes()
        if self._size <= protocol.CHUNK_BYTES:
            yield from map(self._read_chunk, indexes)
            return
        pending = deque(_READER_POOL.submit(self._read_chunk, index) for index in islice(indexes, READERS + 1))
        try:
            while pending:
                yield pending.popleft().result()
                pending.extend(_READER_POOL.submit(self._read_chunk, index) for index in islice(indexes, 1))
        finally:
            # Wait for the reader threads, because the caller is about to close the descriptor that they use.
            wait(pending)

    def _read_chunk(self, index: int) -> tuple[protocol.Chunk, bytes]:
        start = index * protocol.CHUNK_BYTES
        length, data = min(protocol.CHUNK_BYTES, self._size - start), b""
        while len(data) < length:
            missing = length - len(data)
            data += os.pread(self._descriptor, missing, start + len(data)) or bytes(missing)
        view = memoryview(data)
        sums = b"".join(
            protocol.ZERO_SUM
            if data.startswith(ZEROS[: length - offset], offset)
            else hashlib.sha256(view[offset : offset + protocol.BLOCK_BYTES]).digest()[: protocol.SUM_BYTES]
            for offset in range(0, length, protocol.BLOCK_BYTES)
        )
        return protocol.Chunk(index, sums if any(sums) else b""), data
