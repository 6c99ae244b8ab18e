"""Decides when the archiver takes a base backup, tests a restore, and deletes history.

Every decision follows from the manifest and the files, so a restart of the archiver changes no schedule.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_coverage import Coverage
from swarmbus.features.databases.core.archive_manifest import BaseBackup, JobState, Manifest
from swarmbus.kit.model.backoff import back_off_s

HOUR_S: Final = 3600.0
DAY_S: Final = 24 * HOUR_S
BACKUP_INTERVAL_S: Final = DAY_S
TEST_INTERVAL_S: Final = 7 * DAY_S
FIRST_TEST_DELAY_S: Final = 300.0
"""Keeps the first test from competing with the deployment or the import that usually follows a creation."""
RESERVE_BYTES: Final = 256 << 20
"""The disk space that a base backup or a test restore leaves free, so that WAL can still be written."""
_REPLAY_BYTES: Final = 1 << 30
"""PostgreSQL's default ``max_wal_size``, which limits the WAL that a restore retains."""


def record_start(job: JobState, now: float) -> JobState:
    return replace(job, attempted_at=now, attempts=job.attempts + 1)


def record_outcome(job: JobState, now: float, error: str) -> JobState:
    return replace(job, attempted_at=now, error=error) if error else JobState(succeeded_at=now)


def is_backup_due(manifest: Manifest, coverage: Coverage, now: float) -> bool:
    job = manifest.backup_job
    if job.attempts:
        return _has_passed(back_off_s(job.attempts, first_s=5, max_s=HOUR_S), job.attempted_at, now)
    return not coverage.has_current_backup or _has_passed(BACKUP_INTERVAL_S, job.succeeded_at, now)


def is_test_due(manifest: Manifest, coverage: Coverage, now: float) -> bool:
    job = manifest.test_job
    if not coverage.can_restore(0):
        return False
    if job.attempts:
        return _has_passed(back_off_s(job.attempts, first_s=HOUR_S / 4, max_s=DAY_S), job.attempted_at, now)
    if job.succeeded_at is None:
        return _has_passed(FIRST_TEST_DELAY_S, manifest.backup_job.succeeded_at, now)
    return _has_passed(TEST_INTERVAL_S, job.succeeded_at, now)


def _has_passed(interval_s: float, since: float | None, now: float) -> bool:
    # A time in the future was recorded with a wrong clock, and must not postpone a job until then.
    return since is None or abs(now - since) >= interval_s


def select_expired_backups(
    manifest: Manifest, coverage: Coverage, history_days: int, now: float
) -> tuple[BaseBackup, ...]:
    """Return the base backups before the newest one that can restore the start of the history.

    The history ends at the last commit, so it doesn't shrink while the server is down. A backup that a failover could
    still abandon replaces no other.
    """
    if coverage.last_commit is None:
        return ()
    horizon = min(now, coverage.last_commit.at) - history_days * DAY_S
    old_enough = [
        backup
        for span in coverage.spans
        for backup in span.backups
        if backup.finished_at <= horizon and manifest.limit_to_acknowledged(backup.end_lsn) == backup.end_lsn
    ]
    return manifest.backups[: manifest.backups.index(old_enough[-1])] if old_enough else ()


def find_useless_lsn(manifest: Manifest, coverage: Coverage) -> int:
    """Return the position before which the next attempt at a first base backup deletes the WAL, or 0.

    Without a base backup, WAL restores nothing and never expires, and each failed attempt adds segments. The last
    commit remains, because the archiver compares it with the server's WAL.
    """
    if manifest.backups or not manifest.backup_job.error or coverage.last_commit is None:
        return 0
    return manifest.limit_to_acknowledged(coverage.last_commit.lsn)


def estimate_test_bytes(backup: BaseBackup, last_lsn: int) -> int:
    """Return the free space that a test restore needs. Replayed WAL is assumed to double the data at most."""
    return backup.size_bytes + min(last_lsn - backup.start_lsn, backup.size_bytes + _REPLAY_BYTES) + RESERVE_BYTES
