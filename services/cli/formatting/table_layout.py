"""Fits a table's text to a terminal. Does no I/O.

Invariants: no name or ID is cut, and a message that doesn't fit in its cell is printed whole below the table.
If the columns are still too wide, the cells of some are printed whole below their rows.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping, Sequence
from typing import NamedTuple

GAP = 3
"""The number of spaces between columns."""
_MESSAGE_HEADINGS = frozenset({"ERROR", "ISSUE", "WHY"})
_STATUS_HEADINGS = frozenset({"STATE", "OUTCOME", "BACKUPS", "LAST BACKUP", "RESTORE TEST"})
"""The columns that usually have a few words, but can have an error."""
_COMMAND_HEADING = "RUNS"
"""A column whose long commands are cut without a note, as they are on a pipe."""
_DETAIL_HEADINGS = ("CHANGES", "RUNS", "SOURCE", "IMAGE", "PORTS", "BACKUPS", "STANDBYS", "BY")
"""The columns that can move below their rows, in the order in which they do."""
_TEXT_WIDTH_MIN = 20
"""The least width of a status or command. A narrower message cell has only the number of its note."""
_SHORT_HEADINGS = {"DESIRED STATE": "DESIRED", "MANAGER STATUS": "MANAGER", "CERTIFICATE": "CERT"}
_WORD = re.compile(r"(?:`[^`]*`|\S)+")


class FittedTable(NamedTuple):
    columns: dict[int, list[str]]
    """The heading and cells of each column to print, by its original position."""
    gap: int
    notes: list[str]
    """The lines to print below the table."""
    details: Mapping[int, Sequence[str]] = frozendict()
    """The lines to print below a row, by its number."""


def measure_width(text: str) -> int:
    """Return the number of terminal columns that a text occupies."""
    return len(text) if text.isascii() else sum(map(_measure_character, text))


def _measure_character(character: str) -> int:
    if unicodedata.category(character) in {"Mn", "Me", "Cf"}:
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1


def fit_table(rows: Sequence[Sequence[str]], width: int) -> FittedTable:
    """Fit a header and its rows to ``width``. The result is wider only if its names, IDs, and short values are."""
    columns = {index: list(column) for index, column in enumerate(zip(*rows, strict=True))}
    widths = {index: max(map(measure_width, column)) for index, column in columns.items()}
    if sum(widths.values()) + GAP * (len(widths) - 1) <= width or len(rows) == 1:
        return FittedTable(columns, GAP, [])
    columns = {
        index: [_SHORT_HEADINGS.get(heading, heading), *cells]
        for index, (heading, *cells) in columns.items()
        if any(cells)
    }
    gap = GAP - 1
    details = _move_details(columns, width, gap)
    limits = _choose_widths(columns, width - gap * (len(columns) - 1))
    numbers: dict[str, int] = {}
    for row in range(1, len(rows)):
        for index, column in columns.items():
            text, limit = column[row], limits[index]
            if measure_width(text) <= limit:
                continue
            if column[0] == _COMMAND_HEADING:
                column[row] = _cut(text, limit, between_words=False)
            else:
                mark = f"[{numbers.setdefault(text, len(numbers) + 1)}]"
                column[row] = f"{_cut(text, limit - len(mark) - 1)} {mark}" if limit >= _TEXT_WIDTH_MIN else mark
    notes = [*_wrap(f"[{number}]", text, width) for text, number in numbers.items()]
    return FittedTable(columns, gap, notes, details)


def _move_details(columns: dict[int, list[str]], width: int, gap: int) -> dict[int, list[str]]:
    """Remove columns until the others can fit, and return their cells as lines for each row."""
    details: dict[int, list[str]] = {}
    positions = {column[0]: index for index, column in columns.items() if index}
    for heading in (each for each in _DETAIL_HEADINGS if each in positions):
        if sum(_find_least_width(each) + gap for each in columns.values()) - gap <= width:
            break
        for row, text in enumerate(columns.pop(positions[heading])):
            if row and text not in {"", "-"}:
                details.setdefault(row, []).extend(_wrap(f"  {heading.lower()}:", text, width))
    return details


def _choose_widths(columns: dict[int, list[str]], available: int) -> dict[int, int]:
    """Give each column its least width, and then distribute the rest. Messages come last, because they have notes."""
    widths = {index: _find_least_width(column) for index, column in columns.items()}
    for index in sorted(columns, key=lambda each: columns[each][0] in _MESSAGE_HEADINGS):
        spare = max(0, available - sum(widths.values()))
        widths[index] = min(max(map(measure_width, columns[index])), widths[index] + spare)
    return widths


def _find_least_width(column: Sequence[str]) -> int:
    heading = column[0]
    if heading in _MESSAGE_HEADINGS:
        return len(heading)
    can_shrink = heading in _STATUS_HEADINGS or heading == _COMMAND_HEADING
    # A cell without a space is a name, such as an image's.
    return max(
        min(measure_width(text), _TEXT_WIDTH_MIN) if can_shrink and " " in text else measure_width(text)
        for text in column
    )


def _cut(text: str, width: int, *, between_words: bool = True) -> str:
    """Cut a text to ``width``. A cut ``between_words`` keeps the names in a message whole."""
    end, used = 0, 1
    while end < len(text) and (used := used + _measure_character(text[end])) <= width:
        end += 1
    words = text[: end + 1].rpartition(" ")[0] if between_words else ""
    return (words or text[:end]).rstrip() + "…"


def _wrap(mark: str, text: str, width: int) -> list[str]:
    """Wrap a note between words. A quoted command stays on one line, so that it can be copied."""
    lines = [mark]
    for word in _WORD.findall(text):
        if lines[-1] != mark and measure_width(f"{lines[-1]} {word}") > width:
            lines.append(" " * len(mark))
        lines[-1] += f" {word}"
    return lines
