"""The archiver's main loop: streams WAL, runs the scheduled and the requested jobs, and writes the status file.

Base backups and test restores run in threads, so that heartbeats continue. The main thread compresses and deletes.

Invariants:

- One archiver at a time writes to an archive, and only its main thread changes the manifest.
- The process can be killed at any point.
- Starting and pruning need neither a server nor free disk space.
- A request succeeds only through work that started after it arrived.
- A position or a base backup is reported as archived only once no failover can abandon it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NoReturn

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases.core import archive_schedule as schedule
from swarmbus.features.databases.core.archive_coverage import Coverage, summarize_archive
from swarmbus.features.databases.core.archive_manifest import (
    COMPRESSED_FORMAT,
    BaseBackup,
    Manifest,
    format_lsn,
)
from swarmbus.features.databases.core.archive_paths import extend_index
from swarmbus.features.databases.core.archive_progress import (
    PROGRESS_FILE,
    ArchiveProgress,
    Heartbeat,
    IdleRun,
    describe_progress,
    extend_idle_run,
)
from swarmbus.features.databases.core.archive_warnings import LAG_MAX_S, ArchiverState, list_archive_warnings
from swarmbus.features.databases.programs.archive import storage
from swarmbus.features.databases.programs.archive.base_backups import take_backup
from swarmbus.features.databases.programs.archive.files import Archive, LackOfSpace
from swarmbus.features.databases.programs.archive.requests import Caller, RequestListener, wake_listener
from swarmbus.features.databases.programs.archive.restore import DamagedBackup, RestoredPosition
from swarmbus.features.databases.programs.archive.restore_check import check_restore
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.features.databases.programs.archive.wal_stream import WalStream
from swarmbus.features.databases.task_contract import ARCHIVE_FACT, STATUS_FILE, ArchiverSettings, Program
from swarmbus.kit.errors import FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.model.workloads.task_reports import StatusReport, encode_status_report
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log

HEARTBEAT_INTERVAL_S: Final = 2.0
_BUSY_INTERVAL_S: Final = 0.25
"""The length of a turn while streaming starts or a command waits for a commit."""
_SURVEY_INTERVAL_S: Final = 5.0
_SURVEY_INTERVAL_MAX_S: Final = 20.0
_SURVEY_COST_FACTOR: Final = 100
"""Limits the surveys of a large archive to about 1% of the time."""
_DURABLE_INTERVAL_S: Final = 60.0
_COMPRESS_S: Final = 1.0
"""The time limit for compressing segments in one turn."""
_BACKLOG_RESERVE_BYTES: Final = (schedule.RESERVE_BYTES + schedule.STREAM_RESERVE_BYTES) // 2
"""Replaces the headroom while space is about to return, from a test restore or from uncompressed WAL."""
_RELEASE_S: Final = 60.0
"""How long deleted files count as free space. ZFS and Btrfs release their space with a delay."""
_UNCONFIRMED_MAX: Final = 4096
_CALLERS_MAX: Final = 64
_REPORTED_PERIODS_MAX: Final = 40
"""Keeps the summary within the size of a status fact."""
_STATUS_AGE_MAX_S: Final = 300.0
_STREAM_WAIT_S: Final = 60.0
"""How long a request waits while WAL isn't streaming."""
_CALLER_STALL_S: Final = 600.0
"""How long a request waits while WAL is streaming but the archive gains no commit."""
_log = Log("archiver")


class _Waiter(msgspec.Struct):
    caller: Caller
    arrived_at: float
    heartbeat: Heartbeat | None = None
    """The first heartbeat after the request."""
    is_served: bool = False
    """Whether the running job started after the request."""
    backup: BaseBackup | None = None
    """The requested backup, which still needs its WAL."""


class Archiver:
    def __init__(self, settings: ArchiverSettings, tools: Tools, root: Path, work_dir: Path) -> None:
        self._settings = settings
        self._tools = tools
        self._work_dir = work_dir
        self._clock = SystemClock()
        self._archive = Archive(root, tools)
        self._manifest = Manifest(format=COMPRESSED_FORMAT, major_version=settings.major_version)
        self._stream = WalStream(tools, self._archive, lambda: self._manifest, self._save_manifest)
        self._coverage = Coverage()
        self._threads = ThreadPoolExecutor(max_workers=2, thread_name_prefix="job")
        self._backup: Future[BaseBackup] | None = None
        self._has_backlog = False
        """Whether the last turn ran out of time to compress segments."""
        self._test: Future[RestoredPosition] | None = None
        self._overtaken_jobs: set[Future[BaseBackup] | Future[RestoredPosition]] = set()
        """The running jobs that started before a failover."""
        self._waiters: list[_Waiter] = []
        self._unconfirmed: deque[tuple[float, Heartbeat]] = deque(maxlen=_UNCONFIRMED_MAX)
        """The heartbeats that no survey has found yet, with the times at which they were committed."""
        self._confirmed: Heartbeat | None = None
        self._idle_run: IdleRun | None = None
        self._written_progress: ArchiveProgress | None = None
        now = self._clock.monotonic()
        self._confirmed_at = self._streamed_at = self._progressed_at = self._acknowledged_at = now
        self._survey_at = self._durable_at = self._released_at = now
        self._unreleased_bytes = 0
        self._storage_error = ""

    def run(self) -> NoReturn:
        """Run until a signal handler raises. Raises a SwarmError or OSError if the archive can't be opened."""
        with ExitStack() as stack:
            stack.callback(os.close, self._lock_archive())
            self._open_archive()
            # On a full disk, the socket and the manifest need the space that pruning frees.
            self._run_steps(self._survey_if_due, self._compress_wal, self._prune)
            listener = RequestListener()
            stack.callback(self._stream.save_acknowledged)
            for close in (self._stream.close, self._threads.shutdown, self._tools.stop_all, listener.close):
                stack.callback(close)
            while True:
                self._take_turn()
                is_busy = self._stream.is_starting or self._is_commit_awaited()
                interval_s = _BUSY_INTERVAL_S if is_busy else HEARTBEAT_INTERVAL_S
                if caller := listener.accept(0 if self._has_backlog else interval_s):
                    self._add_waiter(caller)

    def _lock_archive(self) -> int:
        descriptor = os.open(self._archive.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise Unavailable(f"another archiver is writing to {self._archive.root}") from None
        return descriptor

    def _open_archive(self) -> None:
        # A lost manifest is an error. With a new one, every base backup would be unlisted, and thus deleted.
        is_new = not self._archive.manifest_file.exists() and not self._archive.server.exists()
        manifest = self._manifest if is_new else self._archive.read_manifest()
        if manifest.major_version != self._settings.major_version:
            raise FailedPrecondition(
                f"the archive is for PostgreSQL {manifest.major_version}, not {self._settings.major_version}"
            )
        storage.remove_unlisted_backups(self._archive, manifest.backups)
        shutil.rmtree(self._work_dir / "restore-test", ignore_errors=True)
        # An extension that the definition no longer has is still in the older backups.
        extensions = tuple(dict.fromkeys((*manifest.extensions, *self._settings.extensions)))
        self._manifest = replace(manifest, extensions=extensions)
        if is_new:
            self._save_manifest(self._manifest)
        elif self._manifest != manifest:
            self._save_if_space_allows(self._manifest)

    def _save_if_space_allows(self, manifest: Manifest) -> None:
        """Adopt a change that no restore depends on. If the disk is full, the next save includes it."""
        self._manifest = manifest
        with suppress(OSError):
            self._save_manifest(manifest)

    def _measure_free_bytes(self) -> int:
        return shutil.disk_usage(self._archive.root).free

    def _save_manifest(self, manifest: Manifest) -> None:
        write_atomic(self._archive.manifest_file, msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")
        self._manifest = manifest

    def _take_turn(self) -> None:
        branch_count, acknowledged_lsn = self._stream.branch_count, self._stream.acknowledged_lsn
        self._stream.advance()
        now = self._clock.monotonic()
        if self._stream.branch_count != branch_count:
            self._discard_positions()
        if self._stream.acknowledged_lsn != acknowledged_lsn:
            self._acknowledged_at = now
        self._idle_run = extend_idle_run(self._idle_run, self._stream.heartbeat)
        if (heartbeat := self._stream.heartbeat) is not None:
            self._streamed_at = now
            if len(self._unconfirmed) < _UNCONFIRMED_MAX:
                self._unconfirmed.append((now, heartbeat))
            for waiter in self._waiters:
                waiter.heartbeat = waiter.heartbeat or heartbeat
        self._run_steps(
            self._finish_jobs,
            self._survey_if_due,
            self._compress_wal,
            self._prune,
            self._start_jobs,
            self._write_progress,
            self._reply_to_waiters,
        )
        try:
            self._write_status()
        except OSError as error:
            _log.error("cannot write the status file", error=str(error))

    def _run_steps(self, *steps: Callable[[], None]) -> None:
        """Run every step, because a failed write must not prevent the pruning that frees space."""
        errors = list(filter(None, map(_describe_error, steps)))
        if errors and errors[0] != self._storage_error:
            _log.error("cannot maintain the archive", error=errors[0])
        self._storage_error = errors[0] if errors else ""

    def _discard_positions(self) -> None:
        """After a failover, the new timeline has other WAL at the positions that the old one reached."""
        self._unconfirmed.clear()
        self._idle_run = None
        self._confirmed, self._coverage, self._survey_at = None, Coverage(), 0.0
        self._overtaken_jobs |= {job for job in (self._backup, self._test) if job is not None}
        for waiter in list(self._waiters):
            waiter.heartbeat = None
            if waiter.backup is not None and waiter.backup not in self._manifest.backups:
                waiter.backup, waiter.is_served = None, False

    def _is_commit_awaited(self) -> bool:
        """Return whether a command waits for WAL, rather than for a job that may take hours."""
        return self._stream.heartbeat is not None and any(
            waiter.backup is not None or (self._coverage.has_current_backup and not (self._backup or self._test))
            for waiter in self._waiters
        )

    def _survey_if_due(self) -> None:
        started_at = self._clock.monotonic()
        if started_at < self._survey_at and not self._is_commit_awaited():
            return
        previous = self._coverage.last_commit
        self._coverage = self._archive.survey(self._manifest)
        now = self._clock.monotonic()
        self._survey_at = now + min(
            max(_SURVEY_INTERVAL_S, (now - started_at) * _SURVEY_COST_FACTOR), _SURVEY_INTERVAL_MAX_S
        )
        history, commit = self._manifest.history, self._coverage.last_commit
        if history is None or commit is None:
            return
        while self._unconfirmed and self._unconfirmed[0][1].lsn <= commit.lsn:
            self._confirmed_at, self._confirmed = self._unconfirmed.popleft()
        self._stream.save_unfinished_segment(history, commit.lsn)
        if previous is not None and previous.lsn < commit.lsn:
            self._progressed_at = now
            index = extend_index(self._manifest, previous)
            if now >= self._durable_at or index != self._manifest.index:
                # The saved copy ends before the last commit, so a snapshot is certain to have only the previous one.
                self._stream.flush(history, commit.lsn)
                self._stream.save_acknowledged()
                durable_lsn = self._manifest.limit_to_acknowledged(previous.lsn)
                self._save_manifest(replace(self._manifest, durable_lsn=durable_lsn, index=index))
                self._durable_at = now + _DURABLE_INTERVAL_S

    def _list_waiters(self, program: Program) -> list[_Waiter]:
        return [waiter for waiter in self._waiters if waiter.caller.request.program is program and not waiter.backup]

    def _start_jobs(self) -> None:
        if self._stream.heartbeat is None:
            return
        now, waiters, manifest = self._clock.wall(), self._list_waiters(Program.BACK_UP), self._manifest
        if self._backup is None and (
            waiters or schedule.is_backup_due(manifest, self._coverage, now, self._measure_free_bytes())
        ):
            storage.remove_unlisted_backups(self._archive, manifest.backups)
            self._remove_useless_wal()
            job = schedule.record_start(manifest.backup_job, now)
            self._save_manifest(replace(manifest, format=COMPRESSED_FORMAT, backup_job=job))
            _log.info("base backup started")
            spare_bytes = sum(each.stored_bytes for each in schedule.select_spare_backups(manifest, self._coverage))
            self._backup = self._threads.submit(take_backup, self._tools, self._archive, manifest, spare_bytes)
            self._backup.add_done_callback(wake_listener)
            for waiter in waiters:
                waiter.is_served = True
        if self._test is None:
            self._start_test_if_due(now)

    def _start_test_if_due(self, now: float) -> None:
        if (heartbeat := self._confirmed) is None or not self._coverage.can_restore(heartbeat.lsn):
            return
        waiters = [
            waiter
            for waiter in self._list_waiters(Program.TEST_RESTORE)
            if waiter.heartbeat is not None and waiter.heartbeat.lsn <= heartbeat.lsn
        ]
        is_recent = self._clock.monotonic() - self._confirmed_at < LAG_MAX_S
        if waiters or (
            is_recent
            and self._backup is None
            and schedule.is_test_due(self._manifest, self._coverage, now, shutil.disk_usage(self._work_dir).free)
        ):
            self._save_manifest(replace(self._manifest, test_job=schedule.record_start(self._manifest.test_job, now)))
            _log.info("test restore started")
            scratch = self._work_dir / "restore-test"
            self._test = self._threads.submit(check_restore, self._tools, self._archive.root, scratch, heartbeat)
            self._test.add_done_callback(wake_listener)
            for waiter in waiters:
                waiter.is_served = True

    def _compress_wal(self) -> None:
        self._has_backlog, deadline = False, self._clock.monotonic() + _COMPRESS_S
        if (history := self._manifest.history) is None:
            return
        for path in storage.list_finished_segments(self._archive, history):
            if self._clock.monotonic() > deadline:
                self._has_backlog = True
                return
            if self._manifest.format != COMPRESSED_FORMAT:
                self._save_manifest(replace(self._manifest, format=COMPRESSED_FORMAT))
            storage.compress_segment(self._tools, self._archive, path)

    def _is_short_of_space(self) -> bool:
        is_temporary = self._has_backlog or self._test is not None
        wanted_bytes = _BACKLOG_RESERVE_BYTES if is_temporary else schedule.choose_headroom_bytes(self._manifest)
        return self._measure_free_bytes() + self._unreleased_bytes < wanted_bytes

    def _prune(self) -> None:
        """Delete the expired history, and then the oldest while the disk is almost full."""
        if (history := self._manifest.history) is None:
            return
        now = self._clock.wall()
        if self._clock.monotonic() >= self._released_at:
            self._unreleased_bytes = 0
        expired = schedule.select_expired_backups(self._manifest, self._coverage, self._settings.history_days, now)
        for backup in schedule.select_spare_backups(self._manifest, self._coverage):
            is_early, free_bytes = backup not in expired, self._measure_free_bytes()
            if (is_early and not self._is_short_of_space()) or not storage.remove_backup(self._archive, backup):
                break
            # Files are deleted before the manifest changes, which works on a full disk, and is repeated after a kill.
            manifest, self._survey_at = schedule.drop_oldest_backup(self._manifest), 0.0
            wal_bytes = storage.remove_wal_before(self._archive, history, manifest.backups[0].start_lsn)
            released_bytes = max(0, self._measure_free_bytes() - free_bytes)
            self._unreleased_bytes += max(0, backup.stored_bytes + wal_bytes - released_bytes)
            self._released_at = self._clock.monotonic() + _RELEASE_S
            self._save_if_space_allows(replace(manifest, shortened_at=now) if is_early else manifest)
            if is_early:
                _log.warning("history deleted to free disk space", oldest_backup=manifest.backups[0].id)
            else:
                _log.info("expired history deleted", oldest_backup=manifest.backups[0].id)
        if self._backup is None and self._is_short_of_space():
            self._remove_useless_wal()
        if not self._survey_at:
            self._survey_if_due()  # The status must not offer the deleted times.

    def _remove_useless_wal(self) -> None:
        if self._manifest.history and (lsn := schedule.find_useless_lsn(self._manifest, self._coverage)):
            storage.remove_wal_before(self._archive, self._manifest.history, lsn)

    def _finish_jobs(self) -> None:
        if (backup := self._backup) is not None and backup.done():
            self._finish_backup(backup)
        if (test := self._test) is not None and test.done():
            self._finish_test(test)

    def _finish_backup(self, future: Future[BaseBackup]) -> None:
        error = _describe_error(future.result)
        if future in self._overtaken_jobs:
            error = "the database failed over during the backup"
        backups = self._manifest.backups if error else (*self._manifest.backups, future.result())
        job = schedule.record_outcome(
            self._manifest.backup_job, self._clock.wall(), error, _get_needed_bytes(future.exception())
        )
        self._save_manifest(replace(self._manifest, backups=backups, backup_job=job))
        self._backup, self._survey_at = None, 0.0
        self._overtaken_jobs.discard(future)
        served = [waiter for waiter in self._list_waiters(Program.BACK_UP) if waiter.is_served]
        if not error:
            _log.info("base backup finished", id=backups[-1].id, size=format_size(backups[-1].size_bytes))
            for waiter in served:
                waiter.backup = backups[-1]
            return
        _log.error("base backup failed", error=error)
        if not self._coverage.has_current_backup:
            served += [waiter for waiter in self._waiters if waiter.caller.request.program is not Program.BACK_UP]
        for waiter in served:
            self._reply(waiter, f"the base backup failed: {error}", is_success=False)

    def _finish_test(self, future: Future[RestoredPosition]) -> None:
        error = _describe_error(future.result)
        is_overtaken = future in self._overtaken_jobs
        self._overtaken_jobs.discard(future)
        if error and is_overtaken:
            # The failover may have abandoned the heartbeat that the test looked for.
            _log.info("test restore interrupted by a failover", error=error)
            self._test = None
            for waiter in self._list_waiters(Program.TEST_RESTORE):
                waiter.is_served = False
            return
        job = schedule.record_outcome(
            self._manifest.test_job, self._clock.wall(), error, _get_needed_bytes(future.exception())
        )
        damaged = self._manifest.damaged_backups
        if isinstance(cause := future.exception(), DamagedBackup) and cause.backup_id not in damaged:
            damaged += (cause.backup_id,)
        self._save_manifest(replace(self._manifest, test_job=job, damaged_backups=damaged))
        self._test = None
        if error:
            _log.error("test restore failed", error=error)
            message = f"the test restore failed: {error}"
        else:
            _log.info("test restore succeeded", position=future.result().lsn)
            message = f"restored and checked the data of {format_timestamp(future.result().committed_at)}"
        for waiter in self._list_waiters(Program.TEST_RESTORE):
            if waiter.is_served:
                self._reply(waiter, message, is_success=not error)

    def _add_waiter(self, caller: Caller) -> None:
        if len(self._waiters) >= _CALLERS_MAX:
            caller.reply(f"the archiver already has {_CALLERS_MAX} requests", is_success=False)
        else:
            self._waiters.append(_Waiter(caller, self._clock.monotonic()))
            self._survey_at = 0.0

    def _reply(self, waiter: _Waiter, message: str, *, is_success: bool) -> None:
        try:
            self._write_status()  # The caller may read the status next.
        finally:
            self._waiters.remove(waiter)
            waiter.caller.reply(message, is_success=is_success)

    def _reply_to_waiters(self) -> None:
        for waiter in list(self._waiters):
            if waiter.caller.is_gone:
                self._reply(waiter, "the request was canceled", is_success=False)
            elif message := self._describe_success(waiter):
                assert self._manifest.history is not None, "a restorable archive has a history"
                self._stream.flush(self._manifest.history, self._coverage.spans[-1].last_commit.lsn)
                self._stream.save_acknowledged()
                self._reply(waiter, message, is_success=True)
            elif message := self._describe_obstacle(waiter):
                self._reply(waiter, message, is_success=False)

    def _is_unacknowledged(self, waiter: _Waiter) -> bool:
        lsn = waiter.backup.end_lsn if waiter.backup else waiter.caller.request.lsn
        return self._manifest.limit_to_acknowledged(lsn) < lsn and self._stream.acknowledged_lsn < lsn

    def _describe_success(self, waiter: _Waiter) -> str:
        request = waiter.caller.request
        # The positions of a server with other data mean nothing in this archive.
        if waiter.heartbeat is None and (self._stream.mismatch or self._manifest.is_rewound or not self._stream.error):
            return ""
        if self._is_unacknowledged(waiter):
            return ""
        if request.program is Program.WAIT_FOR_ARCHIVE and self._coverage.can_restore(request.lsn):
            return f"the archive can restore WAL position {format_lsn(request.lsn)}"
        if (backup := waiter.backup) is not None and any(backup in span.backups for span in self._coverage.spans):
            return f"took base backup {backup.id} of {format_size(backup.size_bytes)}, compressed to {format_size(backup.stored_bytes)}"
        return ""

    def _describe_obstacle(self, waiter: _Waiter) -> str:
        now, request = self._clock.monotonic(), waiter.caller.request
        if waiter.is_served and waiter.backup is None:
            return self._storage_error  # Otherwise, the end of the job decides.
        if self._stream.mismatch:
            return f"backups are stopped to protect the archive: {self._stream.mismatch}"
        if self._storage_error:
            return f"cannot maintain the archive: {self._storage_error}"
        if now - max(waiter.arrived_at, self._streamed_at) > _STREAM_WAIT_S:
            return f"the archiver cannot stream WAL: {self._stream.error or 'the receiver has not started'}"
        if now - max(waiter.arrived_at, self._progressed_at) > _CALLER_STALL_S:
            return f"the archive has received no commit for {_CALLER_STALL_S / 60:g} minutes"
        if waiter.heartbeat is not None and request.lsn > waiter.heartbeat.lsn:
            return f"the server has not reached WAL position {format_lsn(request.lsn)}"
        if self._is_unacknowledged(waiter) and now - max(waiter.arrived_at, self._acknowledged_at) > _STREAM_WAIT_S:
            return "no standby confirms the newest commits, so a failover could still discard them"
        if waiter.backup is not None and not self._coverage.has_current_backup:
            return "the server deleted the WAL that the base backup needs"
        return ""

    def _write_progress(self) -> None:
        progress = describe_progress(self._coverage, self._idle_run, self._confirmed)
        if progress != self._written_progress:
            # The file isn't flushed, because a job uploads if it is outdated or malformed.
            temporary = self._archive.root / f"{PROGRESS_FILE}.new"
            temporary.write_bytes(msgspec.json.encode(progress))
            temporary.replace(self._archive.root / PROGRESS_FILE)
            self._written_progress = progress

    def _write_status(self) -> None:
        heartbeat, commit = self._stream.heartbeat, self._coverage.last_commit
        state = ArchiverState(
            name=self._settings.name,
            now=self._clock.wall(),
            free_bytes=self._measure_free_bytes(),
            lag_s=self._clock.monotonic() - self._confirmed_at,
            backlog_bytes=heartbeat.lsn - commit.lsn if heartbeat and commit else 0,
            safe_wal_bytes=heartbeat.safe_wal_bytes if heartbeat else None,
            stream_error=self._stream.error,
            mismatch=self._stream.mismatch,
            storage_error=self._storage_error,
        )
        summary = summarize_archive(self._manifest, self._coverage)
        summary = replace(summary, periods=summary.periods[-_REPORTED_PERIODS_MAX:])
        report = StatusReport(
            warnings=list_archive_warnings(self._manifest, self._coverage, state),
            facts={ARCHIVE_FACT: msgspec.json.encode(summary).decode()},
            written_at=state.now,
            max_age_s=_STATUS_AGE_MAX_S,
        )
        # The file isn't flushed, because it doesn't outlive the task.
        temporary = self._work_dir / f"{STATUS_FILE}.new"
        temporary.write_bytes(encode_status_report(report))
        temporary.replace(self._work_dir / STATUS_FILE)


def _get_needed_bytes(error: BaseException | None) -> int:
    return error.needed_bytes if isinstance(error, LackOfSpace) else 0


def _describe_error(get_result: Callable[[], object]) -> str:
    """Return the cause of a job's failure, or an empty string. A bug in a job exits the process."""
    try:
        get_result()
    except (SwarmError, OSError) as error:
        return describe_exception(error)
    return ""
