"""Decides whether a server continues an archive, and where it branches off after a failover.

The archive has one line of history: that of the last server that it accepted. The archiver receives WAL before the
standbys confirm it, so a new primary can lack the end of that line, which is then abandoned. That can include whole
timelines. A member that never saw such a timeline reuses its number, even at the same position, so only the content of
the WAL proves that two timelines are the same.

Invariants:

- Only WAL that no client can have seen committed is abandoned, as far as the archiver has observed the standbys.
- Only a highly available database changes its timeline. For a single server, that is a restore outside of swarmbus.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import (
    BRANCHED_FORMAT,
    Ancestor,
    History,
    Manifest,
    format_lsn,
    parse_lsn,
)
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.model.value import Value

RECEIVER_NAME: Final = "swarmbus_archiver"
_PROMOTION: Final = "no recovery target specified"
_HISTORY_LINE: Final = re.compile(r"(\d+)\s+([0-9A-F]{1,8}/[0-9A-F]{1,8})\s*(.*)")
_STANDBY_COUNT: Final = re.compile(r"\s*(?:any|first)?\s*(\d+)\s*\(", re.IGNORECASE)
_END_OF_WAL: Final = 1 << 64


class Mismatch(FailedPrecondition):
    """The server's data doesn't continue the archive."""


class Rewound(Mismatch):
    """The server has one of the archive's timelines, but with other WAL."""


class Source(Value):
    """One run of a primary, on one timeline."""

    history: History
    started_at: str = ""
    is_replicated: bool = False
    """Whether the server is a member of a highly available database."""
    former_generation: str = ""


class ArchiveEnd(Value):
    commit_lsn: int
    """The start of the last commit, or 0."""
    wal_lsn: int
    """The position up to which the archive is known to have WAL."""


class Continuation(Value):
    """How a server continues the archive."""

    manifest: Manifest
    branch_lsn: int | None = None
    """The position from which the server's WAL replaces the archive's, or None if it only appends to it."""
    new_timelines: tuple[int, ...] = ()
    """The server's timelines after that position. Files that already have these numbers are from other timelines."""


def parse_timeline_history(text: str) -> tuple[Ancestor, ...]:
    """Return the ancestors in a history file since the last restore to a target. Raises DataLoss."""
    ancestors: list[Ancestor] = []
    for line in filter(None, (each.partition("#")[0].strip() for each in text.splitlines())):
        if (match := _HISTORY_LINE.fullmatch(line)) is None:
            raise DataLoss(f"the server's timeline history has an invalid line: {line[:80]!r}")
        end_lsn = parse_lsn(match[2])
        if match[3] != _PROMOTION:
            ancestors.clear()
        elif ancestors and end_lsn <= ancestors[-1].end_lsn:
            # A recovery can end before it reaches its target timeline, which PostgreSQL still lists as the parent.
            first = next(index for index, each in enumerate(ancestors) if each.end_lsn >= end_lsn)
            ancestors[first:] = [replace(ancestors[first], end_lsn=end_lsn)]
        else:
            ancestors.append(Ancestor(timeline=int(match[1]), end_lsn=end_lsn))
    return tuple(ancestors)


def format_timeline_history(history: History) -> str:
    return "".join(f"{each.timeline}\t{format_lsn(each.end_lsn)}\t{_PROMOTION}\n" for each in history.ancestors)


def can_count_archiver(synchronous_standby_names: str) -> bool:
    """Return whether a server would let the archiver confirm commits, although it can never take over."""
    return "*" in synchronous_standby_names or RECEIVER_NAME in synchronous_standby_names.lower()


def find_confirmed_lsn(synchronous_standby_names: str, flushed_lsn: int, standby_lsns: Sequence[int]) -> int:
    """Return the position up to which a server acknowledges commits, given what its synchronous standbys have."""
    if not synchronous_standby_names:
        return flushed_lsn
    count = int(match[1]) if (match := _STANDBY_COUNT.match(synchronous_standby_names)) else 1
    return sorted(standby_lsns)[-count] if 0 < count <= len(standby_lsns) else 0


def plan_continuation(
    manifest: Manifest, source: Source, end: ArchiveEnd, has_same_wal: Callable[[History, int], bool | None]
) -> Continuation:
    """Raises Mismatch.

    ``has_same_wal`` compares the archive's WAL before a position with that of the server, which has the given history.
    It returns None if one of them no longer has that WAL.
    """
    # A database can become highly available, fail over, and become single again while its archiver is stopped.
    can_fail_over = (
        manifest.is_replicated or source.is_replicated or manifest.former_generation != source.former_generation
    )
    # A single server has acknowledged every commit that it has sent.
    acknowledged_lsn = end.commit_lsn + 1 if end.commit_lsn else 0
    if manifest.is_replicated:
        acknowledged_lsn = min(acknowledged_lsn, manifest.acknowledged_lsn)
    branch_lsn, new_timelines = _END_OF_WAL, list[int]()
    if manifest.history is None:
        # The first member that the archiver reaches may be on a timeline that is abandoned later.
        history = source.history if source.is_replicated else replace(source.history, ancestors=())
    else:
        history = _trim_history(manifest.history, source.history, can_fail_over=can_fail_over)
        branch_lsn = _find_branch(
            manifest, history, end.wal_lsn, acknowledged_lsn, lambda lsn: has_same_wal(history, lsn)
        )
        new_timelines = [timeline for timeline, start_lsn in history.list_starts() if start_lsn >= branch_lsn]
    if branch_lsn < acknowledged_lsn:
        raise Mismatch(
            f"the server's timeline {history.timeline} branches off at {format_lsn(branch_lsn)}, and lacks archived "
            "commits that were acknowledged"
        )
    backups = tuple(backup for backup in manifest.backups if backup.end_lsn <= branch_lsn)
    backup_job = manifest.backup_job
    if backups != manifest.backups:
        backup_job = replace(backup_job, succeeded_at=backups[-1].finished_at if backups else None)
    return Continuation(
        manifest=replace(
            manifest,
            format=max(manifest.format, BRANCHED_FORMAT) if history.ancestors else manifest.format,
            history=history,
            backups=backups,
            backup_job=backup_job,
            index=tuple(each for each in manifest.index if each.lsn < branch_lsn),
            is_rewound=False,
            is_replicated=source.is_replicated,
            former_generation=source.former_generation,
            acknowledged_lsn=acknowledged_lsn if source.is_replicated else 0,
        ),
        branch_lsn=None if branch_lsn == _END_OF_WAL else branch_lsn,
        new_timelines=tuple(new_timelines),
    )


def _trim_history(archived: History, found: History, *, can_fail_over: bool) -> History:
    """Return the server's history from the archive's first timeline on. Raises Mismatch."""
    if found.system_identifier != archived.system_identifier:
        raise Mismatch(
            f"the server has other data, with the system identifier {found.system_identifier} instead of "
            f"{archived.system_identifier}"
        )
    first, _ = archived.list_starts()[0]
    trimmed = replace(found, ancestors=tuple(each for each in found.ancestors if each.timeline >= first))
    is_related = trimmed.list_starts()[0][0] == first and found.segment_bytes == archived.segment_bytes
    if not is_related or (trimmed != archived and not can_fail_over):
        raise Mismatch(f"the server's data was restored to timeline {found.timeline} outside of swarmbus")
    return trimmed


def _find_branch(
    manifest: Manifest, found: History, wal_lsn: int, acknowledged_lsn: int, has_same_wal: Callable[[int], bool | None]
) -> int:
    """Return the position up to which the server shares the archive's history. Raises Rewound."""
    assert manifest.history is not None, "only an archive with a history can branch"
    ours, theirs = manifest.history.list_starts(), found.list_starts()
    shared = 0
    while shared < min(len(ours), len(theirs)) and ours[shared] == theirs[shared]:
        shared += 1
    branch_lsn = min((start_lsn for _, start_lsn in (*ours[shared:], *theirs[shared:])), default=_END_OF_WAL)
    for _, start_lsn in reversed(ours[:shared]):
        end_lsn = min(branch_lsn, wal_lsn)
        is_same = has_same_wal(end_lsn) if end_lsn > start_lsn else None
        if is_same:
            break
        # Every later primary has a timeline with an acknowledged commit, so none reuses its number.
        if start_lsn == 0 or start_lsn < acknowledged_lsn:
            if is_same is False or manifest.is_rewound:
                raise Rewound(f"the server's data was rewound, and lacks the archived WAL before {format_lsn(end_lsn)}")
            break
        branch_lsn = start_lsn
    return branch_lsn
