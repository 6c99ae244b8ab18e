"""Prevents the Raft library, pysyncobj, from truncating log entries that this member has already acknowledged.

This addresses hazards H1 and H9.

Before pysyncobj appends a message's entries, it deletes everything after ``prev_index``. That can include entries that
it has already acknowledged, which only the next message restores.

This module therefore rewrites incoming appends and outgoing rejections. It compares each append with the log first,
skips the entries that the log already has, and truncates the log only if the terms differ (Raft §5.3).
"""

from __future__ import annotations

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.raft.core.entries import Entry, InMemoryLog
from swarmbus.raft.core.messages import Append, extract_log_entries

QUORUM_REVERTED_MESSAGE = (
    "entry {} is committed on this manager, but the other managers continued without it: most of them were "
    "restored to an earlier state. Stop this node, move its raft directory elsewhere, and start it again to "
    "rejoin. Data that only this node had remains in that directory"
)
"""The error reported when so many managers were restored to an earlier state that the remaining ones can't outvote
them.
"""


class SanitizedAppend(FrozenStruct):
    """An append that is safe to pass to pysyncobj."""

    prev_index: int
    prev_term: int
    entries: list[Entry]
    commit_index: int
    verified: int | None = None
    """If set, the highest index to acknowledge. Later entries stay in the log, but may not match the leader's."""


def sanitize_append(log: InMemoryLog, commit_index: int, append: Append) -> SanitizedAppend:
    """Return the append without the entries that the log already has. ``commit_index`` is the receiver's."""
    entries = extract_log_entries(append)
    if log.term_at(append.prev_index) != append.prev_term:
        return SanitizedAppend(
            prev_index=append.prev_index,
            prev_term=append.prev_term,
            entries=entries,
            commit_index=append.commit_index,
        )
    known = 0
    while known < len(entries) and log.term_at(entries[known].index) == entries[known].term:
        known += 1
    verified = append.prev_index + known
    rest = entries[known:]
    if not rest and verified < log.last_index:
        return SanitizedAppend(
            prev_index=log.last_index,
            prev_term=log.last_term,
            entries=[],
            commit_index=min(append.commit_index, verified),
            verified=verified,
        )
    if rest and verified < min(commit_index, log.last_index):
        raise DataLoss(QUORUM_REVERTED_MESSAGE.format(verified + 1))
    verified_term = log.term_at(verified)
    assert verified_term is not None
    return SanitizedAppend(prev_index=verified, prev_term=verified_term, entries=rest, commit_index=append.commit_index)


def compute_resume_index(log: InMemoryLog, commit_index: int, wanted: int) -> int:
    """Return the index at which the leader should resume after a rejection: the first uncommitted entry."""
    if wanted > log.last_index:
        return wanted
    return min(wanted, max(commit_index, log.first_index) + 1)
