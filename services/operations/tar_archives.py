"""Packs and unpacks the streamed tar archives that ``swarmctl cp`` copies to and from tasks.

``tarfile`` blocks, so it runs in a thread that is connected through a pipe. Closing either end of the pipe stops the
other side.

An archive from a task may be malicious, and the extraction filters of ``tarfile`` have had security holes. ``tarfile``
is therefore used only to parse the archive, and this module writes the files itself.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path, PurePosixPath
from typing import NoReturn

from swarmbus.kit.runtime.files import REAL_DISK
from swarmbus.kit.runtime.tasks import TaskOwner

CHUNK_BYTES = 64 << 10
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY

ChunkWriter = Callable[[bytes], Awaitable[None]]
"""Consumes the next chunk of an archive."""


@asynccontextmanager
async def open_archive_unpacker(destination: Path, name: str) -> AsyncIterator[ChunkWriter]:
    """Yield a writer that unpacks one file or directory into ``destination``, renamed to ``name`` unless that is empty.

    Raises OSError, possibly on exit from the context. Entries that would escape the destination are rejected.
    """
    reader, writer = os.pipe()
    async with TaskOwner("unpack") as owner:
        work = owner.spawn("tar", asyncio.to_thread(_unpack_archive, reader, destination, name))

        async def write_chunk(data: bytes) -> None:
            try:
                await asyncio.to_thread(REAL_DISK.write, writer, data)
            except BrokenPipeError:
                await work  # Awaiting the unpacking thread raises the error that stopped it.

        try:
            yield write_chunk
        except BaseException:
            os.close(writer)
            await asyncio.gather(work, return_exceptions=True)
            raise
        os.close(writer)
        await work


async def stream_tar_archive(source: Path, name: str) -> AsyncGenerator[bytes]:
    """Yield an archive that contains a file or directory under ``name``. Raises OSError."""
    reader, writer = os.pipe()
    async with TaskOwner("pack") as owner:
        work = owner.spawn("tar", asyncio.to_thread(_write_tar_archive, writer, source, name))
        try:
            while data := await asyncio.to_thread(os.read, reader, CHUNK_BYTES):
                yield data
        finally:
            os.close(reader)
            await asyncio.gather(work, return_exceptions=True)
        await work


def _unpack_archive(descriptor: int, destination: Path, name: str) -> None:
    try:
        with os.fdopen(descriptor, "rb") as file, tarfile.open(fileobj=file, mode="r|") as tar:
            root = os.open(destination, _DIRECTORY_FLAGS)
            try:
                for entry in tar:
                    _unpack_entry(tar, entry, root, name)
            finally:
                os.close(root)
    except tarfile.TarError as error:  # The task's owner would log this type as a bug.
        raise OSError(str(error)) from error


def _unpack_entry(tar: tarfile.TarFile, entry: tarfile.TarInfo, root: int, name: str) -> None:
    """Unpack an entry. Its directory is opened one component at a time, without following symbolic links."""
    *above, last = _split_entry_path(entry.name, name) or (".",)
    directory = _open_directory(root, above)
    try:
        if entry.isdir():
            os.close(_open_directory(directory, [last]))
        elif entry.issym():
            _check_symlink_target(entry, len(above))
            _replace_with_link(directory, last, partial(os.symlink, entry.linkname, last, dir_fd=directory))
        elif entry.islnk():
            *source_parents, source = _split_entry_path(entry.linkname, name)
            other = _open_directory(root, source_parents)
            try:
                create_hard_link = partial(
                    os.link, source, last, src_dir_fd=other, dst_dir_fd=directory, follow_symlinks=False
                )
                _replace_with_link(directory, last, create_hard_link)
            finally:
                os.close(other)
        elif entry.isreg():
            _write_file(tar, entry, directory, last)
        else:
            _reject_unsafe_entry(entry)
    finally:
        os.close(directory)


def _split_entry_path(path: str, name: str) -> tuple[str, ...]:
    """Return an entry's path components relative to the destination.

    If given, ``name`` replaces the first component.
    """
    parts = PurePosixPath(path).parts
    if path.startswith("/") or ".." in parts:
        raise OSError(f"cannot unpack {path!r}: it is outside the destination")
    return (name or parts[0], *parts[1:]) if parts else tuple(filter(None, [name]))


def _check_symlink_target(entry: tarfile.TarInfo, depth: int) -> None:
    """Reject a symbolic link that may point outside the destination.

    Leading ``..`` components are allowed up to the link's ``depth``. A ``..`` after a name is always rejected, because
    that name could itself be a link to anywhere.
    """
    parts = PurePosixPath(entry.linkname).parts
    ups = len(list(takewhile("..".__eq__, parts)))
    if entry.linkname.startswith("/") or ups > depth or ".." in parts[ups:]:
        _reject_unsafe_entry(entry)


def _reject_unsafe_entry(entry: tarfile.TarInfo) -> NoReturn:
    raise OSError(f"cannot unpack {entry.name!r}: it may point outside the destination")


def _open_directory(above: int, parts: Sequence[str]) -> int:
    """Open a subdirectory, creating missing components. A symbolic link in the path is an error."""
    current = os.dup(above)
    for part in parts:
        try:
            with suppress(FileExistsError):
                os.mkdir(part, dir_fd=current)
            inner = os.open(part, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=current)
        finally:
            os.close(current)
        current = inner
    return current


def _replace_with_link(directory: int, name: str, create_link: Callable[[], None]) -> None:
    """Create a link, replacing any existing file or link."""
    try:
        create_link()
    except FileExistsError:
        if stat.S_IFMT(os.stat(name, dir_fd=directory, follow_symlinks=False).st_mode) not in {
            stat.S_IFREG,
            stat.S_IFLNK,
        }:
            raise
        os.unlink(name, dir_fd=directory)
        create_link()


def _write_file(tar: tarfile.TarFile, entry: tarfile.TarInfo, directory: int, name: str) -> None:
    """Write a file that the current user owns, without group or world write permission and without setuid or setgid."""
    content = tar.extractfile(entry)
    assert content is not None, "the entry is a regular file"
    mode = entry.mode & 0o755 | 0o600
    opened = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600, dir_fd=directory)
    with os.fdopen(opened, "wb") as file:
        shutil.copyfileobj(content, file, CHUNK_BYTES)
        file.flush()
        if stat.S_ISREG(os.fstat(opened).st_mode):
            os.fchmod(opened, mode if mode & 0o100 else mode & 0o666)
            os.utime(opened, (entry.mtime, entry.mtime))


def _write_tar_archive(descriptor: int, source: Path, name: str) -> None:
    with os.fdopen(descriptor, "wb") as file, tarfile.open(fileobj=file, mode="w|") as tar:
        tar.add(source, arcname=name)
