"""Checks a replicated database's guarantees from nothing but the history that its clients recorded.

All times are from one monotonic clock, which the network namespaces of a host share.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import groupby, pairwise
from typing import NamedTuple

from msgspec import Struct


class Primary(NamedTuple):
    """One run of a server on one timeline. A later primary compares as greater.

    A failover starts a higher timeline. A server that restarts keeps its timeline, and has a later start time.
    """

    timeline: int
    started_at: float


class Insert(Struct, frozen=True, kw_only=True):
    """One attempt to insert a row, as ``tests/support/programs/database_writer.py`` records it."""

    writer: str
    row: str
    started_at: float
    """Before the client sent the statement."""
    ended_at: float
    """After the client received the acknowledgment or the error."""
    primary: Primary | None = None
    """The server that acknowledged the commit. Without one, the row may or may not exist."""
    error: str = ""


class Overlap(NamedTuple):
    """Proves that two primaries were writable: ``stale`` started after ``newer`` was acknowledged."""

    newer: Insert
    stale: Insert


def find_lost_rows(history: Iterable[Insert], rows: Collection[str]) -> list[Insert]:
    """Return the acknowledged inserts that aren't in ``rows``, which must have been read after the history."""
    return [each for each in history if each.primary and each.row not in rows]


def find_overlaps(history: Iterable[Insert]) -> list[Overlap]:
    """Return each insert that a primary acknowledged although a later primary had acknowledged one before it started.

    Two servers that take turns on the same timeline are found too, because one of them has the earlier start time.
    """
    newest_first = sorted(((x.primary, x) for x in history if x.primary), key=lambda pair: pair[0], reverse=True)
    overlaps: list[Overlap] = []
    earliest: Insert | None = None  # The first acknowledgment of any later primary.
    for _, pairs in groupby(newest_first, key=lambda pair: pair[0]):
        inserts = [each for _, each in pairs]
        if earliest is not None:
            overlaps += (Overlap(earliest, each) for each in inserts if each.started_at > earliest.ended_at)
            inserts.append(earliest)
        earliest = min(inserts, key=lambda each: each.ended_at)
    return overlaps


def measure_pause(history: Iterable[Insert], writers: Iterable[str], start: float, end: float) -> float:
    """Return the longest time between ``start`` and ``end`` in which one of the writers got no acknowledgment."""
    times: dict[str, list[float]] = {writer: [start, end] for writer in writers}
    for each in history:
        if each.primary and each.writer in times and start < each.ended_at < end:
            times[each.writer].append(each.ended_at)
    return max(later - earlier for each in times.values() for earlier, later in pairwise(sorted(each)))
