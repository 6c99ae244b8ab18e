"""The changes that a form of the dashboard sends, and the form for a node's labels.

A form gets its values as text, and sends back only the fields and the cells of rows that the user edited.

Invariant: text that the user didn't edit is never parsed, so a value that a form can't show exactly doesn't change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from swarmbus.kit.model.syntax.value_parsing import reject_value
from swarmbus.spec.json import BadRequest, Json

type Cells = Sequence[str | None]
"""The text in each column of a row. None means that the cell wasn't edited."""
type Values = Mapping[str, str | list[list[str]]]
"""The text of each field of a form, and the rows of each list."""
type Settings = Mapping[str, list[str]]
"""Everything in a spec, for display: the items of each setting, by its name."""


class RowChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    at: int | None = None
    """The row's position in the form's values. None adds a row."""
    cells: tuple[str | None, ...] | None = None
    """None removes the row."""


type Changes = Mapping[str, str | tuple[RowChange, ...]]


class FormRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    version: str = ""
    """The version that the form read. A preview can omit it."""
    changes: dict[str, str | tuple[RowChange, ...]] = {}


def parse_form_request(body: Json) -> FormRequest:
    try:
        return msgspec.convert(body, FormRequest)
    except msgspec.ValidationError as error:
        raise BadRequest(f"the request is not a form's changes: {error}") from None


def compute_version(*settings: Settings) -> str:
    """Return a version that changes only with the spec. That of an object also changes with the cluster's own writes."""
    return hashlib.sha256(msgspec.json.encode(settings, order="sorted")).hexdigest()[:32]


def check_field_names(changes: Changes, values: Values) -> None:
    for name, change in changes.items():
        if name not in values or isinstance(change, str) != isinstance(values[name], str):
            raise BadRequest(f"the form has no such field: {name[:80]!r}")


def apply_row_changes[ItemT](
    items: Iterable[ItemT],
    changes: str | Iterable[RowChange],
    edit: Callable[[ItemT | None, Cells], ItemT | None],
    width: int,
    is_listed: Callable[[ItemT], bool] = lambda _: True,
) -> list[ItemT | None]:
    """Return the items in their positions, with None for a removed one, followed by the added ones."""
    assert not isinstance(changes, str), "check_field_names has checked the type"
    result: list[ItemT | None] = list(items)
    positions = dict(enumerate(at for at, item in enumerate(result) if item is not None and is_listed(item)))
    for row in changes:
        if (row.at is not None and row.at not in positions) or (row.cells is not None and len(row.cells) != width):
            raise BadRequest("the form has no such row")
        if row.at is not None:
            at = positions.pop(row.at)
            result[at] = None if row.cells is None else edit(result[at], row.cells)
        elif row.cells is not None:
            result.append(edit(None, [cell or "" for cell in row.cells]))
    return result


def edit_cell(old: str, text: str | None) -> str:
    return old if text is None else text.strip()


def apply_label_changes(labels: Mapping[str, str], changes: Changes) -> dict[str, str]:
    def edit(old: tuple[str, str] | None, cells: Cells) -> tuple[str, str]:
        name, value = map(edit_cell, old or ("", ""), cells, strict=True)
        if cells[0] is not None and (not name or "=" in name):
            reject_value("Label name", "must not be empty or contain =", name, "enter the value in its own field")
        return name, value

    check_field_names(changes, {"labels": []})
    result: dict[str, str] = {}
    for name, value in filter(None, apply_row_changes(sorted(labels.items()), changes.get("labels", ()), edit, 2)):
        if name in result:
            reject_value("Label name", "is used more than once", name)
        result[name] = value
    return result
