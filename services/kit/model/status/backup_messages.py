"""Formats and reads the messages in which backup and restore tasks report their results."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

OTHER_BRANCH: Final = "the repository has another branch with data that this volume lacks, up to snapshot "
BRANCH_CHOICES: Final = "the backups have branches with different data: choose "
_INCONSISTENT: Final = "the snapshot is not consistent"
_DUMP: Final = compile_lazily(r", but it also has a dump in the file '(.+)'(?: \(for ([\w ]+)\))?")


def format_inconsistency(databases: str, dump: str = "", tools: Sequence[str] = ()) -> str:
    """Return a task's warning or error about a snapshot of live database files.

    The text is stored in the task's status, because managers of 0.5.0 can't store a field for it. The functions
    below read it.
    """
    text = f"{_INCONSISTENT}: it has the files of {databases}, which can be corrupt after a restore"
    readers = f" (for {' and '.join(tools)})" if tools else ""
    return f"{text}, but it also has a dump in the file {dump!r}{readers}" if dump else text


def reports_inconsistency(message: str) -> bool:
    return message.startswith(_INCONSISTENT)


def reports_live_sqlite(message: str) -> bool:
    return message.startswith(f"{_INCONSISTENT}: it has the files of a running SQLite database")


def parse_dump_path(message: str) -> str:
    """Return the path inside the volume of the dump that a task's message names, or an empty string."""
    found = _DUMP.search(message) if reports_inconsistency(message) else None
    return found[1] if found else ""


def parse_dump_tools(message: str) -> list[str]:
    """Return the programs that read the dump in a task's message: a decompressor, a database client, or both."""
    found = _DUMP.search(message)
    return found[2].split(" and ") if found and found[2] else []


def format_branch_conflict(snapshot_id: str, time: str) -> str:
    """Return a backup task's warning about the head of another open branch. A task's status has no field for it."""
    return f"{OTHER_BRANCH}{snapshot_id} of {time}"


def format_branch_choices(choices: Iterable[str]) -> str:
    """Return the error of a restore task whose selection is ambiguous."""
    return BRANCH_CHOICES + " or ".join(choices)
