"""Copies files between an application's container and its directory on the node (``SupportsAppDirectory``).

The image's working directory and ``VOLUME`` paths are the roots of a checkout, which the container mounts. Its
other files stay in the container, and only the engine can read them.
"""

from __future__ import annotations

import io
import os
import posixpath
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final
from urllib.parse import quote

from swarmbus.agent.core.app_files import APP_ROOT, iter_parents
from swarmbus.agent.drivers.api import Failed
from swarmbus.agent.drivers.file_trees import create_file, open_directory, set_owner, walk_tree
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import is_covered

if TYPE_CHECKING:
    from tarfile import TarFile, TarInfo

SYSTEM_DIRECTORIES: Final = frozenset(
    {f"{top}/{name}" for top in ("", "/usr", "/usr/local") for name in ("bin", "go", "include", "lib", "sbin", "share")}
    | {f"/var/{name}" for name in ("cache", "lib/apt", "lib/dpkg", "lib/nginx", "lock", "log", "run", "tmp")}
    | {"/.cache", "/.dockerenv", "/dev", "/etc", "/proc", "/run", "/sys", "/tmp"}  # noqa: S108 - these paths are skipped
)
"""A container's files here aren't data, unless they are in a root."""


def choose_roots(working_dir: str, volumes: Iterable[str], earlier: Mapping[str, str]) -> dict[str, str]:
    """Return the container's path of each root. An earlier root stays, because it may have data."""
    own = {quote(path, safe=""): path for path in map(posixpath.normpath, volumes) if path.startswith("/")}
    working_dir = posixpath.normpath(working_dir or "/")
    if not any(is_covered(each, [working_dir]) for each in SYSTEM_DIRECTORIES):
        # The files of the earlier working directory follow it, unless the image still uses their path.
        stays = earlier.get(APP_ROOT) in own.values() or working_dir in earlier.values()
        own[quote(working_dir, safe="") if stays else APP_ROOT] = working_dir
    roots = {**earlier, **own}
    # Of two roots with one path, the earlier one has the data.
    names = {roots[name]: name for name in (*own, *earlier)}
    return {name: path for path, name in sorted(names.items())}


def build_root_mounts(container: ContainerSpec, checkout: str, roots: Mapping[str, str]) -> Iterator[Mount]:
    """Yield a bind mount for each root that none of the task's own mounts replaces."""
    for name, path in roots.items():
        if not is_covered(path, (each.target for each in container.mounts)):
            read_only = container.read_only and name == APP_ROOT
            yield Mount(type=MountType.BIND, source=f"{checkout}/{name}", target=path, read_only=read_only)


def select_archives(changed: Mapping[str, bool], is_data: Callable[[str], bool]) -> list[str]:
    """Return the paths to read. ``changed`` has each path that a container changed, with whether it is new."""
    leaves = changed.keys() - map(posixpath.dirname, changed)
    wanted = (each for each in leaves if is_data(each) and is_data(f"{each}/"))
    return sorted({next((top for top in iter_parents(path) if changed.get(top)), path) for path in wanted})


def iter_archive(top: str, stream: IO[bytes]) -> Iterator[tuple[str, TarInfo, TarFile]]:
    """Yield the members of the engine's archive of an entry in the directory ``top``, each with its absolute path."""
    import tarfile  # noqa: PLC0415 - only nodes that run deployed applications need it

    from swarmbus.kit.runtime.untrusted_tar import LimitedTarInfo, iter_members  # noqa: PLC0415

    try:
        with tarfile.open(fileobj=stream, mode="r|", tarinfo=LimitedTarInfo) as archive:
            for member in iter_members(archive):
                yield posixpath.normpath(posixpath.join(top, member.name)), member, archive
    except tarfile.TarError as error:
        raise Failed(f"cannot read {top!a} from the container: {error}") from error


def extract_archive(target: Path, top: str, is_wanted: Callable[[str, TarInfo], bool], stream: IO[bytes]) -> None:
    """Extract members with their owners. ``top`` is their place below ``target``. Raises Failed or OSError."""
    for path, member, archive in iter_archive(top, stream):
        if not is_wanted(path, member):
            continue
        (parent, name), owner = (path, "") if member.isdir() else posixpath.split(path), (member.uid, member.gid)
        with open_directory(target, parent, creates=True, owner=owner) as directory:
            if member.isdir():
                set_owner(directory, owner)
                os.fchmod(directory, member.mode & 0o3777 | 0o700)
            elif member.issym():
                os.symlink(member.linkname, name, dir_fd=directory)
            elif member.islnk():
                origin, first = posixpath.split(posixpath.normpath(posixpath.join(top, member.linkname)))
                with suppress(FileNotFoundError), open_directory(target, origin) as source:
                    os.link(first, name, src_dir_fd=source, dst_dir_fd=directory, follow_symlinks=False)
            elif member.isfile() and (content := archive.extractfile(member)) is not None:
                with create_file(directory, name, member.size, member.mode, owner) as file:
                    shutil.copyfileobj(content, file)
                os.utime(name, (member.mtime, member.mtime), dir_fd=directory, follow_symlinks=False)


def create_archive(directory: Path, written_at: float) -> Iterator[bytes]:
    """Yield a tar stream of the files in a directory of the agent. The engine leaves existing directories as they are."""
    import tarfile  # noqa: PLC0415 - only nodes that run deployed applications need it

    with tarfile.open(fileobj=io.BytesIO(), mode="w") as headers:
        for path, _, _, status in walk_tree(directory):
            member = headers.gettarinfo(directory / path, path)
            if member.isdir() and not status.st_uid:
                continue
            member.mtime = written_at  # In an anonymous volume, only this tells a file from those of the image.
            yield member.tobuf()
            if member.isfile():
                with (directory / path).open("rb") as file:
                    while chunk := file.read(1 << 20):
                        yield chunk + bytes(-len(chunk) % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)
