"""Defines the file in which an archiver reports to the jobs that copy its archive, and detects an idle database.

Heartbeats change the archive every few seconds, so its files don't show whether a user has committed anything. But each
write, including that of a sequence, takes a transaction ID. If no other transaction had an ID at one heartbeat, and the
following heartbeats have consecutive IDs, nothing else has committed in between.

Invariant: two archives with the same fingerprint restore the same data. In doubt, there is no fingerprint.
"""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.core.archive_coverage import Coverage
from swarmbus.features.databases.core.task_output import TIME_MAX
from swarmbus.features.databases.task_contract import Period
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.value import Value

PROGRESS_FILE: Final = "progress.json"
PROGRESS_AGE_MAX_S: Final = 30.0
"""An older fingerprint doesn't count, because the receiver can write WAL while the archiver is stalled or stopping."""


class Heartbeat(Value):
    """An empty transaction, whose commit makes all earlier times restorable."""

    transaction_id: int
    oldest_transaction_id: int
    """Every transaction with a lower ID had finished before this one wrote its WAL."""
    at: float
    """A time before the transaction got its ID."""
    lsn: int
    """A position before the commit."""
    is_slot_active: bool
    safe_wal_bytes: int | None


class IdleRun(Value):
    """Heartbeats of one session, between which no other transaction has committed."""

    first: Heartbeat
    last: Heartbeat


class ArchiveProgress(Value):
    """Jobs of other releases read this, so a new field needs a default."""

    periods: tuple[Period, ...] = ()
    fingerprint: str = ""
    as_of: float = 0.0
    """The time up to which the archive has every commit, as does each earlier copy with the same fingerprint."""


def extend_idle_run(run: IdleRun | None, heartbeat: Heartbeat | None) -> IdleRun | None:
    """Return the run that ends with a heartbeat. ``heartbeat`` is None after the loss of the session."""
    if heartbeat is None or heartbeat.oldest_transaction_id != heartbeat.transaction_id:
        return None
    if run is not None and heartbeat.transaction_id == run.last.transaction_id + 1:
        return IdleRun(first=run.first, last=heartbeat)
    return IdleRun(first=heartbeat, last=heartbeat)


def describe_progress(coverage: Coverage, run: IdleRun | None, archived: Heartbeat | None) -> ArchiveProgress:
    """``archived`` is the newest heartbeat that has reached the archive."""
    periods = tuple(span.period for span in coverage.spans)
    if run is None or archived is None or archived.lsn < run.first.lsn or not coverage.can_restore(archived.lsn):
        return ArchiveProgress(periods=periods, as_of=periods[-1].end if periods else 0.0)
    # A new base backup counts as a change, because it may replace a damaged one.
    fingerprint = f"{run.first.transaction_id}@{run.first.at}+{coverage.spans[-1].backups[-1].id}"
    return ArchiveProgress(periods=periods, fingerprint=fingerprint, as_of=min(archived.at, periods[-1].end))


def decode_progress(data: bytes) -> ArchiveProgress | None:
    """Return None for a malformed file. An operator's task can have written anything."""
    if (progress := decode_json_or_none(data, ArchiveProgress)) is None:
        return None
    has_valid_periods = all(0 < each.start <= each.end < TIME_MAX for each in progress.periods)
    return progress if has_valid_periods and 0 <= progress.as_of < TIME_MAX else None
