"""One copy of an application's files, with the index of those that were shipped. Every method blocks.

Invariants:

- Only the agent can write to the checkout itself. Tasks control everything in its roots, so no link there is followed.
- A change of version survives a kill at any write: the index has both versions before the first file changes.
"""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import stat
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.agent.core import app_files
from swarmbus.agent.core.app_files import DIRECTORY, CheckoutPlan, Entry, Index, PathRules
from swarmbus.agent.drivers.file_trees import (
    ROOTS_FILE,
    find_status,
    open_directory,
    open_file,
    remove_entry,
    set_owner,
    walk_tree,
)
from swarmbus.kit.runtime.files import sync_file_system, write_atomic

INDEX_FILE: Final = "swarmbus-index.json"
"""It sorts after the roots, so a backup reads it last, and knows the versions of all files that it has read."""
_RACY_NS: Final = 50_000_000
"""A file can change again without a new time, within one tick of the kernel's clock."""


def read_content(directory: int, name: str, candidates: Collection[str] | None = None) -> str:
    """Return a path's ``Entry.content``. A file is read only if one of the ``candidates`` has its size."""
    if (status := find_status(directory, name)) is None:
        return ""
    if stat.S_ISDIR(status.st_mode):
        return DIRECTORY
    if stat.S_ISLNK(status.st_mode):
        return f"@{os.readlink(name, dir_fd=directory)}"
    if not stat.S_ISREG(status.st_mode):
        return ""
    size = f"{status.st_size}:"
    if candidates is not None and not any(each.startswith(size) for each in candidates):
        return size
    with open_file(directory, name) as file:
        return size + hashlib.file_digest(file, "sha256").hexdigest()[:32]


def read_content_at(top: Path, path: str, candidates: Collection[str] | None = None) -> str:
    parent, name = posixpath.split(path)
    try:
        with open_directory(top, parent) as directory:
            return read_content(directory, name, candidates)
    except FileNotFoundError, NotADirectoryError:
        return ""


def write_index(path: Path, index: Index) -> None:
    # Unlike msgspec, this module accepts file names that aren't UTF-8.
    write_atomic(path / INDEX_FILE, json.dumps(msgspec.structs.asdict(index)).encode())


def create_index(path: Path, version: str) -> None:
    """Record the files of a new checkout, once they are on disk."""
    files = {
        relative: Entry(read_content(directory, name), stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid)
        for relative, directory, name, status in walk_tree(path)
    }
    sync_file_system(path)
    write_index(path, Index(version, files, inode=path.stat().st_ino))


class Checkout:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.index = Index()
        """Without a readable index, every file counts as data."""
        with (
            suppress(OSError, ValueError, msgspec.ValidationError),
            open_directory(path) as top,
            open_file(top, INDEX_FILE) as file,
        ):
            self.index = msgspec.convert(json.load(file), Index)
        self.verified: dict[str, tuple[int, int]] = {}
        """The inode and change time of the shipped files that were found unchanged."""

    @property
    def is_settled(self) -> bool:
        return self.index.inode == self.path.stat().st_ino

    def is_shipped(self, path: str, content: str) -> bool:
        return content in app_files.list_known_contents(self.index, path)

    def iter_written(self, rules: PathRules, below: str = "") -> Iterator[str]:
        """Yield the files and links that are data."""
        return (path for path, is_written in self._iter_files(rules, below) if is_written)

    def has_changes(self, rules: PathRules) -> bool:
        """Return whether a task has written data, or has deleted a shipped file."""
        seen = set()
        for path, is_written in self._iter_files(rules, ""):
            if is_written:
                return True
            seen.add(path)
        missing = (path for path, entry in self.index.files.items() if entry.content != DIRECTORY and path not in seen)
        return any(
            seen.isdisjoint(app_files.iter_parents(path)) and not rules.is_disposable(rules.get_name(path))
            for path in missing
        )

    def _iter_files(self, rules: PathRules, below: str) -> Iterator[tuple[str, bool]]:
        """Yield each file, link, and skipped directory, with whether it is data."""
        skipped: list[str] = []

        def is_entered(path: str) -> bool:
            if is_skipped := rules.is_disposable(rules.get_name(path), is_directory=True):
                skipped.append(path)
            return not is_skipped

        for path, directory, name, status in walk_tree(self.path, below, is_entered):
            if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                yield path, "/" in path and self._is_written(rules, path, directory, name, status)
        yield from ((path, False) for path in skipped)

    def _is_written(self, rules: PathRules, path: str, directory: int, name: str, status: os.stat_result) -> bool:
        if self.verified.get(path) == (signature := (status.st_ino, status.st_ctime_ns)):
            return False
        if rules.is_disposable(rules.get_name(path), is_empty=not status.st_size):
            return False
        is_recent, known = (
            time.time_ns() - status.st_ctime_ns < _RACY_NS,
            app_files.list_known_contents(self.index, path),
        )
        if not known or read_content(directory, name, known) not in known:
            return True
        if not is_recent:
            self.verified[path] = signature
        return False

    def plan(self, new: Index, rules: PathRules) -> CheckoutPlan:
        found = {}
        for path in app_files.list_affected_paths(self.index, new, is_settled=self.is_settled):
            known = (*app_files.list_known_contents(self.index, path), *app_files.list_known_contents(new, path))
            found[path] = read_content_at(self.path, path, known)
            is_replaced = found[path] == DIRECTORY and path in new.files and new.files[path].content != DIRECTORY
            if is_replaced and any(self.iter_written(rules, path)):
                found[path] = app_files.DIRECTORY_WITH_DATA
        return app_files.plan_checkout(self.index, new, found, rules)

    def switch(self, new: Index, source: Path, plan: CheckoutPlan) -> None:
        """Change to another version by moving files out of ``source``, which no task uses."""
        old = self.index if self.is_settled else replace(self.index, version=self.index.previous_version)
        previous = {
            path: [*dict.fromkeys(app_files.list_known_contents(old, path))][:3]
            for path in app_files.list_affected_paths(old, new, is_settled=self.is_settled)
        }
        self._save(Index(new.version, new.files, old.version, previous))
        for path in (*plan.removals, *plan.writes):
            if path.endswith(".py"):  # Python's check of a file's time has a resolution of one second.
                self._change(posixpath.join(posixpath.dirname(path), "__pycache__"), remove_entry)
        for path in plan.removals:
            self._change(path, _remove_shipped)
        for path in plan.replaced:
            self._change(path, remove_entry)
        for path in (*plan.writes, *(each for each in plan.replaced if each in new.files)):
            parent, name = posixpath.split(path)
            with open_directory(self.path, parent) as directory:
                if new.files[path].content == DIRECTORY and path not in plan.replaced:
                    # ``change_owner`` recognizes a native process's new user by the owner of its directory.
                    is_changed = old.files.get(path) != new.files[path] and ("/" in path or ROOTS_FILE in new.files)
                    _write_directory(directory, name, new.files[path], is_changed=is_changed)
                else:
                    if read_content(directory, name, ()) == DIRECTORY:
                        remove_entry(directory, name)
                    with open_directory(source, parent) as origin:
                        os.rename(name, name, src_dir_fd=origin, dst_dir_fd=directory)
        sync_file_system(self.path)
        self._save(replace(self.index, inode=self.path.stat().st_ino))

    def _change(self, path: str, change: Callable[[int, str], None]) -> None:
        parent, name = posixpath.split(path)
        with suppress(FileNotFoundError, NotADirectoryError), open_directory(self.path, parent) as directory:
            change(directory, name)

    def _save(self, index: Index) -> None:
        write_index(self.path, index)
        self.index, self.verified = index, {}

    def change_owner(self, owner: tuple[int, int]) -> None:
        """Give the working directory to a task's user. Root's files with several links are those of the cache."""
        top = self.path / app_files.APP_ROOT
        if os.geteuid() == 0 and owner[0] not in {0, top.lstat().st_uid}:
            for _, directory, name, status in walk_tree(self.path, app_files.APP_ROOT):
                if status.st_uid or status.st_nlink == 1 or stat.S_ISDIR(status.st_mode):
                    os.chown(name, *owner, dir_fd=directory, follow_symlinks=False)
            os.chown(top, *owner, follow_symlinks=False)


def _remove_shipped(directory: int, name: str) -> None:
    try:
        os.unlink(name, dir_fd=directory)
    except IsADirectoryError:
        with suppress(OSError):  # The directory has data.
            os.rmdir(name, dir_fd=directory)


def _write_directory(parent: int, name: str, entry: Entry, *, is_changed: bool) -> None:
    if is_new := read_content(parent, name, ()) != DIRECTORY:
        remove_entry(parent, name)
    if is_new or is_changed:
        with open_directory(parent, name, creates=True) as directory:
            set_owner(directory, (entry.uid, entry.gid))
            os.fchmod(directory, entry.mode)
