"""Updates a volume's staged copy in rounds, until it has the files of one instant."""

from __future__ import annotations

import os
import posixpath
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from math import inf
from typing import Final

from swarmbus.features.volume_backups.core.instants import Cut, Instant, plan_cut
from swarmbus.features.volume_backups.programs import sqlite_locks
from swarmbus.features.volume_backups.programs.growing_files import FileTail
from swarmbus.features.volume_backups.programs.sqlite_locks import LockedDatabase
from swarmbus.features.volume_backups.programs.staging import Limits, StagedCopy
from swarmbus.features.volume_backups.programs.volume_scans import (
    find_entry,
    list_directory,
    open_regular_file,
    scan_volume,
)
from swarmbus.kit.model.storage.volume_copies import PAUSE_MAX_S
from swarmbus.kit.runtime.clock import SystemClock, poll_blocking

ROUNDS_MAX: Final = 40
ROUNDS_MIN: Final = 4
ROUNDS_S: Final = 10.0
"""After ``ROUNDS_MIN`` rounds, further ones start only within this time."""
REWRITING_ROUNDS_MAX: Final = 6
"""The number of rounds that may find a rewritten file or a removal. Such writers rarely leave a gap."""
WATCHED_MAX: Final = 200
"""The number of growing files, and of databases, that a round keeps open."""
_LOCK_TIMEOUT_S: Final = 5.0
_SETTLE_MAX_S: Final = 0.1
_MARK_TIMEOUT_S: Final = 1.0
_CLOCK: Final = SystemClock()


class StagingRounds:
    """Every method raises OSError if the volume can't be read, or the copy can't be written."""

    def __init__(self, staged: StagedCopy) -> None:
        """Copy the whole volume, as a base for the rounds."""
        self._staged, self._volume = staged, staged.volume
        self._unstable: set[str] = set()
        self._written: dict[str, None] = {}
        """The files that were seen changing, the most recent last."""
        self._directories: set[str] = set()
        """The directories that the last round saw changing."""
        self._databases: dict[str, bool] = {}
        """The SQLite databases that were seen changing, and whether they can be locked."""
        self._waited_s = 0.0
        """How long locks have made writers wait."""
        self._tails: dict[str, FileTail] = {}
        """The files that may be growing in this round."""
        self.conflicts: set[str] = set()
        scan = scan_volume(self._volume, {})
        self._before = scan.entries
        staged.start_update(scan)
        staged.apply(Cut(scan.entries, set(), set(), set()), scan, (), Limits(self._mark_instant(list)[0]))

    def run_unpaused(self) -> float:
        """Return the instant that the copy has, or 0 if the writers must pause."""
        deadline, rewriting_rounds = _CLOCK.monotonic() + ROUNDS_S, 0
        for number in range(ROUNDS_MAX):
            is_late = number >= ROUNDS_MIN and _CLOCK.monotonic() > deadline
            if is_late or rewriting_rounds == REWRITING_ROUNDS_MAX or self._waited_s >= PAUSE_MAX_S:
                break
            with suppress(TimeoutError):
                # The first round only learns what changes, unless nothing does.
                if (at := self._run_round(inf)) and (number or not (self._written or self._directories)):
                    return at
            rewriting_rounds += not self._unstable.isdisjoint(self.conflicts)
        return 0.0

    def run_paused(self, ends_at: float) -> float:
        """Return the instant that the copy has, or 0 if a file changed anyway. Raises TimeoutError."""
        self._databases.clear()  # A paused writer can't release its lock.
        return self._run_round(ends_at)

    def _run_round(self, deadline: float) -> float:
        with ExitStack() as files:
            instant, conflicts = self._copy_databases(files)
        instant = instant._replace(is_paused=deadline < inf)
        scan = scan_volume(self._volume, self._before)
        changed = {path: entry for path, entry in scan.entries.items() if self._before.get(path) != entry}
        self._directories = {path for path, entry in changed.items() if entry.is_directory}
        for path, entry in changed.items() if deadline == inf else ():
            old = self._before.get(path)
            if entry.is_file and (entry.changed_ns >= instant.at_ns if old is None else entry[:-1] != old[:-1]):
                self._note_written_file(path)
        # The journal of a database comes and goes, also in the round that discovers the database.
        lockable = self._list_lockable_databases()
        journals = {path + suffix for path in lockable for suffix in sqlite_locks.SUFFIXES}
        before = {path: x for path, x in self._before.items() if path in scan.entries or path not in journals}
        cut = plan_cut(before, scan, instant, self._unstable)
        self._before = scan.entries
        cut.growing.intersection_update(instant.sizes)
        self._staged.apply(cut, scan, instant.copied, Limits(instant.at_ns, deadline))
        for path in cut.growing - cut.conflicts:
            if not self._tails[path].matches(self._staged.directory / path):
                cut.conflicts.add(path)
                cut.unstable.add(path)
        for path in self._databases.keys() & instant.copied:
            staged = self._staged.index.entries.get(path)
            if staged is None or path not in scan.entries or not staged.has_inode_of(scan.entries[path]):
                conflicts.add(path)
        self._unstable = cut.unstable.difference(journals, lockable)
        self.conflicts = conflicts | cut.conflicts
        return 0.0 if self.conflicts else instant.at_ns / 10**9

    def _note_written_file(self, path: str) -> None:
        self._written.pop(path, None)
        self._written[path] = None
        if len(self._databases) < WATCHED_MAX and (database := sqlite_locks.find_database(self._volume, path)):
            self._databases.setdefault(database, True)

    def _copy_databases(self, files: ExitStack) -> tuple[Instant, set[str]]:
        """Lock the databases, choose an instant, and copy them. Return that instant, and the conflicts."""
        watched = self._tails = dict(self._open_tails(files))
        databases, deadline = self._lock_databases(files)
        if deadline < inf:
            # The lock is granted just after a commit, when a writer starts to add the file for its next transaction.
            time.sleep(min(self._waited_s / 2, _SETTLE_MAX_S))  # noqa: TID251 - lets the writer reach the lock
        at_ns, marks = self._mark_instant(
            lambda: [*(each.measure() for each in watched.values()), *(x.read_wal_size() for x in databases)]
        )
        directories = {*self._directories, *(posixpath.dirname(each.path) for each in databases)}
        listed = {*list_directory(self._volume, each) for each in directories}
        wal_sizes = marks[len(watched) :] or [None] * len(databases)
        conflicts = {
            each.path
            for each, wal_size in zip(databases, wal_sizes, strict=True)
            if not self._copy_database(each, wal_size, Limits(at_ns, deadline))
        }
        sizes = {path: size for path, size in zip(watched, marks, strict=False) if size is not None}
        copied = {each.path + suffix for each in databases for suffix in ("", *sqlite_locks.SUFFIXES)}
        return Instant(at_ns, sizes, listed, copied), conflicts

    def _list_lockable_databases(self) -> list[str]:
        return sorted(path for path, can_lock in self._databases.items() if can_lock)

    def _open_tails(self, files: ExitStack) -> Iterator[tuple[str, FileTail]]:
        locked = {path + suffix for path in self._list_lockable_databases() for suffix in ("", *sqlite_locks.SUFFIXES)}
        growing = [each for each in self._written if each not in self._unstable and each not in locked]
        staged = self._staged.index.entries
        for path in growing[-WATCHED_MAX:]:
            if path in staged and (descriptor := open_regular_file(self._volume, path, files)) is not None:
                tail = FileTail(descriptor, staged[path].size)
                tail.measure()
                yield path, tail

    def _lock_databases(self, files: ExitStack) -> tuple[list[LockedDatabase], float]:
        """Return the locked databases, and the time by which they must be released if they make writers wait."""
        databases, deadline = [], inf
        for path in self._list_lockable_databases():
            if (timeout_s := min(_LOCK_TIMEOUT_S, deadline - _CLOCK.monotonic())) < 0:
                raise TimeoutError
            if (database := sqlite_locks.lock_database(self._volume, path, files, timeout_s)) is None:
                self._databases[path] = False
                continue
            databases.append(database)
            if database.wal_index is None and deadline == inf:
                deadline = _CLOCK.monotonic() + PAUSE_MAX_S - self._waited_s
                files.callback(self._count_wait, _CLOCK.monotonic())
        return databases, deadline

    def _count_wait(self, since: float) -> None:
        self._waited_s += _CLOCK.monotonic() - since

    def _copy_database(self, database: LockedDatabase, wal_size: int | None, limits: Limits) -> bool:
        """Return whether the copy has the database as it was at the instant. SQLite rebuilds the WAL's index."""
        staged, path = self._staged, database.path
        staged.copy(path + sqlite_locks.WAL_INDEX, None, limits)
        # The journal is of a crashed writer, or has only pages that equal the database's.
        journal = find_entry(self._volume, path + sqlite_locks.JOURNAL)
        is_exact = staged.copy(path + sqlite_locks.JOURNAL, journal, limits)
        wal = find_entry(self._volume, path + sqlite_locks.WAL)
        # The index is stale after a power failure, until a program opens the database. A recent write shows that one has.
        if wal is not None and wal_size is not None and wal.changed_ns >= limits.at_ns - 10**9:
            is_exact &= staged.copy_start(path + sqlite_locks.WAL, wal._replace(size=wal_size), limits)
        else:
            is_exact &= staged.copy(path + sqlite_locks.WAL, wal, limits)
            is_exact &= wal is None or wal.changed_ns < limits.at_ns
        main = find_entry(self._volume, path)
        if main is None or main.inode != database.inode:
            return False
        return staged.copy(path, main, limits) and is_exact and main.changed_ns < limits.at_ns

    def _mark_instant(self, read_marks: Callable[[], list[int | None]]) -> tuple[int, list[int | None]]:
        """Return the moment at which the file system's clock advances, with the marks at that moment if they hold still."""
        at_ns = 0
        for _ in poll_blocking(_MARK_TIMEOUT_S, 0.0):
            marks = read_marks()
            first_ns, second_ns = self._read_clock(), self._read_clock()
            if first_ns < second_ns:
                at_ns = second_ns
                if marks == read_marks():
                    return at_ns, marks
        return at_ns or self._read_clock(), []

    def _read_clock(self) -> int:
        os.utime(self._staged.probe)
        return self._staged.probe.stat().st_ctime_ns
