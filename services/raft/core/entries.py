"""The in-memory Raft log: a contiguous sequence of entries, with conversion between log indexes and list positions.

The first retained entry stands for all earlier entries. It is either the snapshot's last entry or the initial no-op, so
an initialized log is never empty. This module is used by the on-disk log in ``shell``, by ``repair.py``, and by
``outbox.py``.
"""

from __future__ import annotations

from typing import NamedTuple

NO_OP = b"\x01"
"""pysyncobj's no-op command, for an entry that only marks the start of a term."""


class Entry(NamedTuple):
    """A log entry. The field order matches pysyncobj's."""

    command: bytes
    index: int  # type: ignore[assignment]  # this field shadows tuple.index, which is never called
    term: int


class InMemoryLog:
    def __init__(self) -> None:
        self.items: list[Entry] = []
        self.bytes = 0

    def __len__(self) -> int:
        return len(self.items)

    @property
    def first_index(self) -> int:
        """The index of the oldest retained entry, or 0 if the log is empty."""
        return self.items[0].index if self.items else 0

    @property
    def last_index(self) -> int:
        """The index of the newest entry, or 0 if the log is empty."""
        return self.items[-1].index if self.items else 0

    @property
    def last_term(self) -> int:
        """The term of the newest entry, or 0 if the log is empty."""
        return self.items[-1].term if self.items else 0

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the entry isn't retained."""
        position = index - self.first_index
        return self.items[position].term if 0 <= position < len(self.items) else None

    def get_range(self, first: int, last: int) -> list[Entry]:
        """Return the retained entries from ``first`` to ``last``, inclusive."""
        offset = self.first_index
        return self.items[max(0, first - offset) : max(0, last - offset + 1)]

    def append(self, entry: Entry) -> None:
        assert not self.items or entry.index == self.last_index + 1, f"entry {entry.index} after {self.last_index}"
        self.items.append(entry)
        self.bytes += len(entry.command)

    def truncate_from(self, index: int) -> None:
        """Remove the entry at ``index`` and all later entries."""
        if self.items and index <= self.last_index:
            self._remove_slice(slice(max(0, index - self.first_index), None))

    def drop_before(self, index: int) -> None:
        """Remove the entries before ``index``. The last entry is always retained."""
        if self.items:
            self._remove_slice(slice(0, max(0, min(index, self.last_index) - self.first_index)))

    def find_tail_start_index(self, end: int, count: int, bytes_max: int) -> int:
        """Return the index of the first of the ``count`` entries before ``end``.

        Fewer entries are included if their total size would exceed ``bytes_max``.
        """
        index, held = end, 0
        while index > self.first_index and end - index < count:
            held += len(self.items[index - 1 - self.first_index].command)
            if held > bytes_max:
                break
            index -= 1
        return index

    def reset_to_snapshot(self, index: int, term: int) -> None:
        """Replace the log with a placeholder for the last entry of an installed snapshot."""
        self.items = [Entry(NO_OP, index, term)]
        self.bytes = len(NO_OP)

    def _remove_slice(self, part: slice) -> None:
        self.bytes -= sum(len(entry.command) for entry in self.items[part])
        del self.items[part]
