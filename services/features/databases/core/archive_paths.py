"""Selects the files of an archive that a restore of one time needs, and maintains the index for that.

Invariant: a restore checks its coverage against the files that it has. So a selection that lacks a file causes an error,
and never other data. A selection for the newest data has no upper limit, because the manifest lags behind the WAL.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE, BaseBackup, Commit, Manifest

_INDEX_STEP_BYTES: Final = 64 << 20
_INDEX_STEPS: Final = 256
"""The steps of a large archive's index are this fraction of its WAL."""
_MARGIN_S: Final = 1.0
"""Concurrent commits aren't in the order of their times, and the time of a base backup is rounded up."""
_COMPRESSION_RATIO_MAX: Final = 100
_DIGITS: Final = "0123456789ABCDEF"


def extend_index(manifest: Manifest, commit: Commit) -> tuple[Commit, ...]:
    """Return the index without expired entries, and with an archived commit if that adds enough information."""
    if not manifest.backups:
        return ()
    first_lsn, newest = manifest.backups[0].start_lsn, manifest.backups[-1]
    index = tuple(each for each in manifest.index if each.lsn >= first_lsn)
    step_bytes = max(_INDEX_STEP_BYTES, (commit.lsn - first_lsn) // _INDEX_STEPS)
    is_needed = (
        not index or commit.lsn - index[-1].lsn >= step_bytes or newest.precedes(commit) > newest.precedes(index[-1])
    )
    return (*index, commit) if is_needed else index


def list_restore_patterns(manifest: Manifest, at: float | None) -> tuple[str, ...]:
    """Return the files and directories for a restore of a time, or of the newest data if ``at`` is None.

    Each is a glob pattern relative to the archive's root, in the syntax of both restic and ``Path.glob``. Some match
    nothing. The selection has no spare base backup, so only the whole archive can make up for a damaged one.
    """
    backups = _select_backups(manifest, at)
    if (history := manifest.history) is None or not backups:
        return (MANIFEST_FILE,)
    first, last = history.format_segment(backups[0].start_lsn // history.segment_bytes)[8:], "F" * 16
    if at is not None and (end_lsn := _find_end_lsn(manifest, backups[-1], at)) is not None:
        # A record can continue in the next segment.
        last = history.format_segment(end_lsn // history.segment_bytes + 1)[8:]
    return (
        MANIFEST_FILE,
        "saved",
        *(f"server/base/{backup.id}" for backup in backups),
        "server/streaming",
        *(f"server/wals/*/????????{each}*" for each in _match_range(first, last)),
    )


def measure_restore(manifest: Manifest, at: float | None, archive_bytes: int) -> int:
    """Estimate the disk space, in bytes, for the selected files and the data that is restored from them."""
    selected = _select_backups(manifest, at)
    skipped_bytes = sum(each.stored_bytes for each in manifest.backups if each not in selected)
    base_bytes = max((each.size_bytes for each in selected), default=0)
    wal_bytes = max(0, archive_bytes - sum(each.stored_bytes for each in manifest.backups))
    # The data can have grown by the WAL since its base backup. An operator can write any size to a manifest.
    restored_bytes = min(base_bytes + wal_bytes, _COMPRESSION_RATIO_MAX * archive_bytes)
    return min(archive_bytes, max(0, archive_bytes - skipped_bytes)) + max(0, restored_bytes)


def _select_backups(manifest: Manifest, at: float | None) -> list[BaseBackup]:
    backups = [each for each in manifest.backups if at is None or each.finished_at <= at]
    backups = [each for each in backups if each.id not in manifest.damaged_backups] or backups
    if at is not None:
        return backups[-1:]
    # The archive may still lack the WAL that completes its newest backups.
    complete = (
        position
        for position, each in enumerate(backups)
        if (each.precedes(manifest.index[-1]) if manifest.index else each.end_lsn <= manifest.durable_lsn)
    )
    return backups[max(complete, default=0) :]


def _find_end_lsn(manifest: Manifest, backup: BaseBackup, at: float) -> int | None:
    """Return a position that isn't before the first commit after a time, or None if the manifest has none."""
    indexed = [each.lsn for each in manifest.index if each.at > at + _MARGIN_S and backup.precedes(each)]
    # Formats 1 and 2 have no index, but the archiver commits a heartbeat between the ends of any two base backups.
    later = [each.end_lsn for each in manifest.backups if each.finished_at > at + 2 * _MARGIN_S]
    return min((*indexed, *later[1:]), default=None)


def _match_range(first: str, last: str) -> Iterator[str]:
    """Yield patterns for the prefixes of all hexadecimal numbers from ``first`` to ``last``, which have one length."""
    if not first.strip("0") and not last.strip("F"):
        yield ""
    elif first[0] == last[0]:
        yield from (first[0] + each for each in _match_range(first[1:], last[1:]))
    else:
        yield from _match_range(first, first[0].ljust(len(first), "F"))
        if between := _DIGITS[int(first[0], 16) + 1 : int(last[0], 16)]:
            yield f"[{between}]"
        yield from _match_range(last[0].ljust(len(last), "0"), last)
