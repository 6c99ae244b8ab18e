"""Decides which warnings the archiver reports. Each becomes an issue and an alert."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.features.databases.core.archive_coverage import Coverage
from swarmbus.features.databases.core.archive_manifest import Manifest
from swarmbus.features.databases.core.archive_schedule import (
    BACKUP_INTERVAL_S,
    DAY_S,
    HOUR_S,
    TEST_INTERVAL_S,
    choose_headroom_bytes,
    select_expired_backups,
)
from swarmbus.features.databases.core.report_remedies import build_report_remedies
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.task_reports import StatusWarning

LAG_MAX_S: Final = 60.0
GAP_WARNING_S: Final = DAY_S
"""How long a gap is reported after backups have resumed."""
_BACKUP_GRACE_S: Final = 6 * HOUR_S
_TEST_GRACE_S: Final = DAY_S
_BACKUP_ATTEMPTS_MIN: Final = 3
"""A restart of the server, such as the one after each restore, interrupts a backup. That must not raise an alert."""


class ArchiverState(Value):
    """The archiver's state that isn't stored in the archive."""

    name: str
    now: float
    free_bytes: int
    lag_s: float = 0.0
    """How long ago the archive was last known to have every commit."""
    backlog_bytes: int = 0
    """The WAL that the server has written after the archive's last commit."""
    safe_wal_bytes: int | None = None
    """The WAL that the server can write before it deletes some that the archive lacks, or None if there is no limit."""
    stream_error: str = ""
    mismatch: str = ""
    """Why the server's data doesn't continue this archive."""
    storage_error: str = ""


def list_archive_warnings(manifest: Manifest, coverage: Coverage, state: ArchiverState) -> tuple[StatusWarning, ...]:
    return (
        *_check_stream(coverage, state),
        *_check_gaps(manifest, coverage, state),
        *_check_jobs(manifest, coverage, state),
        *_check_disk(manifest, coverage, state),
    )


def _check_stream(coverage: Coverage, state: ArchiverState) -> Iterator[StatusWarning]:
    if state.mismatch:
        yield StatusWarning(
            code="archive-mismatch",
            message=f"backups are stopped to protect the archive: {state.mismatch}",
            remedy=build_report_remedies(state.name).mismatch.text,
        )
    elif state.lag_s >= LAG_MAX_S:
        since = f"commits after {format_timestamp(coverage.last_commit.at)}" if coverage.last_commit else "commits"
        yield StatusWarning(
            code="archive-lagging",
            message=f"{since} are not backed up: {state.stream_error or 'the archiver receives WAL too slowly'}",
            remedy=build_report_remedies(state.name).lagging.text,
        )
    elif state.safe_wal_bytes is not None and state.backlog_bytes > max(state.safe_wal_bytes, 0):
        yield StatusWarning(
            code="archive-lagging",
            message="the archive is behind by more than half of the WAL that the server retains, so a gap is likely",
            remedy="reduce the write load, or check the network and the disk of the archiver's node",
        )


def _check_gaps(manifest: Manifest, coverage: Coverage, state: ArchiverState) -> Iterator[StatusWarning]:
    if not coverage.spans:
        return
    periods = [span.period for span in coverage.spans]
    if not coverage.has_current_backup or not coverage.can_restore(0):
        start, until = periods[-1].end, "until the next base backup finishes"
    elif len(periods) > 1 and state.now - periods[-1].start < GAP_WARNING_S:
        start, until = periods[-2].end, f"to {format_timestamp(periods[-1].start)}"
    else:
        return
    is_recorded = any(gap.last_commit_at == start for gap in manifest.gaps)
    cause = "the server deleted WAL before the archiver received it" if is_recorded else "WAL files are missing"
    check = "why the archiver was stopped or slow" if is_recorded else "the archive's disk"
    yield StatusWarning(
        code="archive-gap",
        message=f"the time from {format_timestamp(start)} {until} can't be restored: {cause}",
        remedy=f"backups resume automatically, and this warning expires a day later; check {check}",
    )


def _check_jobs(manifest: Manifest, coverage: Coverage, state: ArchiverState) -> Iterator[StatusWarning]:
    backup, test = manifest.backup_job, manifest.test_job
    retry = build_report_remedies(state.name).retry.text
    if backup.error and backup.attempts >= _BACKUP_ATTEMPTS_MIN:
        yield StatusWarning(code="backup-failed", message=f"the last base backup failed: {backup.error}", remedy=retry)
    elif backup.succeeded_at is not None and state.now - backup.succeeded_at > BACKUP_INTERVAL_S + _BACKUP_GRACE_S:
        message = f"the last base backup is from {format_timestamp(backup.succeeded_at)}"
        yield StatusWarning(code="backup-overdue", message=message, remedy=retry)
    untested_since = test.succeeded_at or (coverage.spans[0].period.start if coverage.spans else state.now)
    if test.error:
        yield StatusWarning(
            code="restore-test-failed",
            message=f"the last test restore failed: {test.error}",
            remedy=build_report_remedies(state.name).failed_test.text,
        )
    elif state.now - untested_since > (TEST_INTERVAL_S if test.succeeded_at else 0) + _TEST_GRACE_S:
        message = f"no restore was tested since {format_timestamp(untested_since)}"
        yield StatusWarning(code="restore-test-overdue", message=message, remedy=retry)


def _check_disk(manifest: Manifest, coverage: Coverage, state: ArchiverState) -> Iterator[StatusWarning]:
    remedies = build_report_remedies(state.name)
    if manifest.shortened_at is not None and manifest.backups and abs(state.now - manifest.shortened_at) < DAY_S:
        yield StatusWarning(
            code="archive-shortened",
            message=f"the history before {format_timestamp(manifest.backups[0].finished_at)} was deleted early, "
            "because the archive's disk was almost full; this warning expires a day after the deletion",
            remedy=remedies.shortened_history.text,
        )
    # The space for two base backups gives about a day's notice.
    wanted_bytes = 2 * (manifest.backups[-1].stored_bytes if manifest.backups else 0) + choose_headroom_bytes(manifest)
    if state.free_bytes < wanted_bytes:
        message = f"the archive's disk has less than the {format_size(wanted_bytes)} that the next two backups need"
        can_shorten = select_expired_backups(manifest, coverage, history_days=1, now=state.now)
        remedy = remedies.long_history if can_shorten else remedies.full_archive
        yield StatusWarning(code="archive-disk-filling", message=message, remedy=remedy.text)
    if state.storage_error:
        yield StatusWarning(
            code="archive-storage-failed",
            message=f"cannot maintain the archive: {state.storage_error}",
            remedy=build_report_remedies(state.name).failed_storage.text,
        )
