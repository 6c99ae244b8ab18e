"""Reads tar archives from untrusted users with limited memory."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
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
