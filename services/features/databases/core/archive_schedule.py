"""Decides when the archiver takes a base backup, tests a restore, and deletes history.

Every decision follows from the manifest and the files, so a restart of the archiver changes no schedule.
"""

from __future__ import annotations

from math import inf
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
STREAM_RESERVE_BYTES: Final = 128 << 20
"""The disk space that streamed WAL leaves free, so that a server on the same disk can still write."""
_HEADROOM_MAX_BYTES: Final = 4 << 30
_ASSUMED_RATIO: Final = 10
"""The compression that is assumed until one is measured. It is high, because a backup also stops on a full disk."""
_EARLY_BACKUP_WAL_BYTES: Final = 64 << 20
_REPLAY_BYTES: Final = 1 << 30
"""PostgreSQL's default ``max_wal_size``, which limits the WAL that a restore retains."""


def record_start(job: JobState, now: float) -> JobState:
    return replace(job, attempted_at=now, attempts=job.attempts + 1, needed_bytes=0)


def record_outcome(job: JobState, now: float, error: str, needed_bytes: int) -> JobState:
    return (
        replace(job, attempted_at=now, error=error, needed_bytes=needed_bytes) if error else JobState(succeeded_at=now)
    )


def is_backup_due(manifest: Manifest, coverage: Coverage, now: float, free_bytes: float = inf) -> bool:
    job = manifest.backup_job
    if job.attempts:
        return 0 < job.needed_bytes <= free_bytes or _has_passed(
            back_off_s(job.attempts, first_s=5, max_s=HOUR_S), job.attempted_at, now
        )
    if not coverage.has_current_backup or _has_passed(BACKUP_INTERVAL_S, job.succeeded_at, now):
        return True
    # The WAL after the only backup can be deleted only after another backup, which must start while it still fits.
    backup_bytes = manifest.backups[0].stored_bytes if len(manifest.backups) == 1 else inf
    frees_space = coverage.size_bytes - backup_bytes > max(backup_bytes, _EARLY_BACKUP_WAL_BYTES)
    return frees_space and free_bytes < choose_headroom_bytes(manifest) + backup_bytes


def is_test_due(manifest: Manifest, coverage: Coverage, now: float, free_bytes: float = inf) -> bool:
    job = manifest.test_job
    if not coverage.can_restore(0):
        return False
    if job.attempts:
        # The cause of a failure may be gone: there is enough space again, or there is a new backup to test.
        is_replaced = (job.attempted_at or now) < (manifest.backup_job.succeeded_at or 0) <= now
        if 0 < job.needed_bytes <= free_bytes or (is_replaced and manifest.backups[-1] in coverage.spans[-1].backups):
            return True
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

    The history ends at the last commit, so it doesn't shrink while the server is down.
    """
    if coverage.last_commit is None:
        return ()
    horizon = min(now, coverage.last_commit.at) - history_days * DAY_S
    return select_spare_backups(manifest, coverage, horizon)


def select_spare_backups(manifest: Manifest, coverage: Coverage, horizon: float = inf) -> tuple[BaseBackup, ...]:
    """Return the base backups before the newest restorable one that finished by ``horizon``, oldest first.

    A backup replaces no other if it lacks its WAL, if it is damaged, or if a failover could still abandon it.
    """
    usable = {backup.id for span in coverage.spans for backup in span.backups} - {*manifest.damaged_backups}
    successors = (
        position
        for position, backup in enumerate(manifest.backups)
        if backup.id in usable
        if backup.finished_at <= horizon and manifest.limit_to_acknowledged(backup.end_lsn) == backup.end_lsn
    )
    return manifest.backups[: max(successors, default=0)]


def choose_headroom_bytes(manifest: Manifest) -> int:
    """Return the free space below which the archiver deletes spare backups before they expire."""
    data_bytes = manifest.backups[-1].size_bytes if manifest.backups else 0
    return min(2 * RESERVE_BYTES + data_bytes // 10, _HEADROOM_MAX_BYTES)


def drop_oldest_backup(manifest: Manifest) -> Manifest:
    backups = manifest.backups[1:]
    return replace(
        manifest,
        backups=backups,
        gaps=tuple(gap for gap in manifest.gaps if gap.last_commit_at >= backups[0].finished_at),
        damaged_backups=tuple(each.id for each in backups if each.id in manifest.damaged_backups),
    )


def estimate_backup_bytes(manifest: Manifest, data_bytes: int) -> int:
    if manifest.backups and (last := manifest.backups[-1]).compressed_bytes:
        return data_bytes * last.compressed_bytes // max(last.size_bytes, 1)
    return data_bytes // _ASSUMED_RATIO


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
