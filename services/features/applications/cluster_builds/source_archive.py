"""Packs the source of a build on the client, and extracts it in the build task."""

from __future__ import annotations

import os
import stat
import tarfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import IO, Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.untrusted_tar import extract_member

SOURCE_BYTES_MAX: Final = 500 << 20
"""The limit for the compressed source."""


def pack_source(directory: Path, names: Iterable[str], out: IO[bytes]) -> None:
    """Write files, links, and directory entries as a compressed archive. Raises InvalidArgument if it is too large."""
    sizes: Counter[str] = Counter()
    with tarfile.open(fileobj=out, mode="w:gz", compresslevel=3) as archive:
        for name in names:
            path, member, start = directory / name, tarfile.TarInfo(name), out.tell()
            status = path.lstat()
            member.mode = status.st_mode & 0o777
            if stat.S_ISREG(status.st_mode):
                member.size = status.st_size
                with path.open("rb") as file:
                    archive.addfile(member, file)
            elif stat.S_ISLNK(status.st_mode):
                member.type, member.linkname = tarfile.SYMTYPE, os.readlink(path)
                archive.addfile(member)
            elif stat.S_ISDIR(status.st_mode):
                member.type = tarfile.DIRTYPE
                archive.addfile(member)
            sizes[name.partition("/")[0]] += out.tell() - start
            if out.tell() > SOURCE_BYTES_MAX:
                reason = f"the compressed source exceeds {SOURCE_BYTES_MAX >> 20} MiB, the limit on the cluster"
                hint = f"exclude large files, such as {sizes.most_common(1)[0][0]}, or deploy with --build local"
                raise InvalidArgument.at("build", reason, hint=hint)


def extract_source(source: IO[bytes], directory: Path) -> list[str]:
    """Create a directory from an archive, and return the members' names. Nothing is written through a link."""
    directory.mkdir()
    checked = set[PurePosixPath]()
    with tarfile.open(fileobj=source, mode="r:gz") as archive:
        try:
            for member in archive:
                extract_member(archive, member, directory, member.mode & 0o777, checked)
        except (tarfile.ExtractError, FileExistsError) as error:
            raise InvalidArgument.at("build", f"cannot extract the source: {error}") from None
        return archive.getnames()
