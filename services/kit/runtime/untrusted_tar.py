"""Reads tar archives from untrusted users with limited memory, and extracts their members safely."""

from __future__ import annotations

import os
import shutil
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import Any, Final

HEADER_BYTES_MAX: Final = 16 << 10
"""The limit for an extended header, which holds a long name or attributes. ``tarfile`` reads it into memory."""
_EXTENDED: Final = frozenset(
    {tarfile.XHDTYPE, tarfile.SOLARIS_XHDTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK}
)


class LimitedTarInfo(tarfile.TarInfo):
    """Rejects large or global headers and sparse files with a TarError. Pass this class as ``tarinfo``."""

    def _proc_member(self, archive: tarfile.TarFile) -> Any:  # tarfile's hook for subclasses
        if self.size < 0 or (self.type in _EXTENDED and self.size > HEADER_BYTES_MAX):
            raise tarfile.ReadError(f"a header has the invalid size {self.size}")
        if self.type in {tarfile.XGLTYPE, tarfile.GNUTYPE_SPARSE}:
            raise tarfile.ReadError("global headers and sparse files are not supported")
        return super()._proc_member(archive)  # type: ignore[misc]

    def _reject_sparse_file(self, *_: object) -> None:
        raise tarfile.ReadError("sparse files are not supported")

    _proc_gnusparse_00 = _proc_gnusparse_01 = _proc_gnusparse_10 = _reject_sparse_file


def iter_members(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members of a streamed archive, without keeping them in memory. Raises TarError."""
    while True:
        try:
            member = archive.next()
        except (RecursionError, ValueError) as error:
            raise tarfile.ReadError("a header is invalid") from error
        if member is None:
            return
        if member.size < 0 or "\0" in member.name + member.linkname:
            raise tarfile.ReadError("a header is invalid")
        archive.members.clear()  # type: ignore[attr-defined]
        yield member


def extract_member(
    archive: tarfile.TarFile,
    member: tarfile.TarInfo,
    root: Path,
    mode: int,
    checked: set[PurePosixPath],
    on_new_directory: Callable[[], None] = lambda: None,
) -> None:
    """Create a file, directory, or symbolic link in ``root``, and never through a link. Raises TarError or OSError.

    The caller decides which targets a link may have. ``checked`` has the directories of earlier members. They remain
    directories, because no member replaces a path.
    """
    path = PurePosixPath(member.name)
    if path.is_absolute() or ".." in path.parts:
        raise tarfile.ExtractError(f"{member.name!a} is outside the directory")
    target, directory, parent = root / path, path if member.isdir() else path.parent, root
    for part in () if directory in checked else directory.parts:
        if (parent := parent / part).is_symlink():
            raise tarfile.ExtractError(f"{member.name!a} is below a symbolic link")
        if not parent.is_dir():
            on_new_directory()
            parent.mkdir(mode=0o755)
    checked.add(directory)
    if member.issym():
        target.symlink_to(member.linkname)
    elif member.isdir():
        target.chmod(mode | 0o700)
    elif member.isfile() and (content := archive.extractfile(member)):
        with target.open("xb") as file:
            shutil.copyfileobj(content, file)
            os.fchmod(file.fileno(), mode)
    else:
        raise tarfile.ExtractError(f"{member.name!a} is not a regular file")
