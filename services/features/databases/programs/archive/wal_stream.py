"""Keeps WAL streaming into the archive, and commits the heartbeats.

Invariants:

- Streaming starts only if the server's WAL continues the archive's. pg_receivewal checks nothing itself, and it
  overwrites the unfinished segment from its start.
- The unfinished segment is saved before the receiver skips a gap. It may have the only copy of the commits before it.
- A new timeline's first file has all of the earlier timeline's WAL before the manifest refers to it.
- The receiver outlives a failed SQL session. A server that shuts down closes sessions first, and then sends its last WAL.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import Commit, Gap, History, Manifest, format_lsn
from swarmbus.features.databases.core.archive_progress import Heartbeat
from swarmbus.features.databases.core.archive_schedule import STREAM_RESERVE_BYTES
from swarmbus.features.databases.core.archive_timelines import (
    RECEIVER_NAME,
    ArchiveEnd,
    Continuation,
    Mismatch,
    Rewound,
    Source,
    can_count_archiver,
    find_confirmed_lsn,
    plan_continuation,
)
from swarmbus.features.databases.programs.archive.files import (
    PARTIAL,
    Archive,
    DamagedSegment,
    list_segment_files,
)
from swarmbus.features.databases.programs.archive.server_session import (
    KEEPALIVES,
    ServerSession,
    ServerState,
    ServerWal,
)
from swarmbus.features.databases.programs.archive.tools import Child, Tools
from swarmbus.features.databases.records import ARCHIVE_SLOT
from swarmbus.kit.errors import DataLoss, FailedPrecondition, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, sync_directory, write_atomic
from swarmbus.kit.runtime.log import Log

_RETRY_FIRST_S: Final = 0.25
_RETRY_MAX_S: Final = 1.5
"""Commits are unprotected from a server's start to the next attempt, which costs only one psql process."""
_COSTLY_RETRY_MAX_S: Final = 30.0
"""The limit if the server is reachable, because each attempt then starts the receiver or reads a segment."""
_STABLE_S: Final = 30.0
_RECEIVER_START_S: Final = 60.0
_FETCH_TIMEOUT_S: Final = 120.0
_PAGE_BYTES: Final = 8192
_RECORD_HEADER_BYTES: Final = 24
_log = Log("archiver")


class WalStream:
    def __init__(
        self,
        tools: Tools,
        archive: Archive,
        get_manifest: Callable[[], Manifest],
        save_manifest: Callable[[Manifest], None],
    ) -> None:
        self._tools = tools
        self._archive = archive
        self._get_manifest = get_manifest
        self._save_manifest = save_manifest
        self._clock = SystemClock()
        self._session: ServerSession | None = None
        self._receiver: Child | None = None
        self._receiver_started_at = 0.0
        self._receiver_deadline = 0.0
        """When the receiver is restarted if the server doesn't show its connection."""
        self._failures = self._costly_failures = 0
        self._retry_at = 0.0
        self._saved_lsn = 0
        self._source: Source | None = None
        """The server that was checked for the receiver."""
        self._awaited_lsn = self._awaited_end_lsn = 0
        """The heartbeat that the standbys must confirm next, and a position after its commit. Each is 0 if unknown."""
        self.acknowledged_lsn = 0
        """A newer value for ``Manifest.acknowledged_lsn``, or 0."""
        self.branch_count = 0
        """Increases whenever positions that were seen earlier may have become meaningless."""
        self.heartbeat: Heartbeat | None = None
        """The latest heartbeat, or None if WAL isn't streaming."""
        self.error = ""
        self.mismatch = ""

    @property
    def is_starting(self) -> bool:
        return self.heartbeat is None and self._failures < 5

    def advance(self) -> None:
        """Commit a heartbeat, after connecting if necessary. A failure sets ``error`` and delays the next attempt."""
        if self._clock.monotonic() < self._retry_at:
            return
        was_reachable = False
        try:
            self._pause_if_disk_is_full()
            self._session = self._session or ServerSession(self._tools)
            state = self._session.read_state()
            # Even without --synchronous, the receiver confirms each segment that it finishes.
            if can_count_archiver(state.synchronous_standby_names):
                self._stop_receiver()
                raise FailedPrecondition("the server's synchronous_standby_names must not match the archiver")
            if state.source != self._source:
                self._stop_receiver()
            if self._receiver is None:
                was_reachable = True
                self._prepare(self._session, state.source)
                self._receiver = self._start_receiver()
                self._receiver_started_at = self._clock.monotonic()
                self._receiver_deadline = self._receiver_started_at + _RECEIVER_START_S
            self._observe_standbys(state)
            self._commit_heartbeat(self._session, self._receiver)
        except (SwarmError, OSError) as error:
            self._back_off(error, is_costly=was_reachable)

    def _pause_if_disk_is_full(self) -> None:
        """The server then retains the WAL, but discards it before its own disk is full."""
        if shutil.disk_usage(self._archive.root).free < STREAM_RESERVE_BYTES:
            self._stop_receiver()
            raise ResourceExhausted(f"the archive's disk has less than {format_size(STREAM_RESERVE_BYTES)} free")

    def _start_receiver(self) -> Child:
        """Start streaming WAL. The receiver exits when its connection closes."""
        source = (f"--dbname=application_name={RECEIVER_NAME} {KEEPALIVES}", f"--slot={ARCHIVE_SLOT}")
        return self._tools.start("pg_receivewal", *source, "--no-loop", "--no-password", "-D", self._archive.streaming)

    def _stop_receiver(self) -> None:
        if self._receiver is not None:
            self._receiver.close()
        self._receiver = self.heartbeat = None

    def _observe_standbys(self, state: ServerState) -> None:
        # A standby's own position can be inside a record, and thus after the point at which it would branch off.
        if not self._awaited_lsn:
            return
        self._awaited_end_lsn = self._awaited_end_lsn or state.flushed_lsn
        confirmed_lsn = find_confirmed_lsn(state.synchronous_standby_names, state.flushed_lsn, state.standby_lsns)
        if confirmed_lsn < self._awaited_end_lsn:
            return
        self.acknowledged_lsn, self._awaited_lsn, self._awaited_end_lsn = self._awaited_lsn, 0, 0
        manifest = self._get_manifest()
        if manifest.history and manifest.acknowledged_lsn <= manifest.history.list_starts()[-1][1]:
            self.save_acknowledged()  # The first one shows that this timeline will last.

    def save_acknowledged(self) -> None:
        manifest = self._get_manifest()
        if manifest.is_replicated and manifest.acknowledged_lsn < self.acknowledged_lsn:
            self._save_manifest(replace(manifest, acknowledged_lsn=self.acknowledged_lsn))

    def _commit_heartbeat(self, session: ServerSession, receiver: Child) -> None:
        if receiver.process.poll() is not None:
            raise Unavailable(f"WAL streaming stopped: {receiver.describe_failure()}")
        heartbeat, now = session.commit_heartbeat(), self._clock.monotonic()
        self._awaited_lsn = self._awaited_lsn or heartbeat.lsn
        if heartbeat.is_slot_active:
            if self.heartbeat is None:
                _log.info("streaming WAL", position=format_lsn(heartbeat.lsn))
            self.heartbeat, self.error, self._receiver_deadline = heartbeat, "", now
            if now - self._receiver_started_at > _STABLE_S:
                self._failures = self._costly_failures = 0
        elif now > self._receiver_deadline:
            receiver.stop()
            raise Unavailable("the server has no connection from the WAL receiver")

    def _back_off(self, error: Exception, *, is_costly: bool) -> None:
        if str(error) != self.error:
            _log.warning("cannot stream WAL", error=str(error))
        self.heartbeat, self.error = None, str(error)
        if isinstance(error, Mismatch):
            self.mismatch = str(error)
        if self._session is not None:
            self._session.close()
            self._session = None
        if self._receiver is not None and self._receiver.process.poll() is not None:
            is_costly = self._clock.monotonic() - self._receiver_started_at < _STABLE_S
            self._receiver.close()
            self._receiver = None
        self._failures += 1
        self._costly_failures += is_costly
        failures, max_s = (self._costly_failures, _COSTLY_RETRY_MAX_S) if is_costly else (self._failures, _RETRY_MAX_S)
        self._retry_at = self._clock.monotonic() + back_off_s(failures, first_s=_RETRY_FIRST_S, max_s=max_s)

    def close(self) -> None:
        for child in (self._session, self._receiver):
            if child is not None:
                child.close()

    def _prepare(self, session: ServerSession, source: Source) -> None:
        """Make sure that the receiver can start, and that it appends to the server's history."""
        self.save_acknowledged()
        for directory in (self._archive.saved, self._archive.base, self._archive.streaming, self._archive.wals):
            make_directory(directory)
        ancestors = session.read_ancestors(source.history.timeline)
        wal = session.read_wal()
        if wal.is_slot_active:
            raise Unavailable("another connection is using the replication slot")
        plan = self._plan(replace(source, history=replace(source.history, ancestors=ancestors)), wal)
        wal = session.read_wal()  # This also proves that the comparisons were with the session's server.
        self._follow(plan)
        self._source, self.mismatch = source, ""
        self._awaited_lsn = self._awaited_end_lsn = self.acknowledged_lsn = 0
        if wal.slot_lsn is None:
            session.recreate_slot()
            wal = session.read_wal()
        assert plan.manifest.history is not None, "the first server determines the history"
        self._position_receiver(plan.manifest.history, wal)

    def _plan(self, source: Source, wal: ServerWal) -> Continuation:
        manifest = self._get_manifest()
        commit = self._archive.survey(manifest).last_commit
        segments = self._archive.list_segments(manifest.history) if manifest.history else {}
        size = source.history.segment_bytes
        finished_lsn = max(((number + 1) * size for number, is_finished in segments.items() if is_finished), default=0)
        # The header of a record has its checksum.
        header_lsn = (
            min(commit.lsn + _RECORD_HEADER_BYTES, (commit.lsn // _PAGE_BYTES + 1) * _PAGE_BYTES) if commit else 0
        )
        end = ArchiveEnd(commit_lsn=commit.lsn if commit else 0, wal_lsn=max(finished_lsn, header_lsn))
        try:
            return plan_continuation(manifest, source, end, partial(self._has_same_wal, wal, segments, commit))
        except Rewound:
            if not manifest.is_rewound:
                self._save_manifest(replace(manifest, is_rewound=True))
            raise

    def _has_same_wal(
        self, wal: ServerWal, segments: dict[int, bool], commit: Commit | None, found: History, end_lsn: int
    ) -> bool | None:
        """Compare a segment with the server's up to a position. Returns None if one of the two lacks that WAL."""
        history = self._get_manifest().history
        assert history is not None, "an archive with WAL has a history"
        if wal.flushed_lsn < end_lsn:
            return False
        number, offset = divmod(end_lsn - 1, history.segment_bytes)
        # An unfinished segment before a gap can end anywhere.
        is_archived = segments.get(number) or (commit is not None and commit.lsn // history.segment_bytes == number)
        if not is_archived or number < _find_oldest_segment(found, wal):
            return None
        with TemporaryDirectory(prefix="wal-") as name:
            directory = Path(name)
            (directory / f"{found.format_segment(number)}{PARTIAL}").touch()  # Sets where pg_receivewal starts.
            arguments = ("--no-loop", "--no-password", "--no-sync", f"--endpos={format_lsn(end_lsn - 1)}")
            self._tools.run("pg_receivewal", *arguments, "-D", directory, timeout_s=_FETCH_TIMEOUT_S)
            fetched = next(directory.glob(f"{found.format_segment(number)}*"))
            with (
                suppress(DamagedSegment),
                fetched.open("rb") as theirs,
                self._archive.open_segment(history, number) as ours,
            ):
                return theirs.read(offset + 1) == ours.read(offset + 1)
        return None

    def _follow(self, plan: Continuation) -> None:
        """Adopt the server's history. After a kill at any point, the next attempt finds the same branch."""
        before, history = self._get_manifest(), plan.manifest.history
        if plan.branch_lsn is not None:
            assert before.history is not None, "only an archive with a history can branch"
            assert history is not None, "a server has a history"
            _log.info("following a failover", timeline=history.timeline, position=format_lsn(plan.branch_lsn))
            self.branch_count += 1
            self._saved_lsn = 0
            self._archive.discard_scans()
            # Once the abandoned WAL is deleted, nothing else shows that a backup depended on it.
            self._save_manifest(replace(before, backups=plan.manifest.backups, backup_job=plan.manifest.backup_job))
            copies = self._copy_shared_wal(before.history, history, plan.branch_lsn)
            # The newest file goes last, because it is the one that reveals a reused number.
            for path in self._archive.list_all_wal_files():
                if int(path.name[:8], 16) in plan.new_timelines and path not in copies:
                    path.unlink(missing_ok=True)
                    sync_directory(path.parent)
            for timeline in plan.new_timelines:
                for directory in (self._archive.streaming, self._archive.wals):
                    (directory / f"{timeline:08X}.history").unlink(missing_ok=True)
        if plan.manifest != self._get_manifest():
            self._save_manifest(plan.manifest)

    def _copy_shared_wal(self, before: History, history: History, branch_lsn: int) -> list[Path]:
        """Start the new history's file of the segment with the branch, which the server may never send."""
        number, offset = divmod(branch_lsn, history.segment_bytes)
        if number not in self._archive.list_segments(before):
            return []
        with self._archive.open_segment(before, number) as segment:
            content = segment.read(offset).ljust(history.segment_bytes, b"\0")
        name = f"{history.format_segment(number)}{PARTIAL}"
        copies = [self._archive.saved / name, self._archive.streaming / name]
        for path in copies:
            write_atomic(path, content)
        return copies

    def _position_receiver(self, history: History, wal: ServerWal) -> None:
        """pg_receivewal starts at the highest segment in its directory, on the timeline of that file."""
        archive = self._archive
        for entry in list_segment_files(archive.streaming):
            if not history.has_segment(entry.name):
                self._file_segment(Path(entry.path))
            elif entry.name.endswith(PARTIAL) and 0 < entry.stat().st_size < history.segment_bytes:
                # The receiver fills a new file with zeros first, and rejects one in which that was interrupted.
                os.truncate(entry.path, history.segment_bytes)
        segments = archive.list_segments(history)
        # An empty file marks a position at which the receiver hasn't started yet.
        marked = [number for number, _ in archive.list_wal_files(history, archive.streaming)]
        if not segments and not marked:
            return
        number = max((*marked, *(number + is_finished for number, is_finished in segments.items())))
        name = f"{history.format_segment(number)}{PARTIAL}"
        content = b""
        with suppress(DataLoss), archive.open_segment(history, number) as segment:
            content = segment.read()
        if number >= (oldest := _find_oldest_segment(history, wal)):
            if number not in marked:
                write_atomic(archive.streaming / name, content)
            return
        _log.warning("the server deleted WAL that the archive lacks", oldest_segment=history.format_segment(oldest))
        if content:
            write_atomic(archive.saved / name, content)
        manifest = self._get_manifest()
        if (commit := archive.survey(manifest).last_commit) is not None:
            gaps = [gap for gap in manifest.gaps if gap.last_commit_at != commit.at]
            self._save_manifest(replace(manifest, gaps=(*gaps, Gap(last_commit_at=commit.at, next_segment=oldest))))
        retained = max(oldest, (wal.slot_lsn or 0) // history.segment_bytes)
        write_atomic(archive.streaming / f"{history.format_segment(retained)}{PARTIAL}", b"")
        (archive.streaming / name).unlink(missing_ok=True)

    def _file_segment(self, path: Path) -> None:
        """Move a file out of the receiver's directory. A restore or a snapshot that has started may still need it."""
        directory = self._archive.wals / path.name[:16]
        make_directory(directory)
        path.replace(directory / path.name)
        sync_directory(directory)
        sync_directory(path.parent)

    def save_unfinished_segment(self, history: History, lsn: int) -> None:
        """Extend the saved copy of the unfinished segment up to ``lsn``, and delete the copies of finished segments.

        See ``files.py`` for why a reader needs the copy.
        """
        number, end = divmod(lsn, history.segment_bytes)
        name = f"{history.format_segment(number)}{PARTIAL}"
        if lsn != self._saved_lsn and (self._archive.streaming / name).exists():
            path = self._archive.saved / name
            is_continued = self._saved_lsn // history.segment_bytes == number and path.exists()
            start = min(self._saved_lsn % history.segment_bytes, end) if is_continued else 0
            with (
                self._archive.open_segment(history, number) as source,
                open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as copy,
            ):
                copy.truncate(history.segment_bytes)
                copy.seek(start)
                copy.write(os.pread(source.fileno(), end - start, start))
            self._saved_lsn = lsn
        for _, entry in self._archive.list_wal_files(history, self._archive.saved):
            if any(map(Path.exists, self._archive.locate_finished_segment(entry.name.removesuffix(PARTIAL)))):
                Path(entry.path).unlink(missing_ok=True)

    def flush(self, history: History, lsn: int) -> None:
        """Make the WAL up to a position durable. pg_receivewal flushes only finished segments."""
        with self._archive.open_segment(history, lsn // history.segment_bytes) as segment:
            os.fsync(segment.fileno())
        sync_directory(self._archive.streaming)


def _find_oldest_segment(history: History, wal: ServerWal) -> int:
    """Return the first segment that the server can send."""
    numbers = (history.parse_segment(name) for name in wal.oldest_segments if history.has_segment(name))
    return min(numbers, default=wal.flushed_lsn // history.segment_bytes)
