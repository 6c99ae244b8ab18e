"""Decides what the files of an archive can restore, and how.

Status reports, retention, and restores all use ``Coverage``, so a reported time is one that a restore accepts.

Invariant: a time is covered only if an unbroken run of WAL leads from a base backup to a commit at or after that time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Final

from swarmbus.features.databases.core.archive_manifest import BaseBackup, Commit, Manifest, format_lsn, parse_lsn
from swarmbus.features.databases.records import ArchiveOrigin
from swarmbus.features.databases.task_contract import ArchiveSummary, Period
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value

_YEAR_10000: Final = 253_402_300_800


class WalRun(Value):
    """Consecutive WAL segments, of which only the last may be unfinished."""

    first_segment: int
    last_segment: int
    last_commit: Commit | None = None


class Span(Value):
    """A run of WAL with the base backups that it can restore, oldest first."""

    last_segment: int
    last_commit: Commit
    backups: tuple[BaseBackup, ...]

    @property
    def period(self) -> Period:
        return Period(start=min(backup.finished_at for backup in self.backups), end=self.last_commit.at)


class Coverage(Value):
    spans: tuple[Span, ...] = ()
    """Oldest first."""
    last_commit: Commit | None = None
    """The newest commit in the archive, even if no base backup leads to it."""
    has_current_backup: bool = False
    """Whether the newest run of WAL has a base backup, which may still be waiting for its last segment."""
    size_bytes: int = 0

    def can_restore(self, lsn: int) -> bool:
        """Return whether a restore of everything succeeds and reaches a WAL position."""
        return (
            bool(self.spans)
            and self.spans[-1].last_commit == self.last_commit
            and self.spans[-1].last_commit.lsn >= lsn
        )


class RestorePlan(Value):
    backups: tuple[BaseBackup, ...]
    """The base backups that can reach the target, newest first."""
    last_segment: int
    stop_at: float | None
    """The time after which the first commit ends the replay, or None to replay all WAL."""
    min_lsn: int
    """The position that the replay must reach."""


def find_wal_runs(segments: Mapping[int, bool]) -> list[WalRun]:
    """Group segments into runs, oldest first. ``segments`` maps each number to whether the segment is finished."""
    firsts = [number for number in sorted(segments) if not segments.get(number - 1)]
    lasts = [number for number in sorted(segments) if not segments[number] or number + 1 not in segments]
    return [WalRun(first_segment=first, last_segment=last) for first, last in zip(firsts, lasts, strict=True)]


def find_coverage(
    backups: Sequence[BaseBackup], runs: Sequence[WalRun], segment_bytes: int, wal_bytes: int
) -> Coverage:
    """Combine the base backups and the WAL that are on disk, where the WAL takes ``wal_bytes``."""
    spans = []
    for run in runs:
        if (commit := run.last_commit) is None:
            continue
        usable = tuple(
            backup
            for backup in backups
            if backup.start_lsn // segment_bytes >= run.first_segment and backup.precedes(commit)
        )
        if usable:
            spans.append(Span(last_segment=run.last_segment, last_commit=commit, backups=usable))
    newest_run_lsn = runs[-1].first_segment * segment_bytes if runs else 0
    return Coverage(
        spans=tuple(spans),
        last_commit=next((run.last_commit for run in reversed(runs) if run.last_commit is not None), None),
        has_current_backup=any(backup.start_lsn >= newest_run_lsn for backup in backups),
        size_bytes=sum(backup.stored_bytes for backup in backups) + wal_bytes,
    )


def summarize_archive(manifest: Manifest, coverage: Coverage) -> ArchiveSummary:
    return ArchiveSummary(
        major_version=manifest.major_version,
        extensions=manifest.extensions,
        periods=tuple(span.period for span in coverage.spans),
        size_bytes=coverage.size_bytes,
        tested_at=manifest.test_job.succeeded_at,
    )


def plan_restore(manifest: Manifest, coverage: Coverage, origin: ArchiveOrigin) -> RestorePlan:
    """Raises InvalidArgument, FailedPrecondition, or DataLoss if the archive can't restore exactly the origin."""
    min_lsn = parse_lsn(origin.reaches_lsn) if origin.reaches_lsn else 0
    if origin.at is not None and not (isfinite(origin.at) and 0 < origin.at < _YEAR_10000):
        raise InvalidArgument.at("restore time", "must be between the years 1970 and 9999", str(origin.at))
    if not coverage.spans:
        raise FailedPrecondition("cannot restore: the archive has no complete base backup with its WAL")
    periods = [span.period for span in coverage.spans]
    offer = "the archive can restore " + ", and ".join(
        f"{format_timestamp(period.start)} to {format_timestamp(period.end)}" for period in periods
    )
    if origin.at is None:
        # Restoring only the last period would lose the newer commits without an error.
        if not coverage.can_restore(manifest.durable_lsn):
            raise DataLoss(f"cannot restore the newest commits, because WAL is missing; choose a time: {offer}")
        span = coverage.spans[-1]
        at = span.last_commit.at
    else:
        at = origin.at
        covering = [span for span in coverage.spans if span.period.start <= at <= span.period.end]
        if not covering:
            cause = "is in a gap" if periods[0].start < at < periods[-1].end else "is not in the archive"
            raise FailedPrecondition(f"cannot restore {format_timestamp(at)}: that time {cause}; {offer}")
        span = covering[-1]
    if min_lsn > span.last_commit.lsn:
        raise FailedPrecondition(
            f"cannot restore WAL position {origin.reaches_lsn}: the last commit is at "
            f"{format_lsn(span.last_commit.lsn)}; {offer}"
        )
    # PostgreSQL reaches a target time only at a later commit, so the end of a period needs no target.
    is_complete = round(at, 6) >= round(span.last_commit.at, 6)
    return RestorePlan(
        backups=tuple(backup for backup in reversed(span.backups) if backup.finished_at <= at),
        last_segment=span.last_segment,
        stop_at=None if is_complete else at,
        min_lsn=span.last_commit.lsn + 1 if is_complete else min_lsn,
    )
