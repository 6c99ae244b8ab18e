"""Adds the files that a task wrote elsewhere to the place where the next task finds them. Every function blocks.

Invariants:

- A set of files is added completely or not at all, because a mix of two copies corrupts a database.
- No written file is replaced. A set that collides with one goes to ``KEPT_DIRECTORY`` instead.
- Files are on disk in their new place before they leave the old one, and a repeated transfer changes nothing.
"""

from __future__ import annotations

import os
import posixpath
import secrets
import stat
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from swarmbus.agent.core.app_files import APP_ROOT, DIRECTORY, PathRules, iter_parents
from swarmbus.agent.drivers.file_trees import copy_entry, open_directory, read_roots, remove_entry, walk_tree
from swarmbus.agent.shell.app_directories.checkout import Checkout, read_content_at
from swarmbus.agent.shell.app_directories.directory import INCOMING, AppDirectory
from swarmbus.kit.model.storage.app_directories import KEPT_DIRECTORY, is_covered
from swarmbus.kit.runtime.files import sync_file_system


class Location(NamedTuple):
    top: Path
    """A directory that no task can replace."""
    path: str = ""

    def join(self, path: str) -> str:
        return posixpath.join(self.path, path)

    def list_files(self) -> list[str]:
        """Return the relative paths of the files, links, and directories."""
        kinds = {stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK}
        found = (path for path, _, _, status in walk_tree(self.top, self.path) if stat.S_IFMT(status.st_mode) in kinds)
        return [path.removeprefix(self.join("")) for path in found]

    def remove(self, paths: Collection[str]) -> None:
        """Remove the paths that aren't directories."""
        for parent, name in map(posixpath.split, paths):
            with open_directory(self.top, self.join(parent)) as directory:
                if not stat.S_ISDIR(os.lstat(name, dir_fd=directory).st_mode):
                    os.unlink(name, dir_fd=directory)


class MountedVolume(NamedTuple):
    target: str
    path: Path
    is_new: bool
    """Whether the volume has only the files that the engine copied from the image."""


def _merge(source: Location, paths: Collection[str], target: Location, is_shipped: Callable[[str, str], bool]) -> bool:
    """Copy paths with their owners, unless one collides. ``is_shipped`` gets a path of the target, and its content."""
    missing = []
    for path in sorted({*paths}.union(*map(iter_parents, paths))):
        found = read_content_at(target.top, target.join(path))
        if not found or found != read_content_at(source.top, source.join(path), [found]):
            if found and (found == DIRECTORY or not is_shipped(target.join(path), found)):
                return False
            missing.append(path)
    if not missing:
        return True
    with open_directory(target.top, target.path.partition("/")[0], creates=True) as root:
        owner = os.fstat(root).st_uid, os.fstat(root).st_gid
    # All files of a native process belong to its user, who can differ from that of the earlier task.
    is_native = target.path.startswith(APP_ROOT) and not read_roots(target.top)
    try:
        for parent, name in map(posixpath.split, missing):
            with (
                open_directory(source.top, source.join(parent)) as old,
                open_directory(target.top, target.join(parent), creates=True, owner=owner) as new,
            ):
                copy_entry(old, name, new, owner if is_native else None)
    except NotADirectoryError:  # A link or a file is in the place of the target.
        return False
    sync_file_system(target.top)
    return True


def keep_files(source: Location, name: str, main: Checkout, paths: Collection[str] | None = None) -> None:
    paths = source.list_files() if paths is None else paths
    for top in (f"{KEPT_DIRECTORY}/{name}", f"{KEPT_DIRECTORY}-{secrets.token_hex(4)}"):
        if _merge(source, paths, Location(main.path, f"{APP_ROOT}/{top}"), main.is_shipped):
            return
    raise AssertionError("nothing collides in a new directory")


def set_aside(main: Checkout, paths: Collection[str]) -> None:
    """Move files or directories to ``KEPT_DIRECTORY``. SQLite would apply a journal to the database that replaces its own."""
    name = f"replaced-{secrets.token_hex(4)}"
    for path in paths:
        root, _, relative = path.partition("/")
        found = [
            relative + each for each in ("", "-wal", "-shm", "-journal") if read_content_at(main.path, path + each, ())
        ]
        if read_content_at(main.path, path, ()) == DIRECTORY:
            found += (f"{relative}/{each}" for each in Location(main.path, path).list_files())
        keep_files(source := Location(main.path, root), name if root == APP_ROOT else f"{name}/{root}", main, found)
        source.remove(found)


def _merge_or_keep(source: Location, paths: Collection[str], main: Checkout, path: str, name: str) -> None:
    if not _merge(source, paths, Location(main.path, path), main.is_shipped):
        keep_files(source, name, main, paths)


def merge_checkout(other: Checkout, main: Checkout, rules: PathRules) -> None:
    """Add what tasks wrote to another checkout before they were moved to the main one."""
    for root in read_roots(other.path) or [APP_ROOT]:
        paths = [each.removeprefix(f"{root}/") for each in other.iter_written(rules, root)]
        # A task may have the main checkout's shipped files open, so they collide too.
        if not _merge(source := Location(other.path, root), paths, Location(main.path, root), lambda *_: False):
            keep_files(source, f"copy-{other.path.stat().st_mtime_ns:x}/{root}", main, paths)


def merge_incoming(directory: AppDirectory, member: str) -> None:
    """Add the contents of a volume that had the layout of 0.5.0."""
    assert directory.main is not None, "a directory with data has a main checkout when a task starts"
    if os.path.lexists(directory.path / INCOMING):
        source = Location(directory.path, INCOMING)
        _merge_or_keep(source, source.list_files(), directory.main, posixpath.join(APP_ROOT, member), "volume")
        with open_directory(directory.path) as top:
            os.rename(INCOMING, (removed := directory.create_temporary()).name, src_dir_fd=top, dst_dir_fd=top)
            os.fsync(top)
            remove_entry(top, removed.name)


def _fill_volume(source: Location, paths: Collection[str], volume: MountedVolume, main: Checkout, name: str) -> None:
    if not _merge(source, paths, Location(volume.path), lambda *_: volume.is_new):
        keep_files(source, name, main, paths)
    source.remove(paths)


def fill_volumes(main: Checkout, volumes: Sequence[MountedVolume], rules: PathRules) -> None:
    """Move the data that a container's new mounts would hide to their volumes, or to the roots of new VOLUME paths."""
    roots = read_roots(main.path)
    destinations: dict[str, MountedVolume | str] = {path: root for root, path in roots.items()}
    destinations |= {each.target.rstrip("/"): each for each in volumes}
    for root, outer in roots.items():
        for target, destination in sorted(destinations.items(), reverse=True):
            if destination == root or not is_covered(target, [outer]):
                continue
            source, name = Location(main.path, root + target.removeprefix(outer)), f"hidden-{secrets.token_hex(4)}"
            paths = [each.removeprefix(source.join("")) for each in main.iter_written(rules, source.path)]
            if isinstance(destination, MountedVolume):
                _fill_volume(source, paths, destination, main, name)
            else:
                _merge_or_keep(source, paths, main, destination, name)
                source.remove(paths)


def merge_retained(
    top: Path, name: str, main: Checkout, volumes: Sequence[MountedVolume], *, is_container: bool
) -> None:
    """Move a task's retained files to the checkout and to volumes. A container's other files stay."""
    roots = {path: root for root, path in read_roots(main.path).items()} if is_container else {"": APP_ROOT}
    mounted = {each.target.rstrip("/"): each for each in volumes}
    for target in sorted(roots.keys() | mounted.keys(), reverse=True):
        source = Location(top, target.lstrip("/"))
        paths = source.list_files()
        if target in mounted:
            _fill_volume(source, paths, mounted[target], main, f"{name}{target}")
        else:
            _merge_or_keep(source, paths, main, roots[target], f"{name}{target}")
            source.remove(paths)


def has_data(top: Path, rules: PathRules, *, is_container: bool) -> bool:
    files = (path for path, _, _, status in walk_tree(top) if not stat.S_ISDIR(status.st_mode))
    return any(rules.is_data(f"/{path}" if is_container else path) for path in files)
