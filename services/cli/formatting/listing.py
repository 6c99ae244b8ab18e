"""Prints lists and inspect views as a table or text, as IDs, as JSON, or through a template."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from swarmbus.cli.formatting.json_view import to_json, to_json_value
from swarmbus.cli.formatting.output import Row, SafeText, TableCell, TextStyle, replace_control_chars
from swarmbus.cli.framework.command_context import Context
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import Issue, group_by_object, summarize_issues
from swarmbus.kit.model.status.status_text import format_status_message

ISSUE_CHARACTERS_MAX = 72


class HasId(Protocol):
    @property
    def id(self) -> str:
        """The object's ID."""


def show_list(
    context: Context,
    flags: argparse.Namespace,
    items: Sequence[HasId],
    header: Sequence[str],
    rows: Sequence[Row],
) -> None:
    """Print a list in the format that the flags select. ``rows`` and ``items`` must be in the same order."""
    if flags.json or flags.format == "json":
        context.output.print_line(to_json(tuple(items)))
    elif flags.quiet:
        for item in items:
            context.output.print_line(item.id)
    elif flags.format:
        from swarmbus.cli.formatting import template  # noqa: PLC0415 - imported on demand, because only --format needs it

        columns = [template.heading_to_field_name(heading) for heading in header]
        texts = [dict(zip(columns, map(_get_cell_text, row), strict=True)) for row in rows]
        _print_with_template(context, flags.format, zip(texts, map(to_json_value, items), strict=True))
    else:
        context.output.table(header, rows)


async def show_list_with_issues(
    context: Context, flags: argparse.Namespace, items: Sequence[HasId], header: Sequence[str], rows: Sequence[Row]
) -> None:
    """Print a list of services or nodes. A table gets the column ISSUE if any of them has an issue."""
    is_needed = items and not (flags.json or flags.quiet) and (not flags.format or "issue" in flags.format.lower())
    try:
        found = group_by_object(await context.client.issues.list()) if is_needed else {}
    except SwarmError as error:
        found = {}
        context.output.print_to_stderr(f"warning: cannot list issues: {error}")
    # On a terminal, the table itself moves a long issue to a note.
    is_whole = flags.no_trunc or bool(flags.format) or context.output.table_width is not None
    cells = [_format_issue_cell(found.get(item.id, ()), is_whole=is_whole) for item in items]
    if flags.format or any(cell.text for cell in cells):
        header, rows = (*header, "ISSUE"), [(*row, cell) for row, cell in zip(rows, cells, strict=True)]
    show_list(context, flags, items, header, rows)


def _format_issue_cell(issues: Sequence[Issue], *, is_whole: bool) -> TableCell:
    if not issues:
        return TableCell("")
    severity, text = summarize_issues(issues)
    text = format_status_message(text)
    if not is_whole and len(text) > ISSUE_CHARACTERS_MAX:
        text = text[: ISSUE_CHARACTERS_MAX - 1] + "…"
    return TableCell(text, TextStyle.BAD if severity == BAD else TextStyle.WAITING)


def print_object_details(
    context: Context, flags: argparse.Namespace, item: object, page: Callable[[], Iterable[str]]
) -> bool:
    """Print one object in the format that the flags select. Return True for the text view, which callers can extend."""
    if flags.json or flags.format == "json":
        context.output.print_line(to_json(item))
    elif flags.format:
        # A script that extracts a value, such as a certificate in a variable, needs its line breaks.
        _print_with_template(context, flags.format, [({}, to_json_value(item))], is_raw=not context.output.out.isatty())
    else:
        # Replace line breaks within each line, so that a user-defined label can't appear as a separate field.
        for line in page():
            context.output.print_line(replace_control_chars(line, allowed="\t"))
        return True
    return False


def _print_with_template(
    context: Context, text: str, items: Iterable[tuple[dict[str, str], dict[str, object]]], *, is_raw: bool = False
) -> None:
    from swarmbus.cli.formatting import template  # noqa: PLC0415 - imported on demand, because only --format needs it

    parsed = template.FormatTemplate(text)
    lines = [parsed.render(columns, item, is_raw=is_raw) for columns, item in items]
    for line in template.table([parsed.render_table_header(), *lines]) if parsed.is_table else lines:
        context.output.print_line(SafeText(line))


def _get_cell_text(cell: str | TableCell) -> str:
    return cell.text if isinstance(cell, TableCell) else cell
