"""Formats and reads the messages in which backup and restore tasks report their results."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

OTHER_BRANCH: Final = "the repository has another branch with data that this volume lacks, up to snapshot "
BRANCH_CHOICES: Final = "the backups have branches with different data: choose "
ALREADY_PAUSED: Final = "their tasks have already paused within the last hour"
EARLIER_INSTANT: Final = "the snapshot is from the last pause of the volume's tasks, which pause only once an hour"
"""The first note of a run whose snapshot is older than the run."""
_INCONSISTENT: Final = "the snapshot is not consistent"
_NO_FALLBACK: Final = ", and no earlier intact backup was found in its repository"
_FALLBACK: Final = re.compile(r"; the newest intact backup is snapshot ([0-9a-f]+) of ")


def format_inconsistency(cause: str) -> str:
    """Return a task's warning or error about a snapshot that may mix different moments.

    The text is stored in the task's status, because managers of 0.5.0 can't store a field for it. The functions
    below read it.
    """
    return f"{_INCONSISTENT}: {cause}"


def reports_inconsistency(message: str) -> bool:
    return message.startswith(_INCONSISTENT)


def reports_used_pause(message: str) -> bool:
    return ALREADY_PAUSED in message


def reports_earlier_instant(message: str) -> bool:
    return message.startswith(EARLIER_INSTANT)


def format_branch_conflict(snapshot_id: str, time: str) -> str:
    """Return a backup task's warning about the head of another open branch. A task's status has no field for it."""
    return f"{OTHER_BRANCH}{snapshot_id} of {time}"


def format_branch_choices(choices: Iterable[str]) -> str:
    """Return the error of a restore task whose selection is ambiguous."""
    return BRANCH_CHOICES + " or ".join(choices)


def format_fallback(damage: str, snapshot_id: str, time: str) -> str:
    """Return the error of a restore that the user can repeat with an older snapshot."""
    return f"{damage}; the newest intact backup is snapshot {snapshot_id} of {time}"


def format_no_fallback(damage: str) -> str:
    return damage + _NO_FALLBACK


def reports_no_fallback(message: str) -> bool:
    return _NO_FALLBACK in message


def parse_fallback(message: str) -> str:
    """Return the ID of the snapshot that a restore task's error offers, or an empty string."""
    found = _FALLBACK.search(message)
    return found[1] if found else ""


def parse_conflicting_snapshot(message: str) -> str:
    """Return the snapshot ID from a warning about another branch, or an empty string."""
    found = re.match(r"[0-9a-f]+\b", message.rpartition(OTHER_BRANCH)[2]) if OTHER_BRANCH in message else None
    return found[0] if found else ""


def reports_branch_choices(message: str) -> bool:
    return message.startswith(BRANCH_CHOICES)
