r"""Implements ``--format`` templates: Go templates, with the functions that the Docker CLI adds.

    {{.Name}} runs {{.Replicas}}              a column of the list, or a model field: {{.spec.task.driver}}
    table {{.ID}}\t{{.Name}}                  a table with a header
    {{json .}}  {{upper .Name}}               also lower, title, split, join, pad, truncate, slice, print, println,
                                              printf, lt, le, gt, ge
    {{range .spec.endpoint.ports}} … {{end}}  and everything else that ``template_language`` supports

Column names are the list's headings without spaces. Column and field names ignore case and ``_``. As in Docker, a
spec's name and labels are accessible without ``annotations``. An unknown name is rejected with a suggestion.

Invariant: unless the values are requested raw, only the template itself can print control characters. ``json`` escapes
those of a value, and they are otherwise replaced with spaces.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from swarmbus.cli.formatting.json_view import serialize_json_for_stdout
from swarmbus.cli.formatting.output import CONTROL_CHARS
from swarmbus.cli.framework.parser import UsageError, did_you_mean
from swarmbus.kit.model.syntax import template_language
from swarmbus.kit.model.syntax.template_language import Names
from swarmbus.kit.model.syntax.template_parser import BadTemplate

_TABLE = "table "
_ESCAPES = {r"\t": "\t", r"\n": "\n"}
_ESCAPED = re.compile(r"\{\{.*?\}\}|\\[tn]", re.DOTALL)
"""Matches a ``{{...}}`` template action, which is left unchanged, or a tab or newline escape sequence outside one."""
_ACTION = re.compile(r"\{\{.*?\}\}|.+", re.DOTALL)
_VERB = re.compile(r"%([-+ 0#]*\d*(?:\.\d+)?)([a-zA-Z%])")
_Texts = Mapping[str, str]


class FormatTemplate:
    """A parsed template. The constructor raises UsageError if the template is invalid."""

    def __init__(self, text: str) -> None:
        self.is_table = text.startswith(_TABLE)
        body = _ESCAPED.sub(lambda found: _ESCAPES.get(found[0], found[0]), text.removeprefix(_TABLE))
        self._lines = body.split("\n")
        try:
            self._read = template_language.Template(body)
        except BadTemplate as error:
            raise self._to_usage_error(error) from None

    def render_table_header(self) -> str:
        """Return the table header, made of the field names."""
        return self._read.format_table_heading(_field_name_to_heading)

    def render(self, columns: _Texts, record: Mapping[str, Any], *, is_raw: bool = False) -> str:
        """Render the template with a row's columns and the object's fields. Raises UsageError."""
        values = dict(columns), dict(record or columns)
        try:
            return self._read.fill(_RowFieldResolver(*(values if is_raw else map(_sanitize, values))))
        except BadTemplate as error:
            raise self._to_usage_error(error) from None

    def _to_usage_error(self, error: BadTemplate) -> UsageError:
        action = _ACTION.match("\n".join(self._lines[error.location.line - 1 :]), error.location.column - 1)
        where = f", in {action[0]}" if action is not None and action[0] not in error.reason else ""
        return UsageError(f"--format: {error.reason}{where}", error.hint)


class _SanitizedText(str):
    """A value without its control characters."""

    __slots__ = ("original",)
    original: str


def _sanitize(value: Any) -> Any:
    def sanitize_text(text: str) -> str:
        if not CONTROL_CHARS.search(text):
            return text
        sanitized = _SanitizedText(CONTROL_CHARS.sub(" ", text))
        sanitized.original = text
        return sanitized

    return _map_strings(sanitize_text, value)


def _serialize_original(value: object) -> str:
    return serialize_json_for_stdout(_map_strings(lambda text: getattr(text, "original", text), value))


def _map_strings(change: Callable[[str], str], value: Any) -> Any:
    match value:
        case str():
            return change(value)
        case dict():
            return {_map_strings(change, key): _map_strings(change, each) for key, each in value.items()}
        case list() | tuple():
            return [_map_strings(change, each) for each in value]
        case _:
            return value


class _RowFieldResolver(Names):
    """Resolves a template's field names from a table row's columns and from the current value (``.`` in Go templates)."""

    def __init__(self, columns: _Texts, value: Any) -> None:
        self._columns = columns
        self._value = value

    def field(self, name: str) -> object:
        path = [key for key in name.split(".") if key]
        column = _find_key(self._columns, path[0]) if len(path) == 1 else None
        if column is not None:
            return self._columns[column]
        value = self._value
        for depth, key in enumerate(path):
            fields = value if isinstance(value, dict) else {}
            found = _find_key(fields, key) or _find_key(fields.get("annotations", {}), key)
            if found is None:
                known = [*(self._columns if depth == 0 else ()), *fields]
                known = [each for each in known if each != "drilled"]  # The JSON key of the column RestoreTest.
                reason = f"unknown field {'.'.join(path[: depth + 1])}"
                raise BadTemplate(reason, hint=did_you_mean(key, known) or _format_available_fields(known))
            value = fields[found] if found in fields else fields["annotations"][found]
        return value

    def call_function(self, name: str, arguments: tuple[object, ...]) -> object:
        if name.lower() == ".label" and len(arguments) == 1:  # Support {{.Label "key"}}, as Docker's list commands do.
            labels = self.field(".labels")
            return labels.get(arguments[0], "") if isinstance(labels, dict) else ""
        function = _FUNCTIONS[name]
        try:
            return function(*arguments)
        except TypeError, ValueError, AttributeError:
            raise BadTemplate(f"invalid arguments for the template function {name}") from None

    def with_dot_value(self, value: object) -> Names:
        return _RowFieldResolver({}, value)

    def format_value(self, value: object) -> str:
        return _format_value(value)


def heading_to_field_name(heading: str) -> str:
    return "".join(part if part == "ID" else part.capitalize() for part in heading.split())


def table(rows: Sequence[str]) -> list[str]:
    """Align tab-separated lines as a table."""
    cells = [row.split("\t") for row in rows]
    width = max(len(row) for row in cells)
    widths = [max(len(row[index]) for row in cells if index < len(row)) for index in range(width)]
    return ["   ".join(f"{cell:<{widths[index]}}" for index, cell in enumerate(row)).rstrip() for row in cells]


def _field_name_to_heading(field: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])|_", " ", field.rpartition(".")[2]).upper()


def _format_value(value: object) -> str:
    match value:
        case dict() | list():
            return _serialize_original(value)
        case bool():
            return str(value).lower()
        case _:
            return "" if value is None else str(value)


def _find_key(fields: Mapping[str, Any], key: str) -> str | None:
    if key in fields:
        return key
    letters = _normalize_key(key)
    return next((name for name in fields if _normalize_key(name) == letters), None)


def _normalize_key(name: str) -> str:
    return name.replace("_", "").lower()


def _format_available_fields(names: Sequence[str]) -> str:
    return "available fields: " + ", ".join(names) if names else "the value has no fields"


def _go_printf(form: str, *values: Any) -> str:
    """Format values with the subset of Go's verbs that JSON values need."""
    left = list(values)

    def format_verb(found: re.Match[str]) -> str:
        if found[2] == "%":
            return "%"
        value = left.pop(0) if left else ""
        if found[2] in "svt":
            return f"%{found[1]}s" % _format_value(value)
        return (
            f"%{found[1]}s" % _serialize_original(value if isinstance(value, str) else str(value))
            if found[2] == "q"
            else f"%{found[1]}{found[2]}" % value
        )

    return _VERB.sub(format_verb, form)


def _go_print(*values: object) -> str:
    """Concatenate values, with a space between two that aren't strings."""
    text = ""
    for index, value in enumerate(values):
        apart = index and not isinstance(value, str) and not isinstance(values[index - 1], str)
        text += f"{' ' if apart else ''}{_format_value(value)}"
    return text


def _go_slice(value: Any, start: int = 0, end: int | None = None) -> Any:
    return value[start:end]


_FUNCTIONS: Mapping[str, Callable[..., object]] = {
    "json": _serialize_original,
    "upper": lambda value: str(value).upper(),
    "lower": lambda value: str(value).lower(),
    "title": lambda value: re.sub(r"\b\w", lambda first: first[0].upper(), str(value)),
    "split": lambda text, separator: text.split(separator),
    "join": lambda parts, separator: separator.join(map(_format_value, parts)),
    "pad": lambda text, before, after: f"{' ' * before}{text}{' ' * after}" if text else text,
    "truncate": lambda text, width: text[:width],
    "slice": _go_slice,
    "print": _go_print,
    "println": lambda *values: " ".join(map(_format_value, values)) + "\n",
    "printf": _go_printf,
    "lt": operator.lt,
    "le": operator.le,
    "gt": operator.gt,
    "ge": operator.ge,
}
