"""Merges retained files into a volume.

Invariants:

- Nothing on the volume is deleted. A replaced version moves to the volume's directory ``.replaced/ID``.
- A database is replaced as a whole, with its journals or all files of its directory.
- Repeating an interrupted merge finishes it, because a partial version is smaller than the complete one.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from typing import Final

from swarmbus.agent.core.written_files import JOURNAL_SUFFIXES, is_database_directory, is_journal
from swarmbus.agent.drivers.file_trees import (
    DEPTH_MAX,
    UserAndGroup,
    copy_tree,
    find_status,
    open_directory,
    open_file,
    read_chunks,
)
from swarmbus.agent.shell.written_files.search import measure_file

REPLACED: Final = ".replaced"
_NAME_BYTES_MAX: Final = 255


def list_with_journals(name: str) -> list[str]:
    journals = (name + each for each in JOURNAL_SUFFIXES)
    return [*(each for each in journals if len(os.fsencode(each)) <= _NAME_BYTES_MAX), name]


class VolumeMerge:
    """The merge of one path. ``owner`` gets the files, unless it is None. It blocks, and raises OSError."""

    def __init__(self, volume: int, replaced_id: str, owner: UserAndGroup | None, *, is_preferred: bool) -> None:
        self._volume = volume
        self._aside = f"{REPLACED}/{replaced_id}"
        self._owner = owner
        self._is_preferred = is_preferred
        self.replaced_bytes = 0
        self.is_complete = True
        """Whether the volume now has the source's version of every file."""

    def merge_directory(self, source: int, path: str) -> None:
        """Merge the contents of a directory into a path of the volume."""
        names = set(os.listdir(source)) - {REPLACED}
        with open_directory(self._volume, path) as target:
            if is_database_directory(names):
                self._merge_unit(source, target, path, sorted({*names, *os.listdir(target)} - {REPLACED}))
                return
        for name in sorted(each for each in names if not is_journal(each, names)):
            self.merge_entry(source, name, path)

    def merge_entry(self, source: int, name: str, parent: str) -> None:
        with open_directory(self._volume, parent, creates=True, owner=self._owner) as target:
            if not (_is_directory(source, name) and _is_directory(target, name)):
                self._merge_unit(source, target, parent, list_with_journals(name))
                return
        with open_directory(source, name) as child:
            self.merge_directory(child, posixpath.join(parent, name))

    def _merge_unit(self, source: int, target: int, parent: str, names: list[str]) -> None:
        if existing := [each for each in names if find_status(target, each)]:
            old, new = list(_describe(target, names)), list(_describe(source, names))
            if old == new:
                return
            old_bytes = sum(size for _, _, size in old)
            if not self._is_preferred and old_bytes > sum(size for _, _, size in new):
                self.is_complete = False
                return
            with open_directory(self._volume, f"{self._aside}/{parent}", creates=True, owner=self._owner) as aside:
                for name in existing:
                    os.rename(name, name, src_dir_fd=target, dst_dir_fd=aside)
            self.replaced_bytes += old_bytes
        for name in names:
            copy_tree(source, name, target, self._owner)


def _is_directory(directory: int, name: str) -> bool:
    return (status := find_status(directory, name)) is not None and stat.S_ISDIR(status.st_mode)


def _describe(directory: int, names: Iterable[str], depth: int = 0) -> Iterator[tuple[str, str, int]]:
    """Yield the name, digest, and content size of each file."""
    present = {name: status for name in sorted(names) if (status := find_status(directory, name))}
    for name, status in present.items():
        if stat.S_ISDIR(status.st_mode) and depth < DEPTH_MAX:
            with open_directory(directory, name) as child:
                yield from _describe(child, os.listdir(child), depth + 1)
        elif stat.S_ISREG(status.st_mode):
            digest = hashlib.sha256()
            with open_file(directory, name) as file:
                for offset, chunk in read_chunks(file):
                    digest.update(offset.to_bytes(8) + chunk)
            yield name, digest.hexdigest(), 0 if is_journal(name, present) else measure_file(directory, name)[1]
        else:
            yield name, "", 0
