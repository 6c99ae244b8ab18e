"""Copies the files that a stopped container wrote, which only the engine can still read, and passes them to a new one."""

from __future__ import annotations

import io
import os
import posixpath
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from swarmbus.agent.core.written_files import is_cache, is_code
from swarmbus.agent.drivers.api import Failed, OwnFiles
from swarmbus.agent.drivers.file_trees import create_file, find_status, open_directory
from swarmbus.kit.model.workloads.persistent_paths import is_covered


def select_exports(files: OwnFiles, changed: Mapping[str, bool], whole: Collection[str]) -> list[str]:
    """Return the paths to copy. A change comes with the image's directory around it, which may have code."""
    found = {each for each in whole if each.startswith("/") and not is_covered(each, files.skipped)}
    shared = (*files.skipped, *files.code_directories)
    for path in set(changed) - set(map(posixpath.dirname, changed)):
        if is_covered(path, files.skipped) or any(map(is_cache, path.split("/"))):
            continue
        candidates = [posixpath.dirname(path), path]
        while changed.get(candidates[0]) and candidates[0] != "/":
            candidates.insert(0, posixpath.dirname(candidates[0]))
        if (
            top := next((x for x in candidates if not any(is_covered(each, [x]) for each in shared)), None)
        ) is not None:
            found |= {top, top.removesuffix("-wal")}
    return sorted(x for x in found if found.isdisjoint(x[:index] for index, each in enumerate(x) if each == "/"))


def extract_archive(
    files: OwnFiles, changed: Collection[str], path: str, wanted: Collection[str], stream: IO[bytes]
) -> None:
    """Extract the ``wanted`` paths from the engine's archive of ``path``. Raises Failed.

    Changed files get a time after ``files.since``.
    """
    import tarfile  # noqa: PLC0415 - only nodes that run deployed applications need it

    from swarmbus.kit.runtime.untrusted_tar import LimitedTarInfo, iter_members  # noqa: PLC0415

    top = posixpath.dirname(path)
    try:
        with tarfile.open(fileobj=stream, mode="r|", tarinfo=LimitedTarInfo) as archive:
            for member in iter_members(archive):
                own, owner = posixpath.join(top, member.name), (member.uid, member.gid)
                if not is_covered(own, wanted):
                    continue
                parent, name = (own, "") if member.isdir() else posixpath.split(own)
                with open_directory(files.directory, parent, creates=True, owner=owner) as directory:
                    if member.isdir():
                        os.fchmod(directory, member.mode & 0o777 | 0o700)
                    elif member.issym():
                        os.symlink(member.linkname, name, dir_fd=directory)
                    elif member.islnk():
                        origin, first = posixpath.split(posixpath.join(top, member.linkname))
                        with suppress(FileNotFoundError), open_directory(files.directory, origin) as source:
                            os.link(first, name, src_dir_fd=source, dst_dir_fd=directory, follow_symlinks=False)
                    elif member.isfile() and (content := archive.extractfile(member)) is not None:
                        with create_file(directory, name, member.size, member.mode, owner) as file:
                            shutil.copyfileobj(content, file)
                        is_written = member.mtime >= int(files.since) or (own in changed and not is_code(name))
                        at = max(member.mtime, files.since + 1) if is_written else member.mtime
                        os.utime(name, (at, at), dir_fd=directory, follow_symlinks=False)
    except (OSError, tarfile.TarError) as error:
        raise Failed(f"cannot copy {path!a} from the container: {error}") from error


def create_archive(directory: Path, paths: Collection[str], written_at: float) -> Iterator[bytes]:
    """Yield a tar stream of the paths that exist in a directory of the agent."""
    import tarfile  # noqa: PLC0415 - only nodes that run deployed applications need it

    queue = []
    for parent, name in map(posixpath.split, paths):
        with open_directory(directory, parent) as opened:  # This rejects a link among the parents.
            if find_status(opened, name):
                queue.append(directory / parent.lstrip("/") / name)
    with tarfile.open(fileobj=io.BytesIO(), mode="w") as headers:
        while queue:
            path = queue.pop()
            member = headers.gettarinfo(path, str(path.relative_to(directory)))
            member.mtime = int(written_at)
            yield member.tobuf()
            if member.isdir():
                queue += path.iterdir()
            elif member.isfile():
                with path.open("rb") as file:
                    while chunk := file.read(1 << 20):
                        yield chunk + bytes(-len(chunk) % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)
