"""Derives the files that a volume had at an instant from a scan before that instant and one after it. Does no I/O.

A scan takes time, but an entry whose change time precedes the instant hasn't changed since. Two kinds of later change
can be undone: a file that was born later is left out, and a file that has grown is cut to its size at the instant.
Any other change is a conflict, and the caller tries another instant.

A scan can't see everything that happens. So once a file has been rewritten, or a directory has lost an entry, it is
*unstable*: it no longer counts as one that only grows. Otherwise, enough attempts would find an instant that only
looks right.
"""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple


class Entry(NamedTuple):
    """The metadata of a file, directory, or link. Any change of the file changes it."""

    mode: int
    inode: int
    size: int
    modified_ns: int
    changed_ns: int

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def has_inode_of(self, other: Entry) -> bool:
        return (self.inode, stat.S_IFMT(self.mode)) == (other.inode, stat.S_IFMT(other.mode))


class Scan(NamedTuple):
    entries: dict[str, Entry]
    """By relative path, parents first. The path of the volume itself is empty."""
    births_ns: dict[str, int]
    """For the entries that differ from the previous scan, if the file system records when a file was created."""
    hole_bytes: dict[str, int]
    """For sparse files."""


class Instant(NamedTuple):
    at_ns: int
    """Earlier changes have a lower change time, and later ones don't."""
    sizes: Mapping[str, int] = {}
    """The sizes that the recently written files had."""
    listed: Collection[str] = ()
    """The paths in the recently changed directories, just after the instant."""
    copied: Collection[str] = ()
    """The paths that were copied under a lock, which need no verdict."""
    is_paused: bool = False


class Cut(NamedTuple):
    """The volume at an instant. It is exact only without conflicts."""

    entries: dict[str, Entry]
    growing: set[str]
    """The files that are right if their earlier bytes are unchanged, even if they keep growing."""
    conflicts: set[str]
    unstable: set[str]


def plan_cut(before: Mapping[str, Entry], after: Scan, instant: Instant, unstable: Collection[str]) -> Cut:
    """Return the entries to copy. ``unstable`` is from the previous cut."""
    cut = Cut({}, set(), set(), {*unstable, *_list_shrunk_directories(before, after, instant.copied)})
    later: dict[str, Entry] = {}
    for path, entry in after.entries.items():
        if path in instant.copied:
            continue
        cut.entries[path], old = entry, before.get(path)
        if entry == old:
            continue
        if entry.is_file and not instant.is_paused and old is not None and _is_same_file(old, path, after):
            if entry.size > old.size and path not in cut.unstable:
                cut.growing.add(path)
            else:
                # Even with an earlier change time: writes to a mapped page don't update that time.
                cut.conflicts.add(path)
                cut.unstable.add(path)
        if entry.changed_ns >= instant.at_ns:
            later[path] = entry
    _undo_later_changes(cut, before, after, instant, later)
    return cut


def _undo_later_changes(
    cut: Cut, before: Mapping[str, Entry], after: Scan, instant: Instant, later: Mapping[str, Entry]
) -> None:
    added = {path for path in later if path not in before and after.births_ns.get(path, 0) >= instant.at_ns}
    # A directory may have changed only if the scan shows why, and it has never lost an entry.
    explained = {posixpath.dirname(path) for path in (*(later.keys() - before.keys()), *instant.copied)} - cut.unstable
    # A new file that was still being written may be taken whole if nothing else happened until it was complete. That
    # only moves the instant forward, which a database or a size rules out.
    is_fixed = bool(instant.copied or cut.growing)
    movable_until_ns = 0 if is_fixed else min((after.births_ns[path] for path in added), default=inf)
    for path, entry in later.items():
        old = before.get(path)
        if path in added:
            del cut.entries[path]
        elif path in cut.growing and path in instant.sizes:
            cut.entries[path] = entry._replace(size=instant.sizes[path])
        elif old is None:
            if not (entry.is_file and path in after.births_ns and entry.changed_ns <= movable_until_ns):
                cut.conflicts.add(path)
        elif not (entry.is_directory and _is_same_file(old, path, after) and path in explained):
            cut.conflicts.add(path)
    if is_fixed:
        cut.conflicts.update(
            path for path in instant.listed if path not in after.entries and path not in instant.copied
        )


def _is_same_file(old: Entry, path: str, after: Scan) -> bool:
    """A new file often gets the inode number of a file that was just deleted."""
    return after.entries[path].has_inode_of(old) and after.births_ns.get(path, 0) <= old.changed_ns


def _list_shrunk_directories(before: Mapping[str, Entry], after: Scan, ignored: Collection[str]) -> set[str]:
    """Return the directories that have lost an entry. Renaming a temporary file to its final name loses none."""
    new_paths = {(posixpath.dirname(x), after.entries[x].inode): x for x in after.entries.keys() - before.keys()}
    shrunk = set()
    for path in before.keys() - after.entries.keys() - set(ignored):
        renamed = new_paths.get((posixpath.dirname(path), before[path].inode))
        if renamed is None or not _is_same_file(before[path], renamed, after):
            shrunk.add(posixpath.dirname(path))
    return shrunk
