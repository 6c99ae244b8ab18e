"""Packs the source of a build on the client, and extracts it in the build task."""

from __future__ import annotations

import os
import shutil
import stat
import tarfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import IO, Final

from swarmbus.kit.errors import InvalidArgument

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
    directory, names = directory.resolve(), []
    with tarfile.open(fileobj=source, mode="r:gz") as archive:
        for member in archive:
            path = directory / member.name
            if not path.is_relative_to(directory) or os.path.realpath(path) != str(path):
                raise InvalidArgument.at("build", "a file is outside the source directory", ascii(member.name))
            path.parent.mkdir(parents=True, exist_ok=True)
            if member.issym():
                path.symlink_to(member.linkname)
            elif member.isdir():
                path.mkdir(exist_ok=True)
                path.chmod(member.mode & 0o777 | 0o700)
            elif member.isreg() and (content := archive.extractfile(member)):
                with path.open("xb") as file:
                    shutil.copyfileobj(content, file)
                path.chmod(member.mode & 0o777)
            else:
                raise InvalidArgument.at("build", "is not a regular file", ascii(member.name))
            names.append(member.name)
    return names
